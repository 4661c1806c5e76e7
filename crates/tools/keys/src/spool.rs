//! Keeps messages outside memory. Beyond a small size they go to an unnamed file, which disappears with the process.

use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};

use bytes::Bytes;
use prost::Message;
use tempfile::SpooledTempFile;

use crate::error::Error;

/// Up to this size, a spool needs no temporary directory.
const MEMORY_BYTES_MAX: usize = 1 << 20;
/// The size of a read from the file or a write to it, unless a message is larger.
const BLOCK_BYTES: usize = 64 << 10;

/// Where a message is in its spool.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Position(u64);

/// An append-only sequence of messages, each after its length.
#[derive(Debug)]
pub(crate) struct Spool {
    file: SpooledTempFile,
    file_bytes: u64,
    /// The messages that follow those in the file.
    pending: Vec<u8>,
    /// The block that was read last, and its offset.
    cached: (u64, Bytes),
}

impl Spool {
    pub(crate) fn new() -> Self {
        let file = SpooledTempFile::new(MEMORY_BYTES_MAX);
        Self { file, file_bytes: 0, pending: Vec::new(), cached: Default::default() }
    }

    pub(crate) fn push(&mut self, message: &impl Message) -> Result<Position, Error> {
        let position = Position(self.file_bytes + self.pending.len() as u64);
        self.pending.extend((message.encoded_len() as u64).to_le_bytes());
        message.encode(&mut self.pending).expect("a vector grows as needed");
        if self.pending.len() >= BLOCK_BYTES {
            self.flush().map_err(Error::Scratch)?;
        }
        Ok(position)
    }

    /// Returns the message at `position`, and the position of the next one.
    pub(crate) fn get<M: Message + Default>(
        &mut self,
        Position(offset): Position,
    ) -> Result<(M, Position), Error> {
        let mut read = || {
            let length = self.read(offset, size_of::<u64>())?;
            let length = u64::from_le_bytes(length[..].try_into().expect("eight bytes were read"));
            let start = offset + size_of::<u64>() as u64;
            let message = M::decode(self.read(start, length as usize)?)?;
            Ok((message, Position(start + length)))
        };
        read().map_err(Error::Scratch)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.seek(SeekFrom::Start(self.file_bytes))?;
        self.file.write_all(&self.pending)?;
        self.file_bytes += self.pending.len() as u64;
        self.pending.clear();
        Ok(())
    }

    fn read(&mut self, offset: u64, length: usize) -> io::Result<Bytes> {
        if let Some(start) = offset.checked_sub(self.file_bytes) {
            return Ok(Bytes::copy_from_slice(&self.pending[start as usize..][..length]));
        }
        let (start, block) = &self.cached;
        if offset < *start || offset + length as u64 > start + block.len() as u64 {
            let available = (self.file_bytes - offset) as usize;
            let mut block = vec![0; length.max(BLOCK_BYTES).min(available)];
            self.file.seek(SeekFrom::Start(offset))?;
            self.file.read_exact(&mut block)?;
            self.cached = (offset, block.into());
        }
        // A slice would keep the whole block in memory for as long as the message lives.
        let (start, block) = &self.cached;
        Ok(Bytes::copy_from_slice(&block[(offset - start) as usize..][..length]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_can_be_read_in_any_order_while_more_are_added() {
        let mut spool = Spool::new();
        let mut added = Vec::new();
        for number in 0..60_usize {
            let message = vec![number as u8; [0, 5, BLOCK_BYTES - 20, 3 * BLOCK_BYTES][number % 4]];
            added.push((spool.push(&message).unwrap(), message));
            for (position, expected) in [&added[number], &added[number / 2], &added[number / 3]] {
                assert_eq!(&spool.get::<Vec<u8>>(*position).unwrap().0, expected);
            }
        }
        assert!(spool.file.is_rolled());
    }
}
