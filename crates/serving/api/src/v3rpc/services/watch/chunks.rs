//! Encodes the replies of a watch stream chunk by chunk.
//!
//! Streams share the bytes of their events. An event that fills a chunk is not copied.

use std::vec::IntoIter;

use bytes::{BufMut as _, Bytes, BytesMut};
use etched_proto::raw::{RawWatchResponse, Wire};
use prost::encoding::{WireType, encode_key, encode_varint};

/// The number of the field `WatchResponse.events`.
const EVENTS: u32 = 11;
/// The typical size of a single-event reply, excluding the event itself.
const EVENT_OVERHEAD: usize = 48;
/// Capacity that an empty list of replies may keep. No budget counts it.
const IDLE_REPLIES_MAX: usize = 16;

/// Replies that are not encoded yet.
#[derive(Default)]
pub(super) struct Chunks {
    pub(super) replies: Vec<RawWatchResponse>,
    /// The remaining events of the partly encoded reply.
    events: IntoIter<Bytes>,
    /// A large event that is sent as the next chunk. The previous chunk ended with its length prefix.
    large: Option<Bytes>,
}

impl Chunks {
    pub(super) fn is_inside_message(&self) -> bool {
        self.large.is_some() || self.events.len() > 0
    }

    pub(super) fn is_empty(&self) -> bool {
        self.replies.is_empty() && !self.is_inside_message()
    }

    /// The rest of the partly encoded reply.
    pub(super) fn rest_of_message(&self) -> Self {
        Self { replies: Vec::new(), events: self.events.clone(), large: self.large.clone() }
    }

    /// Estimates the size of the next chunk, so that its buffer can be preallocated. Growing the buffer would copy the
    /// events again.
    fn capacity(&self, bytes: usize) -> usize {
        let queued = self.replies.iter().flat_map(|reply| &reply.events);
        let mut capacity = 0;
        for event in self.events.as_slice().iter().chain(queued) {
            if capacity >= bytes || event.len() >= bytes {
                break;
            }
            capacity += EVENT_OVERHEAD + event.len();
        }
        capacity
    }

    /// Returns the next chunk of about `bytes` bytes, the number of replies that start in it, and the number of events
    /// in those replies.
    pub(super) fn next(&mut self, bytes: usize) -> (Bytes, usize, usize) {
        if let Some(event) = self.large.take() {
            return (event, 0, 0);
        }
        let mut out = BytesMut::with_capacity(self.capacity(bytes));
        let mut started = 0;
        let mut events = 0;
        while out.len() < bytes && self.large.is_none() {
            if let Some(event) = self.events.next() {
                encode_key(EVENTS, WireType::LengthDelimited, &mut out);
                encode_varint(event.len() as u64, &mut out);
                if event.len() < bytes {
                    out.put_slice(&event);
                } else {
                    self.large = Some(event);
                }
            } else if let Some(reply) = self.replies.get_mut(started) {
                out.put_u8(0);
                out.put_u32(reply.wire_len() as u32);
                reply.head.write(&mut out);
                started += 1;
                events += reply.events.len();
                self.events = std::mem::take(&mut reply.events).into_iter();
            } else {
                break;
            }
        }
        self.replies.drain(..started);
        if self.replies.is_empty() && self.replies.capacity() > IDLE_REPLIES_MAX {
            self.replies = Vec::new();
        }
        if self.events.len() == 0 {
            self.events = IntoIter::default();
        }
        (out.freeze(), started, events)
    }
}

#[cfg(test)]
mod tests {
    use etched_net::grpc::MessagePosition;
    use etched_net::grpc::frame;
    use etched_proto::etcdserverpb::WatchResponse;

    use super::*;

    #[test]
    fn chunk_size_does_not_change_the_encoded_messages() {
        let replies = [&[3, 40, 1][..], &[], &[200]].map(|lengths| RawWatchResponse {
            head: WatchResponse { watch_id: 7, ..Default::default() },
            events: lengths.iter().map(|length| vec![*length as u8; *length].into()).collect(),
        });
        let expected: Vec<u8> =
            replies.iter().flat_map(|reply| frame(reply).into_bytes()).collect();
        for bytes in 1..300 {
            let mut chunks = Chunks { replies: replies.to_vec(), ..Chunks::default() };
            let mut sent = Vec::new();
            let mut position = MessagePosition::default();
            while !chunks.is_empty() {
                let (chunk, started, _) = chunks.next(bytes);
                assert_eq!(position.advance(&chunk), started as u64);
                assert_eq!(chunks.is_inside_message(), !position.is_at_boundary());
                sent.extend(chunk);
            }
            assert_eq!(sent, expected);
        }
    }
}
