//! The prefix of a gRPC message, and the boundaries of messages in a byte stream.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

/// Length of the prefix that precedes each message.
pub const PREFIX_LEN: usize = 5;

/// One byte of flags, followed by four bytes of length.
#[derive(Debug, Clone, Copy)]
pub struct Prefix {
    /// 1 if the message is compressed, 0 if not. The value is not validated, so it can be any byte.
    pub flag: u8,
    /// Length of the message without its prefix.
    pub length: usize,
}

impl Prefix {
    /// Reads the prefix at the start of `bytes`. Returns None if it is incomplete.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let &[flag, length @ ..] = bytes.first_chunk::<PREFIX_LEN>()?;
        Some(Self { flag, length: u32::from_be_bytes(length) as usize })
    }
}

/// Adds the prefix to an encoded, uncompressed message.
pub fn with_prefix(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(PREFIX_LEN + message.len());
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).expect("message size limits are below 4 GiB"));
    frame.extend_from_slice(message);
    frame.freeze()
}

/// Removes the first message from `buffer` if it is complete, and returns it without its prefix.
pub fn split_message(buffer: &mut BytesMut) -> Option<Bytes> {
    let length = Prefix::parse(buffer)?.length;
    if buffer.len() - PREFIX_LEN < length {
        return None;
    }
    buffer.advance(PREFIX_LEN);
    Some(buffer.split_to(length).freeze())
}

/// Tracks the message boundaries in a gRPC byte stream.
#[derive(Debug, Default)]
pub struct MessagePosition {
    /// The received part of the next message's prefix.
    prefix: [u8; PREFIX_LEN],
    prefix_len: usize,
    /// Remaining bytes of the current message.
    remaining: usize,
}

impl MessagePosition {
    pub fn is_at_boundary(&self) -> bool {
        self.prefix_len == 0 && self.remaining == 0
    }

    /// Returns the number of messages that begin in `data`.
    pub fn advance(&mut self, mut data: &[u8]) -> u64 {
        std::iter::from_fn(|| self.next_prefix(&mut data)).count() as u64
    }

    /// Consumes `data` up to the end of the next prefix, and returns that prefix. Returns None if `data` ends first.
    pub fn next_prefix(&mut self, data: &mut &[u8]) -> Option<Prefix> {
        let skipped = self.remaining.min(data.len());
        self.remaining -= skipped;
        data.advance(skipped);
        let count = (PREFIX_LEN - self.prefix_len).min(data.len());
        data.copy_to_slice(&mut self.prefix[self.prefix_len..][..count]);
        self.prefix_len += count;
        let prefix = Prefix::parse(&self.prefix[..self.prefix_len])?;
        self.prefix_len = 0;
        self.remaining = prefix.length;
        Some(prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_split_off_only_when_complete() {
        let frame = with_prefix(b"ab");
        let mut buffer = BytesMut::new();
        for &byte in &frame {
            assert_eq!(split_message(&mut buffer), None);
            buffer.put_u8(byte);
        }
        buffer.put_u8(0);
        assert_eq!(split_message(&mut buffer), Some("ab".into()));
        assert_eq!(buffer, "\0");
    }

    #[test]
    fn position_is_at_a_boundary_only_between_messages() {
        let ends_at_boundary = |parts: &[&[u8]]| {
            let mut position = MessagePosition::default();
            for part in parts {
                position.advance(part);
            }
            position.is_at_boundary()
        };
        assert!(ends_at_boundary(&[]));
        assert!(ends_at_boundary(&[b"\0\0\0\0\0"]));
        assert!(ends_at_boundary(&[b"\0\0\0\0\x02ab\0\0\0", b"\0\x01", b"c"]));
        assert!(!ends_at_boundary(&[b"\0"]));
        assert!(!ends_at_boundary(&[b"\0\0\0\0\x02a"]));
        assert!(!ends_at_boundary(&[b"\0\0\0\0\0\0\0", b"\0\0\x01"]));
    }
}
