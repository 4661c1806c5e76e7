//! Range responses that are too large to hold in memory. The length is computed up front, and the records are read one
//! window at a time.
//!
//! ```text
//! index ──measure──> bytes, count, more                       (no record is read)
//! index ──plan──> slots of a window ──by revision──> memory table, storage ──copy──> blocks in key order
//! ```
//! Storage is ordered by revision, but a response is ordered by key. If keys were written roughly in key order, the
//! records of a small window are adjacent. Otherwise each window rereads most pages, so a few large windows are
//! cheaper. Reading a window reports which case applies, and the caller chooses the size.
//!
//! With `keys_only`, the length depends on the lease ids, so they are read once before the first window.
//!
//! All windows read the same revision, so reading a window twice returns the same bytes.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use etched_proto::etcdserverpb::RangeRequest;
use etched_proto::raw::RawRangeResponse;

use crate::error::Error;
use crate::index::{Entry, Tree};
use crate::keys_only::{self, LEASE_FIELD_MAX};
use crate::kv::{Kv, field_len};
use crate::limit;
use crate::pins::RevisionPin;
use crate::range::{self, RangeSize};
use crate::record::{RecordsError, Revision};
use crate::shared::{Core, resolve};

/// Size of a block in bytes.
const BLOCK_BYTES: usize = limit(256 << 10, 7);
/// Maximum size of a `keys_only` window that contains leased keys, because looking up the leases also needs memory.
const LEASED_WINDOW_MAX: usize = limit(1 << 20, 40);
/// Number of records that are looked up together.
const BATCH: usize = limit(32 << 10, 3);
/// A window is scattered if its reader would skip more than this many records for each record that it needs.
const WASTE_MAX: i64 = 4;
/// Tag of `RangeResponse.kvs`.
const KVS_TAG: u8 = 2 << 3 | 2;

/// The kind of response for a range, see [`Reader::range_bounded`](crate::Reader::range_bounded).
#[derive(Debug)]
pub enum RangeResult {
    /// The whole response.
    Complete(RawRangeResponse),
    /// A response that has to be read window by window.
    Large(LargeRange),
    /// A large response that is not in key order. The caller must use [`Reader::range`](crate::Reader::range), which
    /// needs twice the response's size in memory.
    LargeUnordered,
}

/// A response in key order that is read window by window.
#[derive(Debug)]
pub struct LargeRange {
    core: Arc<Core>,
    /// The request, with `key` advanced to the start of the next window.
    request: RangeRequest,
    revision: i64,
    /// Keys that are not read yet.
    remaining_keys: usize,
    measure: RangeSize,
    pin: Option<RevisionPin>,
    /// The live store. Set only while `core` is a frozen copy.
    live: Option<Arc<Core>>,
    /// Set while `pin` is.
    keeps_index: Option<Arc<()>>,
}

/// Part of a [`LargeRange`].
#[derive(Debug, PartialEq)]
pub struct Window {
    /// Encoded fields `kvs` of `RangeResponse`, one after the other. A block may end inside a record.
    pub blocks: Vec<Bytes>,
    keys: usize,
    /// The start key of the next window.
    next: Bytes,
}

/// A record's position in the response.
#[derive(Clone, Copy)]
#[repr(Rust, packed(4))]
pub(crate) struct RecordSlot {
    main: i64,
    sub: u32,
    at: u32,
    len: u32,
}

impl LargeRange {
    pub(crate) fn new(
        core: Arc<Core>,
        request: RangeRequest,
        revision: i64,
        measure: RangeSize,
        pin: RevisionPin,
    ) -> Result<Self, Error> {
        let mut range = Self {
            keeps_index: Some(Arc::clone(&core.partial_reads)),
            core,
            request,
            revision,
            remaining_keys: measure.keys,
            measure,
            pin: Some(pin),
            live: None,
        };
        if range.request.keys_only && measure.has_leases {
            range.measure_leases()?;
        }
        Ok(range)
    }

    /// Iterates over all windows to compute their exact length, then rewinds to the first.
    fn measure_leases(&mut self) -> Result<(), Error> {
        let first = self.request.key.clone();
        self.measure.bytes = 0;
        while !self.is_done() {
            let window = self.keys_only_window(&self.pinned_tree()?.0, LEASED_WINDOW_MAX)?;
            self.measure.bytes += window.blocks.iter().map(Bytes::len).sum::<usize>();
            self.advance(&window);
        }
        self.request.key = first;
        self.remaining_keys = self.measure.keys;
        Ok(())
    }

    /// The response without its keys. The server sets `header`.
    pub fn head(&self) -> RawRangeResponse {
        let RangeSize { more, count, .. } = self.measure;
        RawRangeResponse { more, count: count as i64, ..RawRangeResponse::default() }
    }

    /// Returns the total size of all windows in bytes.
    pub fn bytes(&self) -> usize {
        self.measure.bytes
    }

    /// Whether all windows have been consumed.
    pub fn is_done(&self) -> bool {
        self.remaining_keys == 0
    }

    /// Stops blocking compaction. After this call, a compaction above the response's revision makes further reads fail
    /// with [`Error::Compacted`], and a release of the index makes them fail with [`Error::Released`].
    pub fn unpin(&mut self) {
        self.pin = None;
        self.keeps_index.take();
        if let Some(live) = self.live.take() {
            self.core = live;
        }
    }

    pub(crate) fn move_to(&mut self, core: Arc<Core>) {
        self.unpin();
        self.core = core;
    }

    /// If this response is blocking a compaction, switches to a frozen copy of the store, so that both the response and
    /// the compaction can finish. Storage cannot reuse the pages of that copy until [`LargeRange::unpin`] is called.
    pub fn release_compaction(&mut self) {
        let is_pinned = self.pin.is_some() && self.live.is_none();
        let is_compacted = self.revision < self.core.shared.read().compact_revision;
        if is_pinned
            && is_compacted
            && let Some(frozen) = self.core.freeze(self.revision)
        {
            self.pin = Some(frozen.pins.pin(self.revision));
            self.live = Some(std::mem::replace(&mut self.core, frozen));
        }
    }

    /// Reads the next window: about `bytes_max` bytes, and at least one record. Returns None if its records are
    /// scattered in storage and `scattered` is false.
    ///
    /// # Errors
    /// [`Error::Compacted`] and [`Error::Released`] after [`LargeRange::unpin`]; [`Error::Records`].
    pub fn window(&self, bytes_max: usize, scattered: bool) -> Result<Option<Window>, Error> {
        let (tree, _pin) = self.pinned_tree()?;
        if self.request.keys_only {
            return self.keys_only_window(&tree, bytes_max).map(Some);
        }
        let mut slots = Vec::new();
        let mut end = 0;
        let (keys, next) = self.visit(&tree, bytes_max, |_, entry, len| {
            slots.push(RecordSlot::new(entry.revision(), end, len));
            end += field_len(len);
        })?;
        drop(tree);
        RecordSlot::sort(&mut slots);
        if !scattered && is_scattered(&slots, self.core.records.scan_gap_max()) {
            return Ok(None);
        }
        let mut blocks = empty_blocks(end);
        copy_records(&self.core, &slots, &mut |at, bytes| put_at(&mut blocks, at, bytes))?;
        let blocks = blocks.into_iter().map(BytesMut::freeze).collect();
        Ok(Some(Window { blocks, keys, next }))
    }

    /// Moves on to the next window.
    pub fn advance(&mut self, window: &Window) {
        self.remaining_keys -= window.keys;
        self.request.key = window.next.clone();
    }

    fn pinned_tree(&self) -> Result<(Tree, RevisionPin), Error> {
        let shared = self.core.indexed()?;
        let compact_revision = if self.pin.is_some() { -1 } else { shared.compact_revision };
        resolve(self.revision, shared.current, compact_revision)?;
        Ok((shared.tree.clone(), self.core.pins.pin(self.revision)))
    }

    /// Calls `take` with each key of the window and the length of its record. With `keys_only`, the length is an upper
    /// bound. Returns the number of keys, and the start key of the next window.
    fn visit<'a>(
        &self,
        tree: &'a Tree,
        bytes_max: usize,
        mut take: impl FnMut(&'a [u8], Entry, usize),
    ) -> Result<(usize, Bytes), Error> {
        let mut keys = 0;
        let mut bytes = 0;
        let mut last: &[u8] = &[];
        tree.visit(range::keys(&self.request), self.revision, |key, entry| {
            if !range::matches_filters(&self.request, entry) {
                return ControlFlow::Continue(());
            }
            let lease =
                if self.request.keys_only && entry.has_lease() { LEASE_FIELD_MAX } else { 0 };
            let len = range::kv_len(&self.request, key, entry) + lease;
            if keys == self.remaining_keys || (keys > 0 && bytes + field_len(len) > bytes_max) {
                return ControlFlow::Break(());
            }
            keys += 1;
            bytes += field_len(len);
            last = key;
            take(key, entry, len);
            ControlFlow::Continue(())
        });
        if keys == 0 {
            // The range has moved to a store with another history, such as that of a restored cluster.
            assert!(
                self.pin.is_none(),
                "the index has as many keys at a revision as were measured there"
            );
            return Err(Error::Released);
        }
        Ok((keys, [last, &[0]].concat().into()))
    }

    fn keys_only_window(&self, tree: &Tree, bytes_max: usize) -> Result<Window, Error> {
        let mut leased = Vec::new();
        let mut bytes_max = bytes_max;
        if self.measure.has_leases {
            bytes_max = bytes_max.min(LEASED_WINDOW_MAX);
            self.visit(tree, bytes_max, |_, entry, _| {
                leased.extend(entry.has_lease().then_some(entry))
            })?;
        }
        let mut leases = keys_only::leases(&self.core, leased.into_iter())?.into_iter();
        let mut blocks = Vec::new();
        let mut block = BytesMut::new();
        let (keys, next) = self.visit(tree, bytes_max, |key, entry, _| {
            let lease = if entry.has_lease() { leases.next() } else { Some(0) };
            let lease = lease.expect("a lease was read for every leased key");
            let kv = Kv { lease, ..range::key_only(key, entry) };
            let len = kv.encoded_len();
            if block.len() + field_len(len) > block.capacity() {
                let full = std::mem::replace(
                    &mut block,
                    BytesMut::with_capacity(BLOCK_BYTES.max(64 + len)),
                );
                blocks.extend(Some(full.freeze()).filter(|full| !full.is_empty()));
            }
            block.put_slice(&field_header(len).0[..field_header(len).1]);
            kv.encode_into(&mut block);
        })?;
        blocks.push(block.freeze());
        Ok(Window { blocks, keys, next })
    }
}

/// Writes bytes at an offset in the response.
type WriteAt<'a> = dyn FnMut(usize, &[u8]) + 'a;

/// Copies each record to its offset in the response, as a `kvs` field. The records are read in revision order.
pub(crate) fn copy_records(
    core: &Core,
    slots: &[RecordSlot],
    put: &mut WriteAt,
) -> Result<(), Error> {
    slots.chunks(BATCH).try_for_each(|batch| {
        let revisions: Vec<Revision> = batch.iter().map(RecordSlot::revision).collect();
        core.visit(&revisions, &mut |nth, bytes| batch[nth].put(bytes, put))
    })
}

impl RecordSlot {
    /// Creates the slot for a record of `len` bytes whose field starts at offset `at`.
    pub(crate) fn new(Revision { main, sub }: Revision, at: usize, len: usize) -> Self {
        let at = u32::try_from(at).expect("a window is smaller than 4 GiB");
        Self { main, sub: sub as u32, at, len: len as u32 }
    }

    /// Sorts slots by revision.
    pub(crate) fn sort(slots: &mut [Self]) {
        slots.sort_unstable_by_key(|slot| ({ slot.main }, { slot.sub }));
    }

    fn revision(&self) -> Revision {
        Revision { main: self.main, sub: i64::from(self.sub) }
    }

    fn put(&self, record: &[u8], put: &mut WriteAt) -> Result<(), RecordsError> {
        if record.len() != self.len as usize {
            let Revision { main, sub } = self.revision();
            return Err(RecordsError(format!(
                "record {main}/{sub} has {} bytes, the key index says {}",
                record.len(),
                { self.len }
            )));
        }
        let (head, head_len) = field_header(record.len());
        let at = self.at as usize;
        put(at, &head[..head_len]);
        put(at + head_len, record);
        Ok(())
    }
}

fn put_at(blocks: &mut [BytesMut], at: usize, mut bytes: &[u8]) {
    let mut block = at / BLOCK_BYTES;
    let mut offset = at % BLOCK_BYTES;
    while !bytes.is_empty() {
        let space = &mut blocks[block][offset..];
        let (now, rest) = bytes.split_at(bytes.len().min(space.len()));
        space[..now.len()].copy_from_slice(now);
        bytes = rest;
        block += 1;
        offset = 0;
    }
}

fn empty_blocks(bytes: usize) -> Vec<BytesMut> {
    let starts = (0..bytes).step_by(BLOCK_BYTES);
    starts.map(|start| BytesMut::zeroed(BLOCK_BYTES.min(bytes - start))).collect()
}

/// Whether a reader would scan many unneeded records for each one that it needs.
fn is_scattered(slots: &[RecordSlot], gap_max: i64) -> bool {
    let gap = |pair: &[RecordSlot]| (pair[1].main - pair[0].main).min(gap_max);
    slots.windows(2).map(gap).sum::<i64>() > WASTE_MAX * slots.len() as i64
}

/// Encodes the tag and length prefix of a `kvs` field. Returns the buffer and the number of bytes used.
pub(crate) fn field_header(len: usize) -> ([u8; 11], usize) {
    let mut head = [0; 11];
    let mut at = 1;
    let mut rest = len;
    head[0] = KVS_TAG;
    while rest >= 0x80 {
        head[at] = rest as u8 | 0x80;
        at += 1;
        rest >>= 7;
    }
    head[at] = rest as u8;
    (head, at + 1)
}
