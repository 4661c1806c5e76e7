//! Streams the store in the format of an etcd snapshot file.
//!
//! ```text
//! View (fixed at one index) ──compute size──> size ──write──> batches ──SHA-256──> parts of 32 KiB ──> receiver
//!                                                    second thread
//! ```
//! The file's size is computed in advance, from the key index if possible and otherwise by an extra pass over the view,
//! so no temporary file is needed. Writes to the database continue meanwhile, because the view's pages are not reused
//! until the view is dropped.

use std::io::{self, Write as _};
use std::sync::mpsc;
use std::thread;

use bytes::Bytes;
use etched_bolt::snapshot::{HASH_BYTES, HashingWriter};
use etched_bolt::{Builder, Layout};
use etched_cluster::state::BadRow;
use etched_mvcc::{Reader, RecordSize};
use etched_storage::View;

use crate::buckets::{self, Sink};
use crate::etcd_release::{Release, VersionLoweringSink};

/// The size of each streamed part, as in etcd. A client writes each part to its file, and Linux syncs aligned writes a
/// third faster.
const PART_BYTES: usize = 32 << 10;
/// The thread that reads the store hands over this many bytes at a time, which saves a wake-up per part.
const BATCH_BYTES: usize = 8 * PART_BYTES;
/// That thread waits while this many batches are queued.
const BATCHES_MAX: usize = 4;

/// Number of key-value pairs between cancellation checks.
const CANCEL_CHECK_PAIRS: u64 = 1000;

/// The reason why a snapshot is incomplete.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A database file error.
    #[error(transparent)]
    Storage(#[from] etched_storage::Error),
    /// A row in the cluster tables is malformed.
    #[error(transparent)]
    Cluster(#[from] BadRow),
    /// The receiver has failed, or the contents cannot be written.
    #[error(transparent)]
    Bolt(#[from] etched_bolt::Error),
    /// The snapshot was cancelled.
    #[error("the server is stopping")]
    Stopping,
}

/// One part of the file.
pub struct Part {
    /// Number of database bytes that follow this part.
    pub remaining: u64,
    /// The data. The last part contains the hash.
    pub bytes: Bytes,
}

/// Streams `view` to `send` as a bbolt database, followed by its SHA-256. Returns the size of the database.
///
/// # Errors
/// [`Error`], including any error from `send`.
pub fn write(view: &View, send: impl FnMut(Part) -> io::Result<()>) -> Result<u64, Error> {
    let (layout, _) = build_database(view, Release::OWN, &|| true, Builder::measure())?;
    write_measured(view, layout, send)
}

/// Like [`write()`], but computes the file's size from the key index of `reader`, which must belong to the same
/// database as `view`. Falls back to an extra pass over the view if using the index would need more than `memory_max`
/// bytes, or if a compaction is in progress.
///
/// # Errors
/// As [`write()`].
pub fn write_with_index(
    view: &View,
    reader: &Reader,
    memory_max: usize,
    send: impl FnMut(Part) -> io::Result<()>,
) -> Result<u64, Error> {
    let count = view.counts().records as usize;
    let last = view.last()?.filter(|_| count <= memory_max / size_of::<RecordSize>());
    let Some(sizes) = last.and_then(|last| reader.record_sizes(last, count)) else {
        return write(view, send);
    };
    let mut measuring =
        DatabaseWriter { builder: Builder::measure(), should_continue: &|| true, pairs: 0 };
    buckets::write_placeholders_to(view, &sizes, &mut measuring)?;
    drop(sizes);
    write_measured(view, measuring.builder.finish()?.0, send)
}

/// Streams the database and its hash. Fails before sending the hash if the output does not match `layout`.
///
/// Reading the store and hashing take about equally long, so they run on two threads.
fn write_measured(
    view: &View,
    layout: Layout,
    mut send: impl FnMut(Part) -> io::Result<()>,
) -> Result<u64, Error> {
    let (sender, batches) = mpsc::sync_channel(BATCHES_MAX);
    let build = move || {
        let send = |batch| sender.send(batch).map_err(|_| io::ErrorKind::BrokenPipe.into());
        write_parts(
            Release::OWN,
            view,
            layout,
            &|| true,
            PartWriter::new(layout, BATCH_BYTES, send),
        )
    };
    let hash = thread::scope(|scope| {
        let builder = thread::Builder::new().name("snapshot".to_owned());
        let building = builder.spawn_scoped(scope, build).map_err(etched_bolt::Error::Io)?;
        let hash = send_batches(batches, layout.size(), &mut send);
        let built = building.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        // An error of the receiver comes first, because it also stops the other thread.
        let hash = hash.map_err(etched_bolt::Error::Io)?;
        built.map(|()| hash)
    })?;
    send(Part { remaining: 0, bytes: hash.to_vec().into() }).map_err(etched_bolt::Error::Io)?;
    Ok(layout.size())
}

/// Sends the batches of a database in parts, and returns their hash.
fn send_batches(
    batches: mpsc::Receiver<Vec<u8>>,
    mut remaining: u64,
    mut send: impl FnMut(Part) -> io::Result<()>,
) -> io::Result<[u8; HASH_BYTES]> {
    let mut hash = HashingWriter::new(io::sink());
    for batch in batches.into_iter().map(Bytes::from) {
        for part in batch.chunks(PART_BYTES) {
            hash.write_all(part)?;
            remaining -= part.len() as u64;
            send(Part { remaining, bytes: batch.slice_ref(part) })?;
        }
    }
    Ok(hash.finish().1)
}

/// Like [`write()`], but without a hash. `begin` receives the database size and returns the function to send parts to.
/// Stops when `should_continue` returns false.
///
/// # Errors
/// Same as [`write()`].
pub fn database<F: FnMut(Vec<u8>) -> io::Result<()>>(
    view: &View,
    should_continue: &dyn Fn() -> bool,
    begin: impl FnOnce(u64) -> F,
) -> Result<(), Error> {
    database_for(Release::OWN, view, should_continue, begin)
}

/// Like [`database`], but writes the database for the given etcd release.
///
/// # Errors
/// As [`write()`].
pub fn database_for<F: FnMut(Vec<u8>) -> io::Result<()>>(
    release: Release,
    view: &View,
    should_continue: &dyn Fn() -> bool,
    begin: impl FnOnce(u64) -> F,
) -> Result<(), Error> {
    let (layout, _) = build_database(view, release, should_continue, Builder::measure())?;
    let parts = PartWriter::new(layout, PART_BYTES, begin(layout.size()));
    write_parts(release, view, layout, should_continue, parts)
}

fn write_parts<F: FnMut(Vec<u8>) -> io::Result<()>>(
    release: Release,
    view: &View,
    layout: Layout,
    should_continue: &dyn Fn() -> bool,
    parts: PartWriter<F>,
) -> Result<(), Error> {
    let (_, mut parts) =
        build_database(view, release, should_continue, Builder::write(layout, parts)?)?;
    Ok(parts.send_part().map_err(etched_bolt::Error::Io)?)
}

fn build_database<W: io::Write>(
    view: &View,
    release: Release,
    should_continue: &dyn Fn() -> bool,
    builder: Builder<W>,
) -> Result<(Layout, W), Error> {
    let mut writer = DatabaseWriter { builder, should_continue, pairs: 0 };
    buckets::write_to(view, &mut VersionLoweringSink::new(release, &mut writer))?;
    Ok(writer.builder.finish()?)
}

struct DatabaseWriter<'f, W> {
    builder: Builder<W>,
    should_continue: &'f dyn Fn() -> bool,
    pairs: u64,
}

impl<W: io::Write> Sink for DatabaseWriter<'_, W> {
    type Error = Error;

    fn bucket(&mut self, name: &'static str) -> Result<(), Error> {
        Ok(self.builder.bucket(name.as_bytes())?)
    }

    fn pair(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.pairs += 1;
        if self.pairs.is_multiple_of(CANCEL_CHECK_PAIRS) && !(self.should_continue)() {
            return Err(Error::Stopping);
        }
        Ok(self.builder.put(key, value)?)
    }
}

/// Splits the written bytes into parts.
struct PartWriter<F> {
    /// Bytes of the database that were not sent yet.
    remaining: u64,
    part_bytes: usize,
    bytes: Vec<u8>,
    send: F,
}

impl<F: FnMut(Vec<u8>) -> io::Result<()>> PartWriter<F> {
    const fn new(layout: Layout, part_bytes: usize, send: F) -> Self {
        Self { remaining: layout.size(), part_bytes, bytes: Vec::new(), send }
    }

    fn send_part(&mut self) -> io::Result<()> {
        if self.bytes.is_empty() {
            return Ok(());
        }
        let bytes = std::mem::take(&mut self.bytes);
        self.remaining -= bytes.len() as u64;
        (self.send)(bytes)
    }
}

impl<F: FnMut(Vec<u8>) -> io::Result<()>> io::Write for PartWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(self.part_bytes - self.bytes.len());
        if (self.bytes.len() + taken) as u64 > self.remaining {
            return Err(io::Error::other(etched_bolt::Error::Changed));
        }
        if self.bytes.is_empty() {
            self.bytes.reserve_exact(self.part_bytes);
        }
        self.bytes.extend_from_slice(&bytes[..taken]);
        if self.bytes.len() == self.part_bytes {
            self.send_part()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
