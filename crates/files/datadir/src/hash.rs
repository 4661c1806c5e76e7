//! Maintenance.Hash: one checksum over all buckets, computed as in etcd.

use etched_bolt::etcd;
use etched_storage::{Error, View};

use crate::buckets::{self, Sink};

/// Rows of the bucket `meta` that etcd leaves out, because they differ between members.
const IGNORED_KEYS: [&str; 3] =
    [etcd::meta::CONSISTENT_INDEX, etcd::meta::TERM, etcd::meta::STORAGE_VERSION];

/// Small inputs are buffered up to this size, because checksumming a large buffer is three times as fast.
const BUF_BYTES: usize = 8 << 10;

/// CRC-32C over names, keys and values.
#[derive(Default)]
struct Crc {
    sum: u32,
    /// Bytes that are not in `sum` yet.
    buf: Vec<u8>,
    in_meta: bool,
}

impl Crc {
    fn append(&mut self, bytes: &[u8]) {
        if self.buf.len() + bytes.len() <= BUF_BYTES {
            self.buf.extend_from_slice(bytes);
        } else {
            self.sum = crc32c::crc32c_append(self.total(), bytes);
            self.buf.clear();
        }
    }

    fn total(&self) -> u32 {
        crc32c::crc32c_append(self.sum, &self.buf)
    }
}

impl Sink for Crc {
    type Error = Error;

    fn bucket(&mut self, name: &'static str) -> Result<(), Error> {
        self.append(name.as_bytes());
        self.in_meta = name == etcd::META;
        Ok(())
    }

    fn pair(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        if self.in_meta && IGNORED_KEYS.iter().any(|name| name.as_bytes() == key) {
            return Ok(());
        }
        self.append(key);
        self.append(value);
        Ok(())
    }
}

/// CRC-32C over all tables of a view.
///
/// # Errors
/// The store's file cannot be read.
pub fn whole_store(view: &View) -> Result<u32, Error> {
    let mut crc = Crc::default();
    buckets::write_to(view, &mut crc)?;
    Ok(crc.total())
}
