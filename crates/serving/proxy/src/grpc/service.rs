//! Dispatches client calls, and forwards them to the cluster.

use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use etched_net::grpc::{
    self, Body, ChunkSource, Encoding, GrpcHeaders, GrpcRequestBody, MessageReader, Method,
    MethodKind, with_prefix,
};
use etched_net::http2::RequestBody;
use etched_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use http::{HeaderMap, Request, Response};
use tonic::{Code, Status};

use super::forward::{CallGuard, ForwardedBody};
use super::message::{MessageDecoder, decode};
use super::message_log::MessageLog;
use super::namespace::Namespace;
use super::ordering::RevisionOrdering;
use super::proxy::Proxy;
use super::requests::RequestReader;
use super::upstream::{UpstreamResponse, forwarded_headers};
use super::{members, renewals, watch};

/// gRPC's default limit on the size of a client's message. It applies unless the proxy's send limit is higher.
const REQUEST_BYTES_MAX: usize = 4 << 20;

impl Proxy {
    async fn handle(
        self: &Rc<Self>,
        method: Method,
        encoding: Encoding,
        request: Request<RequestBody>,
        count: &mut Option<CallGuard>,
    ) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let mut headers = forwarded_headers(&head.headers);
        self.id.mark(&mut headers)?;
        let limit = REQUEST_BYTES_MAX.max(self.settings.max_send_bytes);
        let mut reader = RequestReader::new(MessageReader::new(
            GrpcRequestBody::Connection(body),
            encoding,
            limit,
        ));
        if method.kind() == MethodKind::BidiStream {
            let count = count.take().expect("the call guard has not been taken yet");
            return Ok(match method {
                Method::Watch => {
                    watch::serve(&self.hub, &self.backlog, headers, reader, encoding, count)
                }
                _ => {
                    renewals::serve(&self.renewals, &self.backlog, headers, reader, encoding, count)
                }
            });
        }
        let message = reader.next().await?;
        let message = message.ok_or_else(|| Status::internal("the request has no message"))?;
        drop(reader);
        if let Some(count) = count {
            count.received(&message);
        }
        self.check_length(&message)?;
        if method.kind() == MethodKind::Unary && self.needs_buffering(method) {
            let response = self.buffered_response(method, &headers, &message).await?;
            if let Some(count) = count {
                count.sent(&[&response]);
            }
            return Ok(grpc::stream(Some(with_prefix(&response)), encoding, None));
        }
        self.forward(method, encoding, &headers, message, count).await
    }

    async fn buffered_response(
        &self,
        method: Method,
        headers: &HeaderMap,
        message: &Bytes,
    ) -> Result<Bytes, Status> {
        match method {
            Method::MemberList if !self.settings.advertise_url.is_empty() => {
                Ok(members::list(self, headers).await)
            }
            Method::Authenticate => {
                let response = self.unary(method, headers, message).await?;
                if let Ok(AuthenticateRequest { name, .. }) = decode(message)
                    && let Ok(AuthenticateResponse { token, .. }) = decode(&response)
                {
                    self.hub.record_login(token, name);
                }
                Ok(response)
            }
            _ => self.unary(method, headers, message).await,
        }
    }

    /// Forwards a call, and streams its response back as it arrives.
    async fn forward(
        &self,
        method: Method,
        encoding: Encoding,
        headers: &HeaderMap,
        message: Bytes,
        count: &mut Option<CallGuard>,
    ) -> Result<Response<Body>, Status> {
        let is_edited = self.namespace.applies_to(method);
        let message =
            if is_edited { self.namespace.prefix_request(method, &message)? } else { message };
        let path = format!("/{}", method.path());
        let received = self.upstream.call(&path, headers, with_prefix(&message)).await?;
        if let Some(status) = received.trailers_only_status() {
            return Err(status);
        }
        let count = count.take().expect("the call guard has not been taken yet");
        let limit = self.settings.max_recv_bytes;
        Ok(if is_edited || self.settings.log_messages {
            let namespace = is_edited.then(|| Arc::clone(&self.namespace));
            let decoder = MessageDecoder::default();
            let source = DecodedBody { method, namespace, received, decoder, limit, count };
            grpc::stream(source, encoding, None)
        } else {
            grpc::stream(ForwardedBody::new(received, limit, count), encoding, None)
        })
    }

    /// Whether the proxy has to see the whole response.
    fn needs_buffering(&self, method: Method) -> bool {
        self.settings.log_messages
            || method == Method::Authenticate
            || self.namespace.applies_to(method)
            || (self.ordering.is_some() && RevisionOrdering::applies_to(method))
            || (method == Method::MemberList && !self.settings.advertise_url.is_empty())
    }

    fn check_length(&self, message: &Bytes) -> Result<(), Status> {
        let length = message.len();
        let limit = self.settings.max_send_bytes;
        if length <= limit {
            return Ok(());
        }
        Err(Status::resource_exhausted(format!(
            "trying to send message larger than max ({length} vs. {limit})"
        )))
    }
}

/// Handles one call from the client at this address.
pub(super) async fn serve(
    proxy: Rc<Proxy>,
    request: Request<RequestBody>,
    client: SocketAddr,
) -> Response<Body> {
    let head = GrpcHeaders::new(&request);
    if let Some(refused) = head.rejection(false) {
        return refused;
    }
    let method = match Method::from_path(request.uri().path()) {
        // These describe one member, and would show keys outside the proxy's namespace.
        Ok(method) if method.is_extension() => {
            let text = format!("unknown service {}", method.service());
            return grpc::error(&Status::unimplemented(text));
        }
        Ok(method) => method,
        Err(status) => return grpc::error(&status),
    };
    let encoding = head.encoding();
    let log = proxy.settings.log_messages.then_some(MessageLog { method, client });
    let mut count = Some(CallGuard::start(&proxy.methods, method, log));
    let response = match encoding {
        Ok(encoding) => proxy.handle(method, encoding, request, &mut count).await,
        Err(status) => Err(status),
    };
    if let Some(mut count) = count {
        match &response {
            Ok(_) => count.end(Code::Ok),
            Err(status) => count.failed(status),
        }
    }
    response.unwrap_or_else(|status| grpc::error(&status))
}

/// Forwards a response one whole message at a time, so that each can be logged or have its namespace stripped.
struct DecodedBody {
    method: Method,
    namespace: Option<Arc<Namespace>>,
    received: UpstreamResponse,
    decoder: MessageDecoder,
    limit: usize,
    count: CallGuard,
}

impl ChunkSource for DecodedBody {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        let this = &mut *self;
        loop {
            if let Some(message) = this.decoder.next(this.limit)? {
                let message = match &this.namespace {
                    Some(namespace) => namespace.strip_response(this.method, &message)?,
                    None => message,
                };
                this.count.sent(&[&message]);
                return Poll::Ready(Some(Ok(with_prefix(&message))));
            }
            match ready!(this.received.poll_data(cx)) {
                Some(Ok(data)) => this.decoder.push(&data),
                end => {
                    this.count.end(match &end {
                        Some(Err(status)) => status.code(),
                        _ => Code::Ok,
                    });
                    return Poll::Ready(end);
                }
            }
        }
    }
}
