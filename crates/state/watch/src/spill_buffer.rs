//! Limits the total memory used by large undelivered responses across all streams.
//!
//! ```text
//! outbox ──large response──> memory ──over the budget, oldest first──> a file ──full──> the store's history
//!                              └───────────────── chunk by chunk ──> client <──┴──────────────┘
//! ```
//! An outbox must accept a whole revision of any size. It therefore holds only a handle to a large response, so that
//! the events can be moved to disk even while the message is being sent. Watchers that receive the same events share
//! one entry. A response that is too large to build is read from the history from the start. Only that place is lost in
//! a compaction, so it is the last resort.
//!
//! The catch-up thread spills responses before each round, so it reads events no faster than memory is freed. No thread
//! waits for a client. Lock order: hub, outbox, spill buffer.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::{Hash as _, Hasher as _};
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHasher};

use crate::event::{Events, field_len, put_field_header};
use crate::history::{EventStore, KeyIndex};
use crate::reread::{Layout, OpenBlocks};

/// Responses up to this size always stay in their outbox, regardless of the number of streams.
const SMALL_BYTES: usize = 16 << 10;
/// The events of a revision are never built in memory if they exceed this size.
const BUILT_BYTES_MAX: usize = 64 << 20;

/// Storage for responses that do not fit in memory. Its methods may block.
pub trait SpillStore: Debug + Send + Sync {
    /// Stores `bytes` bytes, which `part` supplies range by range.
    ///
    /// # Errors
    /// There is no space, or the disk fails.
    fn write(
        &self,
        bytes: usize,
        part: &dyn Fn(Range<usize>) -> Bytes,
    ) -> io::Result<Box<dyn SpilledBytes>>;
}

/// Bytes held in the [`SpillStore`]. They are released on drop.
pub trait SpilledBytes: Debug + Send + Sync {
    /// Reads at least one byte and up to `max_len` bytes from position `at`.
    ///
    /// # Errors
    /// The disk fails.
    fn read(&self, at: usize, max_len: usize) -> io::Result<Bytes>;
}

/// Memory limits for large responses across all streams, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct SpillLimits {
    /// A response counts as large if it exceeds this value divided by the number of streams.
    pub outboxes: usize,
    /// When large responses use more memory than this, the oldest are moved to the [`SpillStore`]. If that store is
    /// full, they are read from the history again.
    pub budget: usize,
}

/// The buffer of large responses. The hub and each outbox hold one reference.
#[derive(Debug)]
pub(super) struct SpillBuffer {
    limits: SpillLimits,
    store: Box<dyn SpillStore>,
    entries: Arc<Mutex<Entries>>,
    /// Whether the buffer has exceeded its budget since the last [`Self::spill_excess`].
    needs_spill: AtomicBool,
}

/// The responses that are in memory.
#[derive(Debug, Default)]
struct Entries {
    /// Keyed by sequence number, so the oldest comes first.
    by_number: BTreeMap<u64, Arc<Entry>>,
    by_addresses: FxHashMap<u64, u64>,
    last_number: u64,
    /// The total memory size of `by_number`.
    bytes: usize,
    open_blocks: OpenBlocks,
}

#[derive(Debug)]
struct Entry {
    events: Vec<Bytes>,
    /// Where each event begins in the encoded response.
    starts: Vec<usize>,
    length: usize,
    /// A hash of the addresses of the events.
    addresses: u64,
    handle: Weak<Handle>,
}

/// A handle to a response in the spill buffer. Dropping the handle removes the response.
#[derive(Debug)]
pub(super) struct Handle {
    entries: Arc<Mutex<Entries>>,
    number: u64,
    /// The response's bytes in the spill store. Set before the in-memory entry is removed, if that store has space.
    spilled: OnceLock<Box<dyn SpilledBytes>>,
    layout: Layout,
    /// The memory limit for [`Entries::open_blocks`].
    open_bytes_max: usize,
}

/// The part of the encoded `WatchResponse.events` field that has not been sent yet.
#[derive(Debug, Clone)]
pub struct SpillableEvents {
    pub(super) handle: Arc<Handle>,
    pub(super) range: Range<usize>,
    /// The number of events in the whole message.
    pub count: usize,
}

impl SpillBuffer {
    pub(super) fn new(limits: SpillLimits, store: Box<dyn SpillStore>) -> Self {
        Self { limits, store, entries: Arc::default(), needs_spill: AtomicBool::new(false) }
    }

    /// Whether a response of this size is large enough for the spill buffer.
    pub(super) fn accepts(self: &Arc<Self>, bytes: usize) -> bool {
        bytes > SMALL_BYTES && bytes > self.limits.outboxes / Arc::strong_count(self)
    }

    /// The size up to which the events of one revision may be built in memory. It is small while the buffer is over its
    /// budget, so that apply cannot outrun the spilling.
    pub(super) fn built_bytes_max(&self) -> usize {
        if self.needs_spill() { SMALL_BYTES } else { self.limits.budget.min(BUILT_BYTES_MAX) }
    }

    pub(super) fn insert(&self, response: &Events, prev_kv: bool) -> Arc<Handle> {
        let events = response.built();
        let address = |event: &Bytes| event.as_ptr_range();
        let mut hasher = FxHasher::default();
        events.iter().for_each(|event| address(event).hash(&mut hasher));
        let addresses = hasher.finish();
        let mut entries = self.entries.lock();
        if let Some(existing) =
            entries.by_addresses.get(&addresses).and_then(|at| entries.by_number.get(at))
            && existing.events.iter().map(address).eq(events.iter().map(address))
            && let Some(handle) = existing.handle.upgrade()
        {
            return handle;
        }
        entries.last_number += 1;
        let number = entries.last_number;
        let handle = Arc::new(Handle {
            entries: Arc::clone(&self.entries),
            number,
            spilled: OnceLock::new(),
            layout: Layout::new(response.sizes(), prev_kv),
            open_bytes_max: self.limits.outboxes.min(BUILT_BYTES_MAX),
        });
        if events.is_empty() {
            return handle;
        }
        let entry = Entry::new(events, addresses, Arc::downgrade(&handle));
        entries.bytes += entry.memory();
        entries.by_addresses.insert(addresses, number);
        entries.by_number.insert(number, Arc::new(entry));
        self.needs_spill.fetch_or(entries.bytes > self.limits.budget, Ordering::Relaxed);
        handle
    }

    pub(super) fn needs_spill(&self) -> bool {
        self.needs_spill.load(Ordering::Relaxed)
    }

    /// Spills responses until the rest fit the budget. The newest one stays in memory, even if it exceeds the budget.
    pub(super) fn spill_excess(&self) {
        if !self.needs_spill.swap(false, Ordering::Relaxed) {
            return;
        }
        let newest = self.entries.lock().last_number;
        while let Some((number, entry)) = self.oldest_in_excess(newest) {
            if let Some(handle) = entry.handle.upgrade()
                && let Ok(written) = self.store.write(entry.length, &|range| entry.copy(range))
            {
                handle.spilled.get_or_init(|| written);
            }
            self.entries.lock().remove(number);
        }
    }

    fn oldest_in_excess(&self, before: u64) -> Option<(u64, Arc<Entry>)> {
        let entries = self.entries.lock();
        let (number, entry) = entries.by_number.range(..before).next()?;
        (entries.bytes > self.limits.budget).then(|| (*number, Arc::clone(entry)))
    }
}

impl Entries {
    fn remove(&mut self, number: u64) {
        let Some(entry) = self.by_number.remove(&number) else { return };
        self.bytes -= entry.memory();
        debug_assert!(
            !self.by_number.is_empty() || self.bytes == 0,
            "an empty buffer has no bytes"
        );
        self.by_addresses.remove(&entry.addresses);
    }
}

impl Entry {
    fn new(events: &[Bytes], addresses: u64, handle: Weak<Handle>) -> Self {
        let mut starts = Vec::with_capacity(events.len());
        let mut length = 0;
        for event in events {
            starts.push(length);
            length += field_len(event);
        }
        Self { events: events.to_vec(), starts, length, addresses, handle }
    }

    const fn memory(&self) -> usize {
        self.length + self.events.len() * size_of::<(Bytes, usize)>()
    }

    /// Copies part of the encoded response. Returning a slice instead would keep the whole event in memory for as long
    /// as a connection held that slice.
    fn copy(&self, range: Range<usize>) -> Bytes {
        let first = self.starts.partition_point(|start| *start <= range.start) - 1;
        let mut skip = range.start - self.starts[first];
        let mut out = Vec::with_capacity(range.len());
        let mut head = Vec::new();
        for event in &self.events[first..] {
            head.clear();
            put_field_header(event, &mut head);
            for part in [&head[..], event] {
                let rest = part.get(skip..).unwrap_or_default();
                out.extend_from_slice(&rest[..rest.len().min(range.len() - out.len())]);
                skip = skip.saturating_sub(part.len());
            }
            if out.len() == range.len() {
                break;
            }
        }
        out.into()
    }
}

impl Handle {
    /// Encodes part of the response from the history.
    fn reread(
        &self,
        range: Range<usize>,
        history: &(impl EventStore + KeyIndex),
    ) -> io::Result<Bytes> {
        let mut out = Vec::with_capacity(range.len());
        while out.len() < range.len() {
            let at = range.start + out.len();
            let Range { start, end } = self.layout.block_at(at);
            let open = self.entries.lock().open_blocks.take(self.number, start);
            let block = open.map_or_else(|| self.layout.read_block(at, history), Ok)?;
            out.extend_from_slice(&block[at - start..end.min(range.end) - start]);
            if range.end < end {
                self.entries.lock().open_blocks.put(self.number, start, block, self.open_bytes_max);
            }
        }
        Ok(out.into())
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let mut entries = self.entries.lock();
        entries.remove(self.number);
        entries.open_blocks.forget(self.number);
    }
}

impl SpillableEvents {
    /// The number of bytes that are left.
    pub fn remaining(&self) -> usize {
        self.range.len()
    }

    /// Drops the first `bytes`.
    pub const fn advance(&mut self, bytes: usize) {
        self.range.start += bytes;
    }

    /// Copies up to `max_len` leading bytes. Returns `None` if they are not in memory.
    pub fn copy(&self, max_len: usize) -> Option<Bytes> {
        let entry = Arc::clone(self.handle.entries.lock().by_number.get(&self.handle.number)?);
        Some(entry.copy(self.range.start..self.range.start + max_len.min(self.remaining())))
    }

    /// Like [`Self::copy`], but this may wait for the disk. `history` must have reached the events' revisions.
    ///
    /// # Errors
    /// The disk fails, or a compaction has removed the events. The stream has to fail, because it must not skip them.
    pub fn read(
        &self,
        max_len: usize,
        history: &(impl EventStore + KeyIndex),
    ) -> io::Result<Bytes> {
        if let Some(piece) = self.copy(max_len) {
            return Ok(piece);
        }
        let start = self.range.start;
        let length = max_len.min(self.remaining());
        match self.handle.spilled.get() {
            Some(spilled) => spilled.read(start, length),
            None => self.handle.reread(start..start + length, history),
        }
    }
}
