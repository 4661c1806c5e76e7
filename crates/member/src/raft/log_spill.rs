//! A leader's spill file for the entries that a follower needs after a long snapshot transfer.
//!
//! ```text
//! push ──> queue ──thread──> chunks in the file ──thread──> cache ──> read
//! ```
//! The raft thread touches only the queue and the cache. The file is anonymous, so a crash leaves nothing behind. After
//! any failure the file is dropped, and the follower gets another snapshot.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use etched_consensus::{Entry, EntryKind, Spill};
use etched_system::PinnedPaths;
use etched_wal::disk::{Disk as _, RealDisk};
use parking_lot::{Condvar, Mutex, MutexGuard};

/// Target size of a chunk in memory. The entry that reaches this size is the last one in its chunk.
const CHUNK_BYTES: usize = 512 << 10;
/// Number of chunks that a read requests at once.
const READ_AHEAD_CHUNKS: usize = 4;
/// Maximum number of cached chunks, enough for three followers. When the cache is full, the oldest chunk is evicted.
const CACHED_CHUNKS_MAX: usize = 3 * READ_AHEAD_CHUNKS;
/// The file is dropped if the volume has less free space than this, or than the file's size.
const FREE_BYTES_MIN: u64 = 1 << 30;
/// The step size in bytes and the pause between steps when the file is truncated. Truncation is gradual, because each
/// truncation can delay an fsync of the WAL.
const FREE_STEP: (u64, Duration) = (4 << 20, Duration::from_millis(10));

/// Spills raft log entries to a file. The file and its thread exist from the first entry until the spill is cleared.
#[derive(Debug)]
pub(super) struct LogSpill {
    pins: PinnedPaths,
    directory: PathBuf,
    /// The spill fails if more than this many bytes are queued for the disk.
    queued_bytes_max: usize,
    open: Option<Arc<Shared>>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    has_work: Condvar,
}

#[derive(Debug, Default)]
struct State {
    chunks: Vec<Chunk>,
    /// The entries after the last chunk.
    queue: VecDeque<Entry>,
    /// The total memory size of `queue`.
    queued_bytes: usize,
    /// Indexes into `chunks` of the chunks to load into the cache, in order.
    wanted: VecDeque<usize>,
    cache: VecDeque<(usize, Vec<Entry>)>,
    is_closed: bool,
}

#[derive(Debug, Clone, Copy)]
struct Chunk {
    first_index: u64,
    offset: u64,
    length: usize,
    checksum: u32,
}

impl LogSpill {
    pub(super) const fn new(
        pins: PinnedPaths,
        directory: PathBuf,
        queued_bytes_max: usize,
    ) -> Self {
        Self { pins, directory, queued_bytes_max, open: None }
    }
}

impl Spill for LogSpill {
    fn push(&mut self, entry: Entry) -> bool {
        let shared = self
            .open
            .get_or_insert_with(|| start(self.pins.clone(), self.directory.clone(), entry.index));
        let mut state = shared.state.lock();
        if state.queued_bytes > self.queued_bytes_max {
            state.fail(&io::Error::other("the disk is slower than the writes"));
        }
        state.queued_bytes += memory_bytes(&entry);
        state.queue.push_back(entry);
        if state.queued_bytes >= CHUNK_BYTES {
            shared.has_work.notify_one();
        }
        !state.is_closed
    }

    fn read(&self, index: u64) -> Poll<Option<Vec<Entry>>> {
        let Some(shared) = &self.open else { return Poll::Ready(None) };
        let mut state = shared.state.lock();
        if state.is_closed {
            return Poll::Ready(None);
        }
        if let Some(skipped) = state.queue.front().and_then(|first| index.checked_sub(first.index))
        {
            return Poll::Ready(Some(state.queued_chunk(skipped as usize)));
        }
        let position = state.chunks.partition_point(|chunk| chunk.first_index <= index) - 1;
        for next in (position..state.chunks.len()).take(READ_AHEAD_CHUNKS) {
            if state.cached(next).is_none() && !state.wanted.contains(&next) {
                state.wanted.push_back(next);
                shared.has_work.notify_one();
            }
        }
        let skipped = (index - state.chunks[position].first_index) as usize;
        state
            .cached(position)
            .map_or(Poll::Pending, |entries| Poll::Ready(Some(entries[skipped..].into())))
    }

    fn clear(&mut self) {
        if let Some(shared) = self.open.take() {
            shared.state.lock().close();
            shared.has_work.notify_one();
        }
    }
}

impl Drop for LogSpill {
    fn drop(&mut self) {
        self.clear();
    }
}

impl State {
    fn cached(&self, position: usize) -> Option<&[Entry]> {
        self.cache.iter().find(|(at, _)| *at == position).map(|(_, entries)| entries.as_slice())
    }

    fn queued_chunk(&self, skipped: usize) -> Vec<Entry> {
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let has_room = bytes < CHUNK_BYTES;
            bytes += memory_bytes(entry);
            has_room
        };
        self.queue.range(skipped..).take_while(fits).cloned().collect()
    }

    /// Frees the memory immediately, because the spill thread may be blocked.
    fn close(&mut self) {
        *self = Self { is_closed: true, ..Self::default() };
    }

    fn fail(&mut self, error: &io::Error) {
        if !self.is_closed {
            tracing::warn!(%error, "cannot buffer the entries after a snapshot; the receiving member will need another snapshot");
        }
        self.close();
    }
}

fn start(pins: PinnedPaths, directory: PathBuf, index: u64) -> Arc<Shared> {
    tracing::info!(
        index,
        "the entries after a snapshot exceed their memory budget; buffering them in a file"
    );
    let shared = Arc::<Shared>::default();
    let thread_shared = Arc::clone(&shared);
    let run = move || {
        let fail = |error: io::Error| thread_shared.state.lock().fail(&error);
        if let Ok(file) =
            pins.create_unnamed(&directory.join(format!("entries-{index:x}"))).map_err(fail)
        {
            let free_bytes = || RealDisk.free_bytes(&directory).unwrap_or_default();
            thread_shared.serve(&file, &free_bytes).unwrap_or_else(fail);
            free_in_steps(&file);
        }
    };
    if let Err(error) = std::thread::Builder::new().name("log-spill".to_owned()).spawn(run) {
        shared.state.lock().fail(&error);
    }
    shared
}

impl Shared {
    /// Alternates between writing and reading chunks until the spill is closed.
    fn serve(&self, file: &File, free_bytes: &dyn Fn() -> u64) -> io::Result<()> {
        let mut state = self.state.lock();
        while !state.is_closed {
            if state.queued_bytes >= CHUNK_BYTES {
                write_next(&mut state, file, free_bytes)?;
            } else if state.wanted.is_empty() {
                self.has_work.wait(&mut state);
            }
            // Read several chunks per written chunk, because the follower must catch up faster than new entries arrive.
            for _ in 0..READ_AHEAD_CHUNKS {
                let Some(&position) = state.wanted.front() else { break };
                let chunk = state.chunks[position];
                let entries = MutexGuard::unlocked(&mut state, || chunk.read(file))?;
                state.wanted.pop_front();
                state.cache.push_front((position, entries));
                state.cache.truncate(CACHED_CHUNKS_MAX);
            }
        }
        Ok(())
    }
}

/// Moves a chunk from the queue to the file.
fn write_next(
    state: &mut MutexGuard<'_, State>,
    file: &File,
    free_bytes: &dyn Fn() -> u64,
) -> io::Result<()> {
    let entries = state.queued_chunk(0);
    let bytes: usize = entries.iter().map(memory_bytes).sum();
    let offset = state.chunks.last().map_or(0, |last| last.offset + last.length as u64);
    let is_last = state.queued_bytes - bytes < CHUNK_BYTES;
    let chunk = MutexGuard::unlocked(state, || {
        if free_bytes() < FREE_BYTES_MIN.max(offset) {
            return Err(io::Error::other("the volume has too little free space"));
        }
        let chunk = Chunk::write(file, offset, &entries)?;
        if is_last {
            // Sync now. Otherwise the kernel would later write back many chunks at once, which would delay the WAL.
            file.sync_data()?;
        }
        Ok(chunk)
    })?;
    if !state.is_closed {
        state.chunks.push(chunk);
        state.queue.drain(..entries.len());
        state.queued_bytes -= bytes;
        debug_assert!(
            !state.queue.is_empty() || state.queued_bytes == 0,
            "an empty queue has no bytes"
        );
    }
    Ok(())
}

impl Chunk {
    fn write(file: &File, offset: u64, entries: &[Entry]) -> io::Result<Self> {
        let mut bytes = Vec::with_capacity(entries.iter().map(memory_bytes).sum());
        for entry in entries {
            bytes.put_u64(entry.term);
            bytes.put_u8(entry.kind as u8);
            bytes.put_u64(entry.data.len() as u64);
            bytes.put_slice(&entry.data);
        }
        file.write_all_at(&bytes, offset)?;
        let checksum = crc32c::crc32c(&bytes);
        Ok(Self { first_index: entries[0].index, offset, length: bytes.len(), checksum })
    }

    fn read(self, file: &File) -> io::Result<Vec<Entry>> {
        const KINDS: [EntryKind; 3] =
            [EntryKind::Normal, EntryKind::ConfChange, EntryKind::ConfChangeV2];
        let mut bytes = vec![0; self.length];
        file.read_exact_at(&mut bytes, self.offset)?;
        if crc32c::crc32c(&bytes) != self.checksum {
            return Err(io::Error::other("the file is damaged"));
        }
        let mut bytes = Bytes::from(bytes);
        let mut entries = Vec::new();
        while !bytes.is_empty() {
            let term = bytes.get_u64();
            let kind = KINDS[usize::from(bytes.get_u8())];
            let index = self.first_index + entries.len() as u64;
            let length = bytes.get_u64();
            entries.push(Entry { term, index, kind, data: bytes.split_to(length as usize) });
        }
        Ok(entries)
    }
}

fn memory_bytes(entry: &Entry) -> usize {
    size_of::<Entry>() + entry.data.len()
}

/// Truncates the file gradually. If a truncation fails, closing the file frees the rest.
fn free_in_steps(file: &File) {
    let (step, pause) = FREE_STEP;
    let mut length = file.metadata().map_or(0, |metadata| metadata.len());
    while length > step && file.set_len(length - step).is_ok() {
        length -= step;
        std::thread::sleep(pause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64) -> Entry {
        let kinds = [EntryKind::ConfChange, EntryKind::Normal, EntryKind::ConfChangeV2];
        let data = vec![index as u8; index as usize % 7 * 100_000].into();
        Entry { term: index / 4, index, kind: kinds[index as usize % 3], data }
    }

    /// A spill with the entries 10 to 70, and without a thread.
    fn queued() -> (LogSpill, Arc<Shared>, File) {
        let mut spill = LogSpill::new(PinnedPaths::default(), PathBuf::new(), usize::MAX);
        let shared = Arc::clone(spill.open.get_or_insert_default());
        assert!((10..=70).all(|index| spill.push(entry(index))));
        (spill, shared, tempfile::tempfile().unwrap())
    }

    fn write_all(shared: &Shared, file: &File) {
        let mut state = shared.state.lock();
        while state.queued_bytes >= CHUNK_BYTES {
            write_next(&mut state, file, &|| u64::MAX).unwrap();
        }
    }

    #[test]
    fn spilled_entries_are_read_back_from_the_file_or_the_queue() {
        let (spill, shared, file) = queued();
        write_all(&shared, &file);
        assert!(spill.read(10).is_pending() && spill.read(70).is_ready());
        let thread = std::thread::spawn(move || shared.serve(&file, &|| u64::MAX));
        for index in (10..=70).chain(10..12) {
            let entries = loop {
                match spill.read(index) {
                    Poll::Ready(entries) => break entries.unwrap(),
                    Poll::Pending => assert!(!thread.is_finished()),
                }
                std::thread::yield_now();
            };
            assert!((index..).take(entries.len().max(1)).map(entry).eq(entries), "{index}");
        }
        drop(spill);
        thread.join().unwrap().unwrap();
    }

    #[test]
    fn corrupt_chunk_is_not_returned() {
        let (spill, shared, file) = queued();
        write_all(&shared, &file);
        file.write_all_at(b"x", 100).unwrap();
        assert!(spill.read(10).is_pending());
        let error = shared.serve(&file, &|| u64::MAX).unwrap_err();
        shared.state.lock().fail(&error);
        assert_eq!(spill.read(10), Poll::Ready(None));
    }

    #[test]
    fn entries_are_not_spilled_to_a_nearly_full_volume() {
        let (_spill, shared, file) = queued();
        assert!(shared.serve(&file, &|| FREE_BYTES_MIN - 1).is_err());
        assert_eq!(file.metadata().unwrap().len(), 0);
    }

    #[test]
    fn spill_queue_is_bounded_while_the_disk_hangs() {
        let (mut spill, shared, _) = queued();
        spill.queued_bytes_max = 1 << 20;
        assert!(!spill.push(entry(71)));
        assert!(shared.state.lock().queued_bytes < 1 << 20);
    }
}
