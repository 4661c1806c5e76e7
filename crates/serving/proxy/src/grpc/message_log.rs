//! Logs the messages of a call for `--experimental-enable-grpc-logging`, with etcd's fields and log messages.
//!
//! Messages that contain passwords or tokens are logged without their contents.

use std::net::SocketAddr;

use etched_net::grpc::Method;
use etched_proto::json::{Encoder, Escape, Malformed};
use etched_proto::schema::{MessageId, Schema};
use tonic::Status;

/// Methods whose messages contain a password or a token.
const SECRET: [Method; 3] = [Method::Authenticate, Method::UserAdd, Method::UserChangePassword];

#[derive(Debug, Clone, Copy)]
pub(super) struct MessageLog {
    pub(super) method: Method,
    pub(super) client: SocketAddr,
}

impl MessageLog {
    pub(super) fn request(&self, message: &[u8]) {
        let (service, method) = self.name();
        tracing::info!(
            "grpc.request.content" = self.content(&[message], |method| method.input),
            "grpc.service" = service,
            "grpc.method" = method,
            "peer.address" = %self.client,
            "received payload logged as grpc.request.content field"
        );
    }

    /// Logs a response message, given as slices.
    pub(super) fn response(&self, parts: &[&[u8]]) {
        let (service, method) = self.name();
        tracing::info!(
            "grpc.response.content" = self.content(parts, |method| method.output),
            "grpc.service" = service,
            "grpc.method" = method,
            "peer.address" = %self.client,
            "returned response payload logged as grpc.response.content field"
        );
    }

    pub(super) fn error(&self, status: &Status) {
        let (service, method) = self.name();
        tracing::info!(
            "grpc.response.error" = status.message(),
            "grpc.response.content" = "",
            "grpc.service" = service,
            "grpc.method" = method,
            "peer.address" = %self.client,
            "returned response payload logged as grpc.response.content field"
        );
    }

    fn name(&self) -> (&'static str, &'static str) {
        self.method.path().split_once('/').unwrap_or_default()
    }

    /// The message as JSON.
    fn content(
        &self,
        parts: &[&[u8]],
        kind: impl Fn(&etched_proto::schema::Method) -> MessageId,
    ) -> String {
        if SECRET.contains(&self.method) {
            return "left out: it can have a password or a token".to_owned();
        }
        let Some(method) = Schema::get().method(self.method.path()) else { return String::new() };
        let json = to_json(kind(method), parts);
        json.map_or_else(|_| "malformed".to_owned(), |json| String::from_utf8_lossy(&json).into())
    }
}

fn to_json(id: MessageId, parts: &[&[u8]]) -> Result<Vec<u8>, Malformed> {
    let mut encoder = Encoder::new(id, Escape::Html).in_camel_case();
    let mut json = Vec::new();
    for part in parts {
        encoder.push(part, &mut json)?;
    }
    encoder.finish(&mut json)?;
    Ok(json)
}
