//! Writes a new file in large batches on a background thread.
//!
//! ```text
//! write ──> collected blocks ──a batch──> thread: writes long runs in file order, while the previous batch is synced
//! read <─── collected blocks, else the batch in flight, else the file
//! ```
//! redb writes one page at a time, and not quite in order. That is several times as expensive as long runs, both to
//! write and to read back. Buffered blocks are lost when the file is closed, but redb syncs before closing.

use std::{
    collections::BTreeMap,
    io,
    panic::resume_unwind,
    sync::{Arc, PoisonError, RwLock},
    thread::{self, JoinHandle},
};

use super::BLOCK;
use crate::backend::StorageBackend;
use crate::locks::locks_of;

/// Maximum size of a single write.
const RUN_BYTES: usize = 1 << 20;

/// Blocks that wait to be written.
#[derive(Debug, Default)]
struct Batch {
    bytes: Vec<u8>,
    /// Maps each file block number to its offset in `bytes`.
    offsets: BTreeMap<u64, usize>,
}

impl Batch {
    fn clear(&mut self) {
        self.bytes.clear();
        self.offsets.clear();
    }

    fn put(&mut self, block: u64, bytes: &[u8]) {
        let position = *self.offsets.entry(block).or_insert(self.bytes.len());
        if position == self.bytes.len() {
            self.bytes.extend_from_slice(bytes);
        } else {
            self.bytes[position..][..BLOCK].copy_from_slice(bytes);
        }
    }

    fn write_to(&self, file: &dyn StorageBackend) -> io::Result<()> {
        let mut run = Vec::with_capacity(RUN_BYTES.min(self.bytes.len()));
        let mut blocks = self.offsets.iter().peekable();
        while let Some((block, &position)) = blocks.next() {
            run.extend_from_slice(&self.bytes[position..][..BLOCK]);
            let is_contiguous = blocks.peek().is_some_and(|(next, _)| **next == block + 1);
            if !is_contiguous || run.len() == RUN_BYTES {
                let end = (block + 1) * BLOCK as u64;
                file.write(end - run.len() as u64, &run)?;
                run.clear();
            }
        }
        Ok(())
    }

    /// Writes this batch while the earlier batches are being synced. Writing is CPU-bound and syncing is disk-bound, so
    /// the two can overlap.
    fn write_while_syncing(&self, file: &dyn StorageBackend) -> io::Result<()> {
        thread::scope(|scope| {
            let syncing = thread::Builder::new()
                .name("sync".to_owned())
                .spawn_scoped(scope, || file.sync_data());
            let written = self.write_to(file);
            written.and(match syncing {
                Ok(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
                Err(_) => file.sync_data(),
            })
        })
    }

    /// Overlays this batch's blocks onto `out`, which was read from the file at `offset`.
    fn overlay(&self, offset: u64, out: &mut [u8]) {
        let end = offset + out.len() as u64;
        for (&block, &position) in
            self.offsets.range(offset / BLOCK as u64..end.div_ceil(BLOCK as u64))
        {
            let start = block * BLOCK as u64;
            let from = start.max(offset);
            let to = (start + BLOCK as u64).min(end);
            let relative = |at: u64, base: u64| {
                usize::try_from(at - base).expect("an offset in the buffer fits into usize")
            };
            let bytes = &self.bytes[position..][relative(from, start)..relative(to, start)];
            out[relative(from, offset)..relative(to, offset)].copy_from_slice(bytes);
        }
    }
}

#[derive(Debug, Default)]
struct State {
    collected: Batch,
    /// The last batch written. Its buffer is reused, because allocating costs more than filling it.
    spare: Batch,
    /// The number of batches that have been started.
    batches: usize,
    in_flight: Option<(Arc<Batch>, JoinHandle<io::Result<()>>)>,
    /// The error of a deferred write that had already been reported as successful.
    failure: Option<(io::ErrorKind, String)>,
}

/// A backend that defers writes. [`sync_data`](StorageBackend::sync_data) makes all earlier writes durable.
#[derive(Debug)]
pub(crate) struct WriteBehind {
    file: Arc<dyn StorageBackend>,
    /// Size of a batch. At most two batches are in memory.
    batch_bytes: usize,
    batches_per_sync: usize,
    state: RwLock<State>,
}

impl WriteBehind {
    pub(crate) fn new(
        file: Box<dyn StorageBackend>,
        batch_bytes: usize,
        batches_per_sync: usize,
    ) -> Self {
        Self { file: file.into(), batch_bytes, batches_per_sync, state: RwLock::default() }
    }

    /// Runs `work` unless an earlier write failed. Errors are sticky, because the unwritten blocks are no longer
    /// buffered.
    fn unless_failed(&self, work: impl FnOnce(&mut State) -> io::Result<()>) -> io::Result<()> {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        check(&state)?;
        let done = work(&mut state);
        state.failure = done.as_ref().err().map(|error| (error.kind(), error.to_string()));
        done
    }

    /// Waits for the batch in flight, then starts writing the collected blocks.
    fn start_write(&self, state: &mut State) -> io::Result<()> {
        wait_for_in_flight(state)?;
        let spare = std::mem::take(&mut state.spare);
        assert!(spare.offsets.is_empty(), "a reused batch holds no stale blocks");
        let batch = Arc::new(std::mem::replace(&mut state.collected, spare));
        let thread_batch = Arc::clone(&batch);
        let file = Arc::clone(&self.file);
        state.batches += 1;
        let is_sync_due = state.batches.is_multiple_of(self.batches_per_sync);
        let work = move || {
            if is_sync_due {
                thread_batch.write_while_syncing(&*file)
            } else {
                thread_batch.write_to(&*file)
            }
        };
        match thread::Builder::new().name("behind".to_owned()).spawn(work) {
            Ok(thread) => state.in_flight = Some((batch, thread)),
            // If no thread can be spawned, write the batch on this thread.
            Err(_) => batch.write_to(&*self.file)?,
        }
        Ok(())
    }

    /// Writes all collected blocks.
    fn write_all_pending(&self, state: &mut State) -> io::Result<()> {
        wait_for_in_flight(state)?;
        state.collected.write_to(&*self.file)?;
        state.collected.clear();
        Ok(())
    }
}

/// Fails if a deferred write was lost. Otherwise a read would return stale data, and the next sync would wrongly
/// succeed.
fn check(state: &State) -> io::Result<()> {
    match &state.failure {
        Some((kind, why)) => Err(io::Error::new(*kind, why.clone())),
        None => Ok(()),
    }
}

/// Waits until the batch in flight has been written.
fn wait_for_in_flight(state: &mut State) -> io::Result<()> {
    let Some((batch, thread)) = state.in_flight.take() else { return Ok(()) };
    thread.join().unwrap_or_else(|_| Err(io::Error::other("a write has panicked")))?;
    if let Some(mut batch) = Arc::into_inner(batch) {
        batch.clear();
        state.spare = batch;
    }
    Ok(())
}

impl StorageBackend for WriteBehind {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        check(&state)?;
        self.file.read(offset, out)?;
        if let Some((batch, _)) = &state.in_flight {
            batch.overlay(offset, out);
        }
        state.collected.overlay(offset, out);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.unless_failed(|state| {
            self.write_all_pending(state)?;
            self.file.set_len(len)
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.unless_failed(|state| {
            self.write_all_pending(state)?;
            // Free the buffers: the file has been filled, and the memory is more useful to its readers.
            (state.collected, state.spare) = Default::default();
            self.file.sync_data()
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.unless_failed(|state| {
            let first = offset / BLOCK as u64;
            if first * BLOCK as u64 != offset || !data.len().is_multiple_of(BLOCK) {
                self.write_all_pending(state)?;
                return self.file.write(offset, data);
            }
            for (block, bytes) in (first..).zip(data.as_chunks::<BLOCK>().0) {
                state.collected.put(block, bytes);
            }
            if state.collected.bytes.len() < self.batch_bytes {
                Ok(())
            } else {
                self.start_write(state)
            }
        })
    }

    fn close(&self) -> io::Result<()> {
        // The file may be removed after this, so no thread may write to it any more.
        let drained = self.unless_failed(wait_for_in_flight);
        drained.and(self.file.close())
    }

    locks_of!(file);
}

#[cfg(test)]
mod tests {
    use etched_sim::Rng;

    use std::sync::Mutex;

    use super::*;
    use crate::backend::MemoryFile;

    const PIECE: usize = 16 * BLOCK;
    const LENGTH: u64 = 64 * BLOCK as u64;

    /// Offset and length of each write.
    type WriteLog = Arc<Mutex<Vec<(u64, usize)>>>;

    /// When the simulated disk becomes full.
    #[derive(Debug, Clone, Copy)]
    enum Full {
        Never,
        AfterWrites(usize),
        AtASync,
    }

    /// A backend that records its writes.
    #[derive(Debug)]
    struct RecordingFile {
        file: MemoryFile,
        log: WriteLog,
        full: Full,
    }

    impl StorageBackend for RecordingFile {
        fn len(&self) -> io::Result<u64> {
            self.file.len()
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
            self.file.read(offset, out)
        }

        fn set_len(&self, len: u64) -> io::Result<()> {
            self.file.set_len(len)
        }

        fn sync_data(&self) -> io::Result<()> {
            match self.full {
                Full::AtASync => Err(io::ErrorKind::StorageFull.into()),
                _ => self.file.sync_data(),
            }
        }

        fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
            let mut log = self.log.lock().unwrap();
            log.push((offset, data.len()));
            match self.full {
                Full::AfterWrites(writes) if log.len() > writes => {
                    Err(io::ErrorKind::StorageFull.into())
                }
                _ => self.file.write(offset, data),
            }
        }
    }

    fn behind(full: Full) -> (WriteBehind, WriteLog) {
        behind_with(full, 1)
    }

    fn behind_with(full: Full, batches_per_sync: usize) -> (WriteBehind, WriteLog) {
        let log = WriteLog::default();
        let file = RecordingFile { file: MemoryFile::new(), log: Arc::clone(&log), full };
        let behind = WriteBehind::new(Box::new(file), PIECE, batches_per_sync);
        behind.set_len(LENGTH).unwrap();
        log.lock().unwrap().clear();
        (behind, log)
    }

    #[test]
    fn write_behind_reads_match_plain_file() {
        let (behind, _) = behind(Full::Never);
        let plain = MemoryFile::new();
        plain.set_len(LENGTH).unwrap();
        let mut rng = Rng::new(7);
        for _ in 0..3000 {
            let mut length = plain.len().unwrap();
            match rng.below_u64(100) {
                0 => {
                    length = (1 + rng.below_u64(64)) * BLOCK as u64;
                    behind.set_len(length).unwrap();
                    plain.set_len(length).unwrap();
                }
                1 => behind.sync_data().unwrap(),
                2..5 => {
                    let offset = rng.below_u64(length - 100);
                    let bytes = [rng.next_u64() as u8; 100];
                    behind.write(offset, &bytes).unwrap();
                    plain.write(offset, &bytes).unwrap();
                }
                5..60 => {
                    let block = rng.below_u64(length / BLOCK as u64);
                    let blocks = 1 + rng.below_u64((length / BLOCK as u64 - block).min(4)) as usize;
                    let bytes = vec![rng.next_u64() as u8; blocks * BLOCK];
                    behind.write(block * BLOCK as u64, &bytes).unwrap();
                    plain.write(block * BLOCK as u64, &bytes).unwrap();
                }
                _ => {
                    let offset = rng.below_u64(length);
                    let mut read =
                        vec![0; (1 + rng.below_u64((length - offset).min(20_000))) as usize];
                    let mut expected = read.clone();
                    behind.read(offset, &mut read).unwrap();
                    plain.read(offset, &mut expected).unwrap();
                    assert!(read == expected, "{} bytes at {offset}", read.len());
                }
            }
        }
        behind.sync_data().unwrap();
        let length = plain.len().unwrap();
        let mut expected = vec![0; length as usize];
        plain.read(0, &mut expected).unwrap();
        let mut read = expected.clone();
        behind.file.read(0, &mut read).unwrap();
        assert!(read == expected, "all of it is in the file");
    }

    #[test]
    fn out_of_order_pages_are_coalesced_into_runs() {
        let (behind, log) = behind(Full::Never);
        for block in [3_u64, 1, 2, 9, 4, 1, 10] {
            behind.write(block * BLOCK as u64, &[block as u8; BLOCK]).unwrap();
        }
        assert!(log.lock().unwrap().is_empty());
        behind.sync_data().unwrap();
        let run = |first: u64, blocks| (first * BLOCK as u64, blocks * BLOCK);
        assert_eq!(*log.lock().unwrap(), [run(1, 4), run(9, 2)]);
    }

    #[test]
    fn batches_share_a_sync() {
        let (behind, _) = behind_with(Full::AtASync, 3);
        let write_batch = |batch: u64| {
            behind.write(batch * PIECE as u64, &[1; PIECE])?;
            behind.unless_failed(wait_for_in_flight)
        };
        assert_eq!([0, 1, 2].map(|batch| write_batch(batch).is_err()), [false, false, true]);
    }

    #[test]
    fn background_disk_full_error_fails_all_later_operations() {
        for full in [Full::AfterWrites(1), Full::AtASync] {
            let (behind, log) = behind(full);
            let pieces = |pieces: usize| {
                let mut blocks = 0..(pieces * PIECE / BLOCK) as u64;
                blocks.try_for_each(|block| behind.write(block * BLOCK as u64, &[1; BLOCK]))
            };
            let first_writes = pieces(2);
            let writes = log.lock().unwrap().len();
            let after = [
                behind.sync_data(),
                behind.sync_data(),
                pieces(1),
                behind.read(0, &mut [0; BLOCK]),
                behind.set_len(0),
            ];
            assert!(first_writes.is_ok() || matches!(full, Full::AtASync), "{first_writes:?}");
            for result in after {
                assert_eq!(result.unwrap_err().kind(), io::ErrorKind::StorageFull);
            }
            assert!(log.lock().unwrap().len() <= writes + 1, "nothing is tried any more");
        }
    }
}
