//! gRPC over HTTP/2: a channel that reconnects to one endpoint, and the streams of calls.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{Ping, Reason, RecvStream, SendStream};
use http::{HeaderMap, Request};
use prost::Message;
use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::super::world::World;
use super::{ServerInstance, Token};
use crate::pipe::{Link, Route, Socket};

/// The error message for a call that the server did not start processing. gRPC retries such a call.
pub(crate) const REFUSED: &str = "the stream was refused";
/// The error message for a response that the server has aborted in the middle of a message.
pub(super) const ABORTED: &str = "the stream was reset with INTERNAL_ERROR";
/// The start of the error message for a call whose connection was closed.
pub(super) const TRANSPORT: &str = "transport: ";
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// A connection whose handshake is complete.
#[derive(Clone)]
pub(super) struct Ready {
    sender: SendRequest<Bytes>,
    pub(super) link: Link,
    pub(super) instance: ServerInstance,
}

#[derive(Default)]
pub(super) struct Channel {
    pub(super) ready: RefCell<Option<Ready>>,
    /// Notified when the connection takes no more calls.
    retired: Notify,
}

impl Channel {
    /// Keeps the channel connected, and notifies `changed` of each new connection.
    pub(super) async fn maintain(
        &self,
        world: &World,
        machine: usize,
        route: Route,
        window: u32,
        changed: &Notify,
    ) {
        loop {
            let instance = ServerInstance::of(world, machine);
            match world.port(machine).connect(route) {
                Some(socket) => _ = self.serve(socket, instance, window, changed).await,
                None => sleep(RECONNECT_DELAY).await,
            }
            self.ready.take();
            sleep(Duration::from_millis(20)).await;
        }
    }

    async fn serve(
        &self,
        socket: Socket,
        instance: ServerInstance,
        window: u32,
        changed: &Notify,
    ) -> Result<(), h2::Error> {
        let link = socket.link.clone();
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(window).initial_connection_window_size(16 << 20);
        let (sender, mut connection) = builder.handshake(socket).await?;
        let mut pings = connection.ping_pong().expect("the ping handle is taken only once");
        // Open streams keep a retired connection running.
        let connection = spawn_local(connection);
        // Like grpc-go, use a connection only after the server has answered.
        pings.ping(Ping::opaque()).await?;
        self.ready.replace(Some(Ready { sender, link, instance }));
        changed.notify_waiters();
        tokio::select! {
            _ = connection => {}
            () = self.retired.notified() => {}
        }
        Ok(())
    }

    /// Begins a call. Returns None if there is no connection, or if it has received GOAWAY.
    pub(super) fn open(&self, method: &str, headers: HeaderMap) -> Option<Stream> {
        let Ready { mut sender, instance, .. } = self.ready.borrow().clone()?;
        let request = Request::post(format!("http://localhost/{method}")).body(());
        let mut request = request.expect("the request is valid");
        *request.headers_mut() = headers;
        let Ok((response, requests)) = sender.send_request(request, false) else {
            self.ready.take();
            self.retired.notify_waiters();
            return None;
        };
        Some(Stream {
            instance,
            token: None,
            requests,
            response,
            body: None,
            received: BytesMut::new(),
            received_at: Instant::now(),
        })
    }
}

/// A call in progress. Dropping it cancels the call.
pub(crate) struct Stream {
    pub(crate) instance: ServerInstance,
    /// The token with which a workload has opened the stream.
    pub(super) token: Option<Rc<Token>>,
    requests: SendStream<Bytes>,
    response: ResponseFuture,
    body: Option<RecvStream>,
    received: BytesMut,
    /// When the stream has last received bytes, or else when it was opened.
    pub(crate) received_at: Instant,
}

impl Stream {
    /// Sends a message. A failure is reported by the next read.
    pub(crate) fn send(&mut self, message: &impl Message, is_last: bool) {
        let mut framed = BytesMut::new();
        framed.put_u8(0);
        framed.put_u32(message.encoded_len() as u32);
        message.encode(&mut framed).expect("the buffer grows");
        let _ = self.requests.send_data(framed.freeze(), is_last);
    }

    pub(crate) fn half_close(&mut self) {
        let _ = self.requests.send_data(Bytes::new(), true);
    }

    /// The next message, or None after the last one. Cancel safe.
    pub(crate) async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        let body = match &mut self.body {
            Some(body) => body,
            None => {
                let (head, body) =
                    (&mut self.response).await.map_err(status_before_headers)?.into_parts();
                if let Some(status) = Status::from_header_map(&head.headers) {
                    return end(status);
                }
                self.body.insert(body)
            }
        };
        loop {
            let length = self.received.get(1..5).map(|mut length| length.get_u32() as usize);
            if let Some(length) = length.filter(|length| self.received.len() >= 5 + length) {
                let message = self.received.split_to(5 + length).freeze().slice(5..);
                return Ok(Some(M::decode(message).expect("the response decodes")));
            }
            let Some(data) = body.data().await.transpose().map_err(transport_status)? else {
                break;
            };
            let _ = body.flow_control().release_capacity(data.len());
            self.received.extend_from_slice(&data);
            self.received_at = Instant::now();
        }
        let trailers =
            body.trailers().await.map_err(transport_status)?.expect("a response has trailers");
        let status = Status::from_header_map(&trailers).expect("trailers have a status");
        assert!(status.code() != Code::Ok || self.received.is_empty(), "a message is truncated");
        end(status)
    }

    /// The only message of a response.
    pub(super) async fn single_response<M: Message + Default>(mut self) -> Result<M, Status> {
        let message = self.next().await?.expect("a successful call has a response");
        assert!(self.next::<M>().await?.is_none(), "a call has two responses");
        Ok(message)
    }
}

fn end<M>(status: Status) -> Result<Option<M>, Status> {
    if status.code() == Code::Ok { Ok(None) } else { Err(status) }
}

fn status_before_headers(error: h2::Error) -> Status {
    match error.reason() {
        Some(Reason::REFUSED_STREAM) => Status::unavailable(REFUSED),
        _ if error.is_go_away() && error.is_remote() => Status::unavailable(REFUSED),
        _ => transport_status(error),
    }
}

fn transport_status(error: h2::Error) -> Status {
    match error.reason() {
        None | Some(Reason::NO_ERROR | Reason::CANCEL) => {
            Status::unavailable(format!("{TRANSPORT}{error}"))
        }
        Some(Reason::INTERNAL_ERROR) if error.is_reset() => Status::internal(ABORTED),
        Some(_) => panic!("HTTP/2 reports an error: {error}"),
    }
}

/// A client's channels, which are used in round-robin order.
pub(super) struct Balancer {
    pub(super) channels: Vec<Rc<Channel>>,
    pub(super) changed: Rc<Notify>,
    pub(super) next: std::cell::Cell<usize>,
}

impl Balancer {
    /// Begins a call at the next channel that is ready. Waits if there is none.
    pub(super) async fn open(&self, method: &str, headers: &HeaderMap) -> Stream {
        loop {
            for _ in &self.channels {
                let index = self.next.replace(self.next.get() + 1) % self.channels.len();
                if let Some(stream) = self.channels[index].open(method, headers.clone()) {
                    return stream;
                }
            }
            self.changed.notified().await;
        }
    }
}
