//! Snapshot files: a bbolt database followed by its SHA-256.
//!
//! ```text
//! database, a multiple of 512 bytes | 32 bytes of hash
//! ```
//! A database file copied from a data directory has no hash.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufReader, Read, Write};

use aws_lc_rs::digest::{Context, SHA256};
use etched_proto::mvccpb::KeyValue;
use prost::Message as _;

use crate::database::Database;
use crate::error::{Error, Result};
use crate::etcd::{self, Revision};
use crate::source::Source;

/// Bytes of the hash at the end.
pub const HASH_BYTES: usize = 32;
/// A database's length is a multiple of this, so the length of a file shows whether a hash is appended.
const SECTOR: u64 = 512;
/// Bytes that are read at a time.
const CHUNK_BYTES: usize = 64 << 10;

/// The summary of a snapshot that `etcdutl snapshot status` prints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// CRC-32C over all buckets: name, keys and values.
    pub hash: u32,
    /// Main revision of the last change.
    pub revision: i64,
    /// Number of live keys at that revision.
    pub total_key: u64,
    /// Bytes of the database.
    pub total_size: u64,
    /// Version of the schema; empty before 3.6.
    pub version: String,
}

/// Whether a file of that length ends with a hash.
pub const fn has_hash(length: u64) -> bool {
    length % SECTOR == HASH_BYTES as u64
}

/// A writer that forwards all bytes and computes their SHA-256.
pub struct HashingWriter<W> {
    out: W,
    hash: Context,
}

impl<W> std::fmt::Debug for HashingWriter<W> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("HashingWriter").finish_non_exhaustive()
    }
}

impl<W> HashingWriter<W> {
    /// Creates a writer that hashes everything written to `out`.
    pub fn new(out: W) -> Self {
        Self { out, hash: Context::new(&SHA256) }
    }

    /// Returns the inner writer and the hash of all bytes written, which the caller appends.
    pub fn finish(self) -> (W, [u8; HASH_BYTES]) {
        (self.out, self.hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.hash.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Verifies the hash at the end of a snapshot. Returns the length of the database before it.
///
/// # Errors
/// [`Error::MissingHash`], [`Error::OtherHash`], [`Error::Io`].
pub fn verify(file: &impl Source) -> Result<u64> {
    let length = file.length()?;
    if !has_hash(length) {
        return Err(Error::MissingHash);
    }
    let database_len = length - HASH_BYTES as u64;
    let mut expected = [0; HASH_BYTES];
    file.read_at(&mut expected, database_len)?;
    let mut hashed = HashingWriter::new(io::sink());
    let reader = Reader { file, offset: 0, end: database_len };
    io::copy(&mut BufReader::with_capacity(CHUNK_BYTES, reader), &mut hashed)?;
    let (_, found) = hashed.finish();
    if found != expected {
        return Err(Error::OtherHash { expected, found });
    }
    Ok(database_len)
}

struct Reader<'f, S> {
    file: &'f S,
    offset: u64,
    end: u64,
}

impl<S: Source> Read for Reader<'_, S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let remaining = usize::try_from(self.end - self.offset).unwrap_or(usize::MAX);
        let chunk_len = buffer.len().min(remaining).min(CHUNK_BYTES);
        self.file.read_at(&mut buffer[..chunk_len], self.offset)?;
        self.offset += chunk_len as u64;
        Ok(chunk_len)
    }
}

/// Checks a database and returns its summary.
///
/// Uses 16 bytes of memory per live key.
///
/// # Errors
/// [`Error::Integrity`], [`Error::Row`], [`Error::Io`].
pub fn status<S: Source>(database: &Database<S>) -> Result<Status> {
    database.check().map_err(|error| match error {
        Error::Io(error) => Error::Io(error),
        error => Error::Integrity(Box::new(error)),
    })?;
    let mut status = Status {
        hash: 0,
        revision: 0,
        total_key: 0,
        total_size: database.size(),
        version: version(database)?,
    };
    let mut keys = LiveKeys::default();
    let mut buckets = database.root().entries()?;
    while let Some(bucket) = buckets.next()? {
        let name = String::from_utf8_lossy(bucket.key).into_owned();
        status.hash = crc32c::crc32c_append(status.hash, bucket.key);
        let Some(bucket) = buckets.bucket()? else {
            return Err(Error::Row { bucket: name, what: "nil bucket".to_owned() });
        };
        let mut entries = bucket.entries()?;
        while let Some(entry) = entries.next()? {
            status.hash = crc32c::crc32c_append(status.hash, entry.key);
            if entry.is_bucket {
                continue;
            }
            status.hash = crc32c::crc32c_append(status.hash, entry.value);
            if name == etcd::KEY {
                status.revision = keys.apply_change(entry.key, entry.value)?;
            }
        }
    }
    status.total_key = keys.seen.len() as u64;
    Ok(status)
}

/// Version of the schema; empty before 3.6.
///
/// # Errors
/// [`Error::Damaged`], [`Error::Io`].
pub fn version<S: Source>(database: &Database<S>) -> Result<String> {
    let Some(meta) = database.root().bucket(etcd::META.as_bytes())? else {
        return Ok(String::new());
    };
    let version = meta.get(etcd::meta::STORAGE_VERSION.as_bytes())?;
    Ok(version.map(|text| String::from_utf8_lossy(&text).into_owned()).unwrap_or_default())
}

/// The set of live keys. Each key is represented by a randomly seeded 128-bit hash.
#[derive(Default)]
struct LiveKeys {
    hashers: [RandomState; 2],
    seen: HashSet<[u64; 2]>,
}

impl LiveKeys {
    /// Applies one change, and returns its main revision.
    fn apply_change(&mut self, key: &[u8], value: &[u8]) -> Result<i64> {
        let row_error = |what: String| Error::Row { bucket: etcd::KEY.to_owned(), what };
        let revision = Revision::parse(key).ok_or_else(|| {
            row_error(format!("cannot parse revision key: \"{}\"", key.escape_ascii()))
        })?;
        let record = KeyValue::decode(value).map_err(|error| {
            row_error(format!(
                "cannot unmarshal value, key: \"{}\" err: {error}",
                key.escape_ascii()
            ))
        })?;
        let hash = [0, 1].map(|nth: usize| self.hashers[nth].hash_one(&record.key));
        if revision.tombstone {
            self.seen.remove(&hash)
        } else {
            self.seen.insert(hash)
        };
        Ok(revision.main)
    }
}
