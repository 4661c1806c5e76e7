//! Encodes parts of a response from the store's history, so that the response takes neither memory nor disk space.
//!
//! A [`Layout`] divides the encoded events into blocks, and keeps only the revisions and the size of each. A compaction
//! can remove what a block needs. The block then has another size, and reading it fails.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use bytes::{BufMut as _, Bytes, BytesMut};
use etched_mvcc::Revision;

use crate::event::{Event, put_field_header};
use crate::history::{EventStore, KeyIndex};

/// A block ends with the event that takes it to this size.
const BLOCK_BYTES: usize = 64 << 10;
/// The maximum number of blocks in [`OpenBlocks`].
const OPEN_BLOCKS_MAX: usize = 64;

/// Where the events of a response are in the history.
#[derive(Debug)]
pub(super) struct Layout {
    blocks: Vec<Block>,
    prev_kv: bool,
}

/// Consecutive changes of one main revision.
#[derive(Debug)]
struct Block {
    main: i64,
    subs: Range<i64>,
    /// The block's position in the encoded events.
    bytes: Range<usize>,
}

impl Layout {
    /// `sizes` yields the revision of each event, and its size as a field of the response.
    pub(super) fn new(sizes: impl Iterator<Item = (Revision, usize)>, prev_kv: bool) -> Self {
        let mut blocks = Vec::<Block>::new();
        let mut end = 0;
        for (Revision { main, sub }, size) in sizes {
            let start = end;
            end += size;
            match blocks.last_mut() {
                Some(block)
                    if block.main == main
                        && block.subs.end == sub
                        && block.bytes.len() < BLOCK_BYTES =>
                {
                    block.subs.end += 1;
                    block.bytes.end = end;
                }
                _ => blocks.push(Block { main, subs: sub..sub + 1, bytes: start..end }),
            }
        }
        Self { blocks, prev_kv }
    }

    /// Returns the position of the block that contains the byte at `at`.
    pub(super) fn block_at(&self, at: usize) -> Range<usize> {
        self.find(at).bytes.clone()
    }

    /// Encodes the block that contains the byte at `at`.
    pub(super) fn read_block(
        &self,
        at: usize,
        history: &(impl EventStore + KeyIndex),
    ) -> io::Result<Bytes> {
        let block = self.find(at);
        let revisions: Vec<_> =
            block.subs.clone().map(|sub| Revision { main: block.main, sub }).collect();
        let mut out = BytesMut::with_capacity(block.bytes.len());
        for (revision, record) in history.read(&revisions).map_err(io::Error::other)? {
            let event = Event::new(revision, &record).encoded(self.prev_kv, history);
            let event = event.map_err(io::Error::other)?;
            put_field_header(&event, &mut out);
            out.put_slice(&event);
        }
        if out.len() != block.bytes.len() {
            let main = block.main;
            return Err(io::Error::other(format!("revision {main} is no longer in the history")));
        }
        Ok(out.freeze())
    }

    fn find(&self, at: usize) -> &Block {
        &self.blocks[self.blocks.partition_point(|block| block.bytes.end <= at)]
    }
}

/// The blocks that streams have sent in part, oldest first. Without them, a large value would be read once per chunk.
/// Each has the number of its response and its position in that response.
#[derive(Debug, Default)]
pub(super) struct OpenBlocks(VecDeque<(u64, usize, Bytes)>);

impl OpenBlocks {
    pub(super) fn take(&mut self, response: u64, start: usize) -> Option<Bytes> {
        let index = self.0.iter().position(|block| block.0 == response && block.1 == start)?;
        self.0.remove(index).map(|block| block.2)
    }

    /// Adds a block, after dropping the oldest until the others fit into `bytes_max`.
    pub(super) fn put(&mut self, response: u64, start: usize, block: Bytes, bytes_max: usize) {
        while self.0.len() >= OPEN_BLOCKS_MAX
            || self.0.iter().map(|block| block.2.len()).sum::<usize>() > bytes_max
        {
            self.0.pop_front();
        }
        self.0.push_back((response, start, block));
    }

    pub(super) fn forget(&mut self, response: u64) {
        self.0.retain(|block| block.0 != response);
    }
}
