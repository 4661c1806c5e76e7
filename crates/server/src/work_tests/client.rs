//! A simple gRPC client at the other end of a socket. Its work is not counted.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request};
use prost::Message;

/// One connection.
pub(crate) struct Client(pub(crate) SendRequest<Bytes>);

/// A call in progress.
pub(crate) struct Call {
    requests: SendStream<Bytes>,
    response: Option<ResponseFuture>,
    responses: Option<RecvStream>,
    received: BytesMut,
}

impl Client {
    /// Starts a unary call.
    pub(crate) async fn unary(&mut self, path: &str, message: &impl Message) -> Call {
        let mut call = self.open(path).await;
        call.requests.send_data(framed(message), true).expect("the stream is open");
        call
    }

    /// Sends a whole body, framing included.
    pub(super) async fn send(&mut self, path: &str, body: Bytes) -> Call {
        let mut call = self.open(path).await;
        call.requests.send_data(body, true).expect("the stream is open");
        call
    }

    /// Begins a call.
    pub(crate) async fn open(&mut self, path: &str) -> Call {
        let mut sender = self.0.clone().ready().await.expect("the connection is open");
        let request = Request::post(format!("http://localhost{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("user-agent", "work-tests")
            .body(())
            .expect("the request is valid");
        let (response, requests) = sender.send_request(request, false).expect("a stream opens");
        Call { requests, response: Some(response), responses: None, received: BytesMut::new() }
    }
}

impl Call {
    /// Sends one request on a streaming call.
    pub(crate) fn send(&mut self, message: &impl Message) {
        self.requests.send_data(framed(message), false).expect("the stream is open");
    }

    /// Reads and discards `messages` responses.
    pub(crate) async fn skip(&mut self, messages: usize) {
        for _ in 0..messages {
            self.next_message().await.expect("the stream has another message");
        }
    }

    /// Returns the response of a successful unary call.
    pub(crate) async fn read_response<M: Message + Default>(mut self) -> M {
        let message = self.next_message().await.expect("the call has a response");
        assert!(self.next_message().await.is_none(), "a unary call has one response");
        let responses = self.responses.as_mut().expect("the response headers have arrived");
        let trailers = responses
            .trailers()
            .await
            .expect("the stream is not reset")
            .expect("the response has trailers");
        assert_eq!(trailers["grpc-status"], "0");
        M::decode(message).expect("the response decodes")
    }

    /// Returns the status code of a call that is rejected immediately.
    pub(crate) async fn error_code(mut self) -> String {
        let response =
            self.response.take().expect("it is taken only once").await.expect("a response arrives");
        response.headers()["grpc-status"].to_str().expect("the status is ASCII").to_owned()
    }

    /// Reads the call to its end. Returns its status, or None if the server has reset it.
    pub(super) async fn status(mut self) -> Option<i32> {
        let (head, mut body) = self.response.take()?.await.ok()?.into_parts();
        let number = |headers: &HeaderMap| headers.get("grpc-status")?.to_str().ok()?.parse().ok();
        while let Some(data) = body.data().await {
            body.flow_control().release_capacity(data.ok()?.len()).ok()?;
        }
        let trailers = body.trailers().await.ok()?;
        trailers.as_ref().and_then(number).or_else(|| number(&head.headers))
    }

    /// Returns the next response message, or `None` at the end of the stream.
    pub(crate) async fn next_message(&mut self) -> Option<Bytes> {
        loop {
            if let Some(mut head) = self.received.get(..5) {
                head.advance(1);
                let length = head.get_u32() as usize;
                if self.received.len() >= 5 + length {
                    self.received.advance(5);
                    return Some(self.received.split_to(length).freeze());
                }
            }
            if let Some(response) = self.response.take() {
                self.responses = Some(response.await.expect("a response arrives").into_body());
            }
            let responses = self.responses.as_mut().expect("the response headers have arrived");
            let data = responses.data().await?.expect("the stream is not reset");
            responses
                .flow_control()
                .release_capacity(data.len())
                .expect("the released bytes were received");
            self.received.extend_from_slice(&data);
        }
    }
}

fn framed(message: &impl Message) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(0);
    out.put_u32(message.encoded_len() as u32);
    message.encode(&mut out).expect("there is enough space");
    out.freeze()
}
