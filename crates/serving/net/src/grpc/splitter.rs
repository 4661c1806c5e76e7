//! Cuts the chunks of a gRPC response at the ends of its messages.
//!
//! A chunk may hold several messages, and may end anywhere. A *part* belongs to one message. A message that fits into a
//! frame is a single part, and the first part of any other message contains the whole prefix. Bytes are copied only to
//! join such a part.

use bytes::{Bytes, BytesMut};

use super::prefix::{PREFIX_LEN, Prefix};

/// The size of etcd's largest DATA frame.
pub(super) const FRAME_BYTES: usize = 16 << 10;

#[derive(Debug, Default, Clone)]
pub struct Splitter {
    /// The unread part of the latest chunk.
    chunk: Bytes,
    /// The start of a message's first part, from earlier chunks.
    held: BytesMut,
    /// The bytes of the current message that follow its latest part.
    remaining: usize,
}

impl Splitter {
    /// Adds the next chunk, after [`Self::next_part`] has returned None.
    pub fn push(&mut self, chunk: Bytes) {
        debug_assert!(self.chunk.is_empty(), "the previous chunk has been read");
        self.chunk = chunk;
    }

    /// The bytes of the current message that follow its latest part. At 0, the next part begins a message.
    pub const fn remaining(&self) -> usize {
        self.remaining
    }

    /// Whether the chunks so far have been read, and end with a whole message.
    pub fn is_complete(&self) -> bool {
        self.remaining == 0 && self.held.is_empty() && self.chunk.is_empty()
    }

    /// Returns the next part, or None if that needs another chunk. `max_bytes` must be at least the size of a frame.
    pub fn next_part(&mut self, max_bytes: usize) -> Option<Bytes> {
        if self.chunk.is_empty() {
            return None;
        }
        if self.remaining == 0 {
            if !self.held.is_empty() || self.chunk.len() < first_part_len_min(&self.chunk) {
                return self.join_first_part();
            }
            self.remaining = message_len(&self.chunk)?;
        }
        let part = self.chunk.split_to(self.remaining.min(self.chunk.len()).min(max_bytes));
        self.remaining -= part.len();
        Some(part)
    }

    fn join_first_part(&mut self) -> Option<Bytes> {
        while self.held.len() < first_part_len_min(&self.held) {
            if self.chunk.is_empty() {
                return None;
            }
            let missing = first_part_len_min(&self.held) - self.held.len();
            self.held.extend_from_slice(&self.chunk.split_to(missing.min(self.chunk.len())));
        }
        self.remaining = message_len(&self.held)? - self.held.len();
        Some(std::mem::take(&mut self.held).freeze())
    }
}

/// The length of the message that begins with `start`, including its prefix. None if the prefix is incomplete.
fn message_len(start: &[u8]) -> Option<usize> {
    Prefix::parse(start).map(|prefix| PREFIX_LEN + prefix.length)
}

fn first_part_len_min(start: &[u8]) -> usize {
    message_len(start).filter(|length| *length <= FRAME_BYTES).unwrap_or(PREFIX_LEN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::with_prefix;

    #[test]
    fn parts_follow_the_messages_for_any_chunk_size() {
        let fitting = FRAME_BYTES - PREFIX_LEN;
        let messages = [0, 3, fitting, 0, fitting + 1, 40, 3 * FRAME_BYTES, 1]
            .map(|length| with_prefix(&vec![length as u8; length]));
        let wire = messages.concat();
        for size in (1..20).chain([1000, FRAME_BYTES, wire.len()]) {
            let mut splitter = Splitter::default();
            let mut received: Vec<Vec<Bytes>> = vec![Vec::new()];
            for chunk in wire.chunks(size) {
                splitter.push(Bytes::copy_from_slice(chunk));
                while let Some(part) = splitter.next_part(2 * FRAME_BYTES) {
                    assert!(part.len() <= 2 * FRAME_BYTES);
                    received.last_mut().unwrap().push(part);
                    if splitter.remaining() == 0 {
                        received.push(Vec::new());
                    }
                }
            }
            assert!(splitter.is_complete());
            assert_eq!(received.len(), messages.len() + 1, "chunks of {size}");
            for (parts, message) in received.iter().zip(&messages) {
                assert_eq!(parts.concat(), *message, "chunks of {size}");
                assert!(parts[0].len() >= PREFIX_LEN, "chunks of {size}");
                assert!(parts.len() == 1 || message.len() > FRAME_BYTES, "chunks of {size}");
            }
        }
    }
}
