//! Frames and decodes individual gRPC messages.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use etched_net::grpc::{PREFIX_LEN, too_large};
use prost::Message;
use tonic::Status;

/// Adds the gRPC prefix to a message.
pub(super) fn frame(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(PREFIX_LEN + message.len());
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).expect("messages have limits below 4 GiB"));
    frame.extend_from_slice(message);
    frame.freeze()
}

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
        let Some((&[flag, ref length @ ..], _)) = self.buffer.split_first_chunk::<PREFIX_LEN>()
        else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*length) as usize;
        if length > limit {
            return Err(too_large(length, limit));
        }
        if flag != 0 {
            let text = "grpc: compressed flag set with identity or empty encoding";
            return Err(Status::internal(text));
        }
        if self.buffer.len() < PREFIX_LEN + length {
            return Ok(None);
        }
        self.buffer.advance(PREFIX_LEN);
        Ok(Some(self.buffer.split_to(length).freeze()))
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
