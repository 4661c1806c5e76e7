//! Drives one handshake. The socket stays on its thread, and the rustls state moves to a worker for each step.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Instant;

use etched_tls::Hello;
use rustls::server::Accepted;
use rustls::{ServerConfig, ServerConnection};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio_rustls::StartHandshake;
use tokio_rustls::server::TlsStream;

use super::error::HandshakeError;
use super::workers::{Stage, Workers};

/// Maximum input of one step, and of all steps in [`Stage::Reply`]. The last step may include the client's first
/// request, so this must fit into the 16 KiB of plaintext that rustls buffers.
const REPLY_BYTES_MAX: usize = 12 << 10;

/// A handshake whose ClientHello has been answered.
pub(super) struct Handshake<'a, S> {
    workers: &'a Workers,
    remote: Option<SocketAddr>,
    socket: S,
    session: Box<Session>,
    /// Number of bytes received after the ClientHello.
    received: usize,
}

struct Session {
    connection: ServerConnection,
    config: Arc<ServerConfig>,
}

/// The result of a step, and the bytes to send. After a failure, these are an alert.
type Step = (Result<Box<Session>, HandshakeError>, Vec<u8>);

impl<'a, S: AsyncRead + AsyncWrite + Unpin> Handshake<'a, S> {
    /// Answers the ClientHello.
    pub(super) async fn begin(
        tls: &Arc<etched_tls::Server>,
        workers: &'a Workers,
        remote: Option<SocketAddr>,
        started: StartHandshake<S>,
        hello: Option<Arc<Hello>>,
    ) -> Result<Self, HandshakeError> {
        let tls = Arc::clone(tls);
        let received_at = Instant::now();
        let accepted = Box::new(started.accepted);
        let mut socket = started.io;
        let step = move || respond_to_hello(&tls, *accepted, hello.as_ref(), received_at);
        let session = send(&mut socket, workers.run(remote, Stage::Hello, step).await?).await?;
        Ok(Self { workers, remote, socket, session, received: 0 })
    }

    /// Returns the current stage, or None if the handshake is complete.
    pub(super) fn stage(&self) -> Option<Stage> {
        let stage = if self.received < REPLY_BYTES_MAX { Stage::Reply } else { Stage::LongReply };
        self.session.connection.is_handshaking().then_some(stage)
    }

    /// Continues the handshake until it leaves `stage`.
    pub(super) async fn run(mut self, stage: Stage) -> Result<Self, HandshakeError> {
        while self.stage() == Some(stage) {
            let limit = REPLY_BYTES_MAX - self.received % REPLY_BYTES_MAX;
            let input = receive(&mut self.socket, limit).await?;
            self.received += input.len();
            let mut session = self.session;
            let step = move || {
                let result = process(&mut session.connection, &input);
                let output = take_output(&mut session.connection);
                (result.map(|()| session), output)
            };
            let step = self.workers.run(self.remote, stage, step).await?;
            self.session = send(&mut self.socket, step).await?;
        }
        Ok(self)
    }

    /// Converts a complete handshake into a stream.
    pub(super) async fn into_stream(self) -> io::Result<TlsStream<S>> {
        let Session { connection, config } = *self.session;
        // tokio-rustls has no constructor for an established connection, so replace the new one that it creates.
        let acceptor = tokio_rustls::TlsAcceptor::from(config);
        acceptor.accept_with(self.socket, |new| *new = connection).await
    }
}

fn respond_to_hello(
    tls: &etched_tls::Server,
    accepted: Accepted,
    hello: Option<&Arc<Hello>>,
    received_at: Instant,
) -> Step {
    let groups = accepted.client_hello().named_groups().unwrap_or_default();
    let config = match tls.handshake_config(groups, hello, received_at) {
        Ok(config) => config,
        Err(error) => return (Err(HandshakeError::Other(error.to_string())), Vec::new()),
    };
    let respond = || match accepted.into_connection(Arc::clone(&config)) {
        Ok(mut connection) => {
            let output = take_output(&mut connection);
            (Ok(Box::new(Session { connection, config })), output)
        }
        Err((error, mut alert)) => {
            let mut output = Vec::new();
            alert.write_all(&mut output).expect("writing to a vector cannot fail");
            (Err(HandshakeError::Tls(error)), output)
        }
    };
    match hello {
        Some(hello) => hello.while_hashed(respond),
        None => respond(),
    }
}

fn process(connection: &mut ServerConnection, mut input: &[u8]) -> Result<(), HandshakeError> {
    // rustls reads nothing after the client's close_notify.
    while !input.is_empty() && connection.read_tls(&mut input)? > 0 {
        connection.process_new_packets().map_err(HandshakeError::Tls)?;
    }
    Ok(())
}

fn take_output(connection: &mut ServerConnection) -> Vec<u8> {
    let mut output = Vec::new();
    while connection.wants_write() {
        connection.write_tls(&mut output).expect("writing to a vector cannot fail");
    }
    output
}

/// Reads at most `limit` bytes. No buffer is held while the client is silent.
async fn receive(socket: &mut (impl AsyncRead + Unpin), limit: usize) -> io::Result<Vec<u8>> {
    poll_fn(|cx| {
        let mut space = [MaybeUninit::uninit(); REPLY_BYTES_MAX];
        let mut buffer = ReadBuf::uninit(&mut space[..limit]);
        ready!(Pin::new(&mut *socket).poll_read(cx, &mut buffer))?;
        Poll::Ready(match buffer.filled() {
            [] => Err(io::ErrorKind::UnexpectedEof.into()),
            input => Ok(input.to_vec()),
        })
    })
    .await
}

/// Sends the output of a step. The step's own error takes precedence over a failure to send its alert.
async fn send(
    socket: &mut (impl AsyncWrite + Unpin),
    (result, output): Step,
) -> Result<Box<Session>, HandshakeError> {
    let sent = socket.write_all(&output).await.and(socket.flush().await);
    let session = result?;
    sent?;
    Ok(session)
}
