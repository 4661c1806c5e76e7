//! Single messages: reads them from clients and servers, and frames them.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use etched_net::grpc::{PREFIX_LEN, too_large};
use prost::Message;
use tonic::Status;

/// A message with its prefix.
pub(super) fn frame(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(PREFIX_LEN + message.len());
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).expect("messages have limits below 4 GiB"));
    frame.extend_from_slice(message);
    frame.freeze()
}

/// Cuts the responses of a server into messages. The requests for them were not compressed, so they are not either.
#[derive(Default)]
pub(super) struct MessageDecoder {
    /// What has come and is not cut yet.
    buffer: BytesMut,
}

impl MessageDecoder {
    /// Adds what has come.
    pub(super) fn push(&mut self, data: &[u8]) {
        self.buffer.extend_from_slice(data);
    }

    /// The next message that is there as a whole.
    ///
    /// # Errors
    /// It is longer than the limit, or compressed.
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

/// Decodes a message of a client or a server.
///
/// # Errors
/// gRPC's status for bytes that are no such message.
pub(super) fn decode<M: Message + Default>(message: &Bytes) -> Result<M, Status> {
    M::decode(message.clone()).map_err(|error| {
        Status::internal(format!("grpc: failed to unmarshal the received message: {error}"))
    })
}
