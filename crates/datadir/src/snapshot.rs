//! Streams the store in the format of an etcd snapshot file.
//!
//! ```text
//! View (fixed at one index) ──compute size──> size ──write──> parts of 32 KiB ──> receiver
//! ```
//! The file's size is computed in advance, from the key index if possible and otherwise by an extra pass over the view,
//! so no temporary file is needed. Writes to the database continue meanwhile, because the view's pages are not reused
//! until the view is dropped.

use std::io;

use etched_bolt::snapshot::{HASH_BYTES, HashingWriter};
use etched_bolt::{Builder, Layout};
use etched_cluster::state::BadRow;
use etched_mvcc::{Reader, RecordSize};
use etched_storage::View;

use crate::buckets::{self, Sink};
use crate::release::{Release, VersionLoweringSink};

/// The size of each streamed part, as in etcd. A client writes each part to its file, and Linux syncs aligned writes a
/// third faster.
const PART_BYTES: usize = 32 << 10;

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
    pub bytes: Vec<u8>,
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
fn write_measured(
    view: &View,
    layout: Layout,
    mut send: impl FnMut(Part) -> io::Result<()>,
) -> Result<u64, Error> {
    let parts = PartWriter { remaining: layout.size(), bytes: Vec::new(), send: &mut send };
    let (_, hashed) = build_database(
        view,
        Release::OWN,
        &|| true,
        Builder::write(layout, HashingWriter::new(parts))?,
    )?;
    let (mut parts, hash): (_, [u8; HASH_BYTES]) = hashed.finish();
    parts.send_part().map_err(etched_bolt::Error::Io)?;
    send(Part { remaining: 0, bytes: hash.to_vec() }).map_err(etched_bolt::Error::Io)?;
    Ok(layout.size())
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
    let mut send = begin(layout.size());
    let mut part = |part: Part| send(part.bytes);
    let parts = PartWriter { remaining: layout.size(), bytes: Vec::new(), send: &mut part };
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
struct PartWriter<'s, F> {
    /// Bytes of the database that were not sent yet.
    remaining: u64,
    bytes: Vec<u8>,
    send: &'s mut F,
}

impl<F: FnMut(Part) -> io::Result<()>> PartWriter<'_, F> {
    fn send_part(&mut self) -> io::Result<()> {
        if self.bytes.is_empty() {
            return Ok(());
        }
        let bytes = std::mem::take(&mut self.bytes);
        self.remaining -= bytes.len() as u64;
        (self.send)(Part { remaining: self.remaining, bytes })
    }
}

impl<F: FnMut(Part) -> io::Result<()>> io::Write for PartWriter<'_, F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(PART_BYTES - self.bytes.len());
        if (self.bytes.len() + taken) as u64 > self.remaining {
            return Err(io::Error::other(etched_bolt::Error::Changed));
        }
        if self.bytes.is_empty() {
            self.bytes.reserve_exact(PART_BYTES);
        }
        self.bytes.extend_from_slice(&bytes[..taken]);
        if self.bytes.len() == PART_BYTES {
            self.send_part()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
