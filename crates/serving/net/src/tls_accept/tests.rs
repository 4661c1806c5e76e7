//! Tests of the limits on incoming handshakes.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::oneshot;

use super::*;

fn acceptor() -> (tempfile::TempDir, TlsAcceptor) {
    let directory = tempfile::tempdir().expect("the temporary directory can be created");
    let info = etched_tls::self_signed(directory.path(), &["localhost".to_owned()], 1);
    let tls = etched_tls::Server::new(info.expect("the certificate can be generated"))
        .expect("the certificate files load");
    (directory, TlsAcceptor::new(tls, "client"))
}

#[tokio::test(flavor = "current_thread", start_paused = true)]
async fn silent_client_is_dropped_at_the_handshake_timeout() {
    let (_directory, secured) = acceptor();
    let (_client, stream) = tokio::io::duplex(1 << 10);
    let started_at = tokio::time::Instant::now();
    assert!(secured.accept(stream, None).await.is_none());
    assert_eq!(started_at.elapsed().as_secs(), HANDSHAKE_TIMEOUT.as_secs());
}

/// Returns a ClientHello.
fn first_message() -> Vec<u8> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the protocol versions are supported")
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    let name = "localhost".try_into().expect("the server name is valid");
    let mut client = rustls::ClientConnection::new(Arc::new(config), name)
        .expect("the client configuration is valid");
    let mut bytes = Vec::new();
    client.write_tls(&mut bytes).expect("the write succeeds");
    bytes
}

/// Lets other tasks run.
async fn yield_to_tasks() {
    for _ in 0..4 {
        tokio::task::yield_now().await;
    }
}

/// A socket that never receives data.
struct SilentSocket;

impl Peek for SilentSocket {
    async fn starts_with_tls(&self) -> io::Result<bool> {
        std::future::pending().await
    }
}

#[tokio::test(flavor = "current_thread", start_paused = true)]
async fn protocol_detection_obeys_the_handshake_timeout_and_pending_limit() {
    let (_directory, secured) = acceptor();
    let started_at = tokio::time::Instant::now();
    assert_eq!(secured.starts_with_tls(&SilentSocket).await.ok(), Some(None));
    assert_eq!(started_at.elapsed().as_secs(), HANDSHAKE_TIMEOUT.as_secs());
    let mut waiting = Box::pin(secured.starts_with_tls(&SilentSocket));
    tokio::select! {
        biased;
        _ = waiting.as_mut() => unreachable!("the client sends nothing"),
        () = yield_to_tasks() => {}
    }
    let others: Vec<_> = (0..PENDING_MAX).map(|_| secured.state.hellos.enter()).collect();
    let started_at = tokio::time::Instant::now();
    assert_eq!(waiting.await.ok(), Some(None), "the oldest pending connection is dropped");
    assert_eq!(started_at.elapsed(), Duration::ZERO);
    drop(others);
}

#[tokio::test(flavor = "current_thread", start_paused = true)]
async fn client_queued_for_a_worker_is_dropped_at_the_handshake_timeout() {
    let (_directory, secured) = acceptor();
    secured.state.workers.lane(None, Stage::Hello).forget_permits(usize::MAX);
    let (mut client, stream) = tokio::io::duplex(1 << 12);
    client.write_all(&first_message()).await.expect("the write succeeds");
    let started_at = tokio::time::Instant::now();
    assert!(secured.accept(stream, None).await.is_none());
    assert_eq!(started_at.elapsed().as_secs(), HANDSHAKE_TIMEOUT.as_secs());
}

#[tokio::test(flavor = "current_thread")]
async fn stalled_client_holds_no_worker_permit() {
    let (_directory, secured) = acceptor();
    let (mut client, stream) = tokio::io::duplex(1 << 12);
    let free_permits = || {
        let lane = |stage| secured.state.workers.lane(None, stage).available_permits();
        [Stage::Hello, Stage::Reply].map(lane)
    };
    let initial_permits = free_permits();
    let message = first_message();
    let client = async {
        yield_to_tasks().await;
        assert_eq!(free_permits(), initial_permits, "a silent client holds no permit");
        client.write_all(&message[..message.len() - 1]).await.expect("the write succeeds");
        yield_to_tasks().await;
        assert_eq!(free_permits(), initial_permits, "within the ClientHello");
        client.write_all(&message[message.len() - 1..]).await.expect("the write succeeds");
        assert_eq!(client.read_u8().await.expect("the server responds"), HANDSHAKE_RECORD);
        assert_eq!(free_permits(), initial_permits, "after the ClientHello");
        assert_eq!([secured.state.hellos.count(), secured.state.replies.count()], [0, 1]);
        drop(client);
    };
    let (accepted, ()) = tokio::join!(secured.accept(stream, None), client);
    assert!(accepted.is_none());
    assert_eq!(secured.state.replies.count(), 0);
}

#[tokio::test(flavor = "current_thread")]
async fn request_sent_with_the_handshake_does_not_wait_for_a_busy_worker_queue() {
    let (_directory, secured) = acceptor();
    secured.state.workers.lane(None, Stage::LongReply).forget_permits(usize::MAX);
    let (client, stream) = tokio::io::duplex(1 << 20);
    let config = etched_tls::Client::new(&etched_tls::TlsInfo::default(), true).unwrap().config();
    let connector = tokio_rustls::TlsConnector::from(config.unwrap());
    let request: Vec<u8> = (0..=250).cycle().take(100_000).collect();
    let client = async {
        let mut client = connector.connect("localhost".try_into().unwrap(), client).await.unwrap();
        for part in request.chunks(1000) {
            client.write_all(part).await.unwrap();
        }
        client.shutdown().await.unwrap();
        client
    };
    let (accepted, _client) = tokio::join!(secured.accept(stream, None), client);
    let mut received = Vec::new();
    accepted.unwrap().stream.read_to_end(&mut received).await.unwrap();
    assert_eq!(received, request);
}

#[tokio::test(flavor = "current_thread", start_paused = true)]
async fn oldest_pending_connection_is_dropped_at_the_limit() {
    let pending_connections = PendingConnections::<PENDING_MAX>::default();
    let mut oldest = std::pin::pin!(pending_connections.wait_for(std::future::pending::<()>()));
    tokio::select! {
        biased;
        _ = oldest.as_mut() => unreachable!("the queue is not full yet"),
        () = yield_to_tasks() => {}
    }
    let mut others: Vec<_> = (1..PENDING_MAX).map(|_| pending_connections.enter()).collect();
    tokio::select! {
        biased;
        _ = oldest.as_mut() => unreachable!("the queue is not full yet"),
        () = yield_to_tasks() => {}
    }
    others.push(pending_connections.enter());
    assert!(oldest.await.is_err());
    assert!(others.iter_mut().all(|(_, dropped)| {
        dropped.try_recv().is_err_and(|error| error == oneshot::error::TryRecvError::Empty)
    }));
    drop(others);
    assert_eq!(pending_connections.count(), 0);
}

#[tokio::test(flavor = "current_thread", start_paused = true)]
async fn client_queued_for_a_worker_counts_toward_the_pending_limit() {
    let (_directory, secured) = acceptor();
    secured.state.workers.lane(None, Stage::Hello).forget_permits(usize::MAX);
    let (mut client, stream) = tokio::io::duplex(1 << 12);
    client.write_all(&first_message()).await.expect("the write succeeds");
    let mut accepting = std::pin::pin!(secured.accept(stream, None));
    tokio::select! {
        biased;
        _ = accepting.as_mut() => unreachable!("no worker permit is available"),
        () = yield_to_tasks() => {}
    }
    assert_eq!(secured.state.hellos.count(), 1);
    let others: Vec<_> = (0..PENDING_MAX).map(|_| secured.state.hellos.enter()).collect();
    let started_at = tokio::time::Instant::now();
    assert!(accepting.await.is_none());
    assert_eq!(started_at.elapsed(), Duration::ZERO);
    drop(others);
}

#[tokio::test(flavor = "current_thread", start_paused = true)]
async fn oversized_client_hello_is_dropped_immediately() {
    let (_directory, secured) = acceptor();
    let (mut client, stream) = tokio::io::duplex(1 << 16);
    // Handshake records whose message declares a greater length than the records contain.
    let mut record = vec![HANDSHAKE_RECORD, 3, 1, 0x10, 0];
    record.resize(5 + 0x1000, 0);
    let mut first = record.clone();
    first[5..9].copy_from_slice(&[1, 0, 0xff, 0xff]);
    client.write_all(&first).await.expect("the write succeeds");
    for _ in 0..4 {
        client.write_all(&record).await.expect("the write succeeds");
    }
    let started_at = tokio::time::Instant::now();
    assert!(secured.accept(stream, None).await.is_none());
    assert_eq!(started_at.elapsed(), Duration::ZERO);
}

#[tokio::test(flavor = "current_thread", start_paused = true)]
async fn non_tls_client_is_dropped_immediately() {
    let (_directory, secured) = acceptor();
    let (mut client, stream) = tokio::io::duplex(1 << 10);
    client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.expect("the write succeeds");
    let started_at = tokio::time::Instant::now();
    assert!(secured.accept(stream, None).await.is_none());
    assert_eq!(started_at.elapsed(), Duration::ZERO);
    assert_eq!(secured.state.hellos.count(), 0);
}
