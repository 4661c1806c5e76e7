//! Splits and decodes individual gRPC messages.

use bytes::{Bytes, BytesMut};
use etched_net::grpc::{Prefix, split_message, too_large};
use prost::Message;
use tonic::Status;

/// Splits a server's response into messages. The requests were not compressed, so the responses are not either.
#[derive(Default)]
pub(super) struct MessageDecoder {
    /// Received bytes that have not been split into messages yet.
    buffer: BytesMut,
}

impl MessageDecoder {
    /// Appends received bytes.
    pub(super) fn push(&mut self, data: &[u8]) {
        self.buffer.extend_from_slice(data);
    }

    /// Returns the next message if it has arrived completely.
    ///
    /// # Errors
    /// The message exceeds `limit`, or is compressed.
    pub(super) fn next(&mut self, limit: usize) -> Result<Option<Bytes>, Status> {
        let Some(Prefix { flag, length }) = Prefix::parse(&self.buffer) else { return Ok(None) };
        if length > limit {
            return Err(too_large(length, limit));
        }
        if flag != 0 {
            let text = "grpc: compressed flag set with identity or empty encoding";
            return Err(Status::internal(text));
        }
        Ok(split_message(&mut self.buffer))
    }
}

/// Decodes a message from a client or a server.
///
/// # Errors
/// The bytes are not a valid `M`. The status matches gRPC's.
pub(super) fn decode<M: Message + Default>(message: &Bytes) -> Result<M, Status> {
    M::decode(message.clone()).map_err(|error| {
        Status::internal(format!("grpc: failed to unmarshal the received message: {error}"))
    })
}
