//! WebSockets on the gateway's paths, for browsers and other clients that cannot send a body in chunks.
//!
//! ```text
//! client ──message──> one chunk of the body of a POST to the same path ──> gateway
//!        <──message── one line of the response <──────────────────────────────┘
//! ```
//! As in etcd, the token is the only request header that is passed on to the call. Only one message per direction is
//! held in memory, so a client that does not read delays only its own call.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt as _, StreamExt as _};
use http::header::{
    AUTHORIZATION, CONNECTION, COOKIE, HeaderMap, HeaderName, HeaderValue, SEC_WEBSOCKET_ACCEPT,
    SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{Method, Request, Response, StatusCode};
use http_body::Body as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::frame::{Frame, Utf8Bytes};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};

use super::HttpRequestBody;
use crate::state::Frontend;
use crate::{gateway, v3rpc};
use etched_net::budget::Charge;
use etched_net::gather_writes::BufferedSocket;
use etched_net::grpc::Body;
use etched_net::plain::text;

/// The GUID that the server appends to the client's key before hashing it (RFC 6455).
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// Allowance for field names and white space in a client's message, on top of the largest gRPC message in base64.
const MESSAGE_EXTRA: usize = 64 << 10;
/// Size of the read buffer of an idle connection.
const READ_BUFFER: usize = 4 << 10;
/// The memory of a WebSocket, in addition to that of its connection.
const WEBSOCKET_BYTES: usize = 8 << 10;
/// The header and mask of a client's ping or pong.
const CONTROL_HEADER_BYTES: usize = 6;
/// Timeout for closing a connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Holds the WebSocket call that takes over a connection after a successful upgrade request.
#[derive(Clone, Default)]
pub struct Upgraded(Rc<RefCell<Option<WebSocketCall>>>);

impl Upgraded {
    pub fn take(&self) -> Option<WebSocketCall> {
        self.0.borrow_mut().take()
    }
}

/// Whether a request wants its connection to become a WebSocket.
pub(super) fn is_upgrade_request(headers: &HeaderMap) -> bool {
    has_token(headers, &CONNECTION, "upgrade") && has_token(headers, &UPGRADE, "websocket")
}

fn has_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|item| item.trim().eq_ignore_ascii_case(token))
}

/// Accepts a WebSocket upgrade and stores its call in `upgraded`, or rejects an invalid request.
pub(super) fn accept_upgrade(
    frontend: &Arc<Frontend>,
    connection: v3rpc::ConnectionRef,
    upgraded: &Upgraded,
    request: &Request<HttpRequestBody>,
) -> Response<Body> {
    let headers = request.headers();
    if request.method() != Method::GET {
        return reject_upgrade(StatusCode::METHOD_NOT_ALLOWED);
    }
    let key = headers.get(SEC_WEBSOCKET_KEY).map_or(&b""[..], HeaderValue::as_bytes);
    let is_valid_key = BASE64.decode(key).is_ok_and(|key| key.len() == 16);
    if !has_token(headers, &SEC_WEBSOCKET_VERSION, "13") || !is_valid_key {
        return reject_upgrade(StatusCode::BAD_REQUEST);
    }
    let digest = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key, KEY_SUFFIX.as_bytes()].concat());
    let accept =
        HeaderValue::try_from(BASE64.encode(digest)).expect("base64 is a valid header value");
    let protocol = headers.get(SEC_WEBSOCKET_PROTOCOL).map_or(&b""[..], HeaderValue::as_bytes);
    let mut response = Response::new(Body::Empty);
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let response_headers = response.headers_mut();
    response_headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    response_headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response_headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
    if protocol.starts_with(b"Bearer") {
        response_headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }
    let mut call = Request::new(());
    *call.method_mut() = Method::POST;
    *call.uri_mut() = request.uri().clone();
    if let Some(token) = token(headers) {
        call.headers_mut().insert(AUTHORIZATION, token);
    }
    let call = WebSocketCall { frontend: Arc::clone(frontend), connection, request: call };
    *upgraded.0.borrow_mut() = Some(call);
    response
}

fn reject_upgrade(status: StatusCode) -> Response<Body> {
    let reason = status.canonical_reason().unwrap_or_default();
    let mut response = text(status, format!("{reason}\n"));
    response.headers_mut().insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
    response
}

/// Extracts the token. A browser cannot set `Authorization`, so it sends the token as the subprotocol `Bearer, TOKEN`
/// or in a cookie.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let cookies = headers.get_all(COOKIE).iter().filter_map(|value| value.to_str().ok());
    let mut pairs = cookies.flat_map(|value| value.split(';')).filter_map(|pair| {
        let (name, value) = pair.trim().split_once('=')?;
        (name == "token").then(|| value.trim_matches('"'))
    });
    let token = match pairs.next() {
        Some(token) => format!("Bearer {token}"),
        None => {
            let protocol = headers.get(SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
            match protocol.split_once("Bearer,") {
                Some((_, token)) => format!("Bearer {}", token.trim_matches(' ')),
                None => String::new(),
            }
        }
    };
    HeaderValue::try_from(token).ok()
}

/// A gateway call whose requests and responses travel as WebSocket messages.
pub struct WebSocketCall {
    frontend: Arc<Frontend>,
    connection: v3rpc::ConnectionRef,
    request: Request<()>,
}

type Socket<S> = WebSocketStream<S>;

impl WebSocketCall {
    /// Serves the call on its connection until the client or the server ends the call.
    pub async fn serve<S>(self, stream: BufferedSocket<S>) -> io::Result<()>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let max_bytes = 2 * self.frontend.config.message_limit() + MESSAGE_EXTRA;
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BUFFER)
            .write_buffer_size(0)
            .max_message_size(Some(max_bytes))
            .max_frame_size(Some(max_bytes));
        self.connection.account.add_fixed(WEBSOCKET_BYTES);
        let mut write_buffer = self.connection.account.buffer(0);
        stream.expect_message(true);
        let socket =
            WebSocketStream::from_raw_socket(stream.handle(), Role::Server, Some(config)).await;
        let (mut out, messages) = socket.split();
        let (sender, receiver) = mpsc::channel(1);
        let request = self.request.map(|()| HttpRequestBody::Messages(receiver));
        let respond = async {
            let response = gateway::serve(self.frontend, self.connection, request).await;
            send(response.into_body(), &mut out, &mut write_buffer).await
        };
        let mut receiving = pin!(receive(messages, sender, &stream));
        tokio::select! {
            () = receiving.as_mut() => {}
            sent = respond => {
                sent?;
                let close = CloseFrame { code: CloseCode::Normal, reason: Utf8Bytes::default() };
                let _ = out.send(Message::Close(Some(close))).await;
                // Keep reading until the client has received everything. If the socket were closed now, the client's
                // next message would cause a connection reset.
                let _ = tokio::time::timeout(CLOSE_TIMEOUT, receiving).await;
            }
        }
        // This also replies to the client's close frame, if it sent one.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, out.close()).await;
        Ok(())
    }
}

/// Passes the client's messages to the call until the client leaves. Ignores messages after the end of the call.
async fn receive<S>(
    mut messages: SplitStream<Socket<BufferedSocket<S>>>,
    body: mpsc::Sender<Bytes>,
    stream: &BufferedSocket<S>,
) where
    S: AsyncRead + AsyncWrite + Unpin,
{
    while let Some(Ok(message)) = messages.next().await {
        match message {
            Message::Text(_) | Message::Binary(_) => {
                stream.expect_message(true);
                // The newline keeps the JSON values of consecutive messages apart. Two numbers would otherwise merge.
                let chunk = [&message.into_data()[..], b"\n"].concat();
                let _ = body.send(chunk.into()).await;
            }
            Message::Close(_) => return,
            // These can arrive between the fragments of a message, so its count must go on.
            Message::Ping(data) | Message::Pong(data) => {
                stream.exclude_from_message(CONTROL_HEADER_BYTES + data.len());
            }
            Message::Frame(_) => {}
        }
    }
}

/// Sends each line of a response as a WebSocket message. A line that spans several body chunks is sent as a fragmented
/// message. `write_buffer` counts the library's copy of the longest chunk.
async fn send<S>(
    mut body: Body,
    out: &mut SplitSink<Socket<S>, Message>,
    write_buffer: &mut Charge,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut opcode = OpCode::Data(Data::Text);
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        let Ok(mut chunk) = frame.map_err(io::Error::other)?.into_data() else { continue };
        write_buffer.grow_to(chunk.len());
        let is_line = chunk.ends_with(b"\n");
        if is_line {
            chunk.truncate(chunk.len() - 1);
        }
        let is_last = is_line || body.is_end_stream();
        let frame = Frame::message(chunk, opcode, is_last);
        out.send(Message::Frame(frame)).await.map_err(io::Error::other)?;
        opcode = OpCode::Data(if is_last { Data::Text } else { Data::Continue });
    }
    if opcode == OpCode::Data(Data::Continue) {
        let end = Frame::message(Bytes::new(), opcode, true);
        out.send(Message::Frame(end)).await.map_err(io::Error::other)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Poll};

    use tonic::Status;

    use super::*;
    use etched_net::grpc::ChunkSource;

    fn token_of(fields: &[(&'static str, &'static str)]) -> Option<String> {
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.append(*name, HeaderValue::from_static(value));
        }
        token(&headers).map(|token| token.to_str().expect("the token is ASCII").to_owned())
    }

    #[test]
    fn token_is_read_from_the_subprotocol_or_a_cookie() {
        let protocol = "sec-websocket-protocol";
        let bearer = |token: &str| Some(format!("Bearer {token}"));
        assert_eq!(token_of(&[]), None);
        assert_eq!(token_of(&[(protocol, "Bearer, a.1")]), bearer("a.1"));
        assert_eq!(token_of(&[(protocol, "Bearer,a.1")]), bearer("a.1"));
        assert_eq!(token_of(&[(protocol, "chat")]), Some(String::new()));
        assert_eq!(
            token_of(&[("cookie", "x=y; token=b.2"), (protocol, "Bearer, a.1")]),
            bearer("b.2")
        );
    }

    /// An endless response body that counts the lines read from it.
    struct Endless(Arc<AtomicUsize>);

    impl ChunkSource for Endless {
        fn poll_chunk(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Bytes, Status>>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Poll::Ready(Some(Ok(Bytes::from([&[b'x'; 1 << 10][..], b"\n"].concat()))))
        }
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn client_that_does_not_read_applies_backpressure() {
        let (server, _client) = tokio::io::duplex(64 << 10);
        let (mut out, _in) =
            WebSocketStream::from_raw_socket(server, Role::Server, None).await.split();
        let chunks_read = Arc::new(AtomicUsize::new(0));
        let body = Body::Chunks(Box::pin(Endless(Arc::clone(&chunks_read))));
        let sent = tokio::time::timeout(
            Duration::from_secs(60),
            send(body, &mut out, &mut Charge::default()),
        )
        .await;
        assert!(sent.is_err(), "the send blocks");
        assert!((60..70).contains(&chunks_read.load(Ordering::Relaxed)), "{chunks_read:?}");
    }
}
