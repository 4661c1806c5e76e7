//! The snapshot format used between etched members: the rows of etcd's database, without the page structure.
//!
//! ```text
//! key length, u32 LE | value length, u32 LE | key | value                              a key-value pair
//! 0                  | name length          | name                                     start of the next bucket
//! 0                  | 0                    | CRC-32C of all earlier bytes, u32 LE     end of the stream
//! ```
//! A bbolt file starts with the number of its last page, so the sender must compute the file's size first, and the
//! receiver cannot read the file until it is complete. The row format carries the same data, but the sender reads the
//! data only once, and the receiver stores rows as they arrive.

use std::io;

use bytes::Bytes;
use etched_storage::View;

use crate::buckets::{self, Sink};
use crate::import::{Import, ImportError};
use crate::snapshot::Error;

/// Approximate size of each chunk passed to `send`.
const PART_BYTES: usize = 64 << 10;
/// The longest key in etcd.
const KEY_BYTES_MAX: usize = 32 << 10;
/// The longest value in etcd.
const VALUE_BYTES_MAX: usize = (1 << 31) - 2;
const HEADER_BYTES: usize = 8;
const CRC_BYTES: usize = 4;

/// Passes the rows of `view` to `send` in chunks. Stops when `should_continue` returns false.
///
/// # Errors
/// [`Error`], including any error from `send`.
pub fn write(
    view: &View,
    should_continue: &dyn Fn() -> bool,
    send: impl FnMut(Vec<u8>) -> io::Result<()>,
) -> Result<(), Error> {
    let mut writer = Writer { part: Vec::with_capacity(PART_BYTES), crc: 0, should_continue, send };
    buckets::write_to(view, &mut writer)?;
    writer.item(b"", b"");
    writer.send_part()?;
    let crc = writer.crc.to_le_bytes().to_vec();
    Ok((writer.send)(crc).map_err(etched_bolt::Error::Io)?)
}

struct Writer<'w, F> {
    part: Vec<u8>,
    crc: u32,
    should_continue: &'w dyn Fn() -> bool,
    send: F,
}

impl<F: FnMut(Vec<u8>) -> io::Result<()>> Writer<'_, F> {
    fn item(&mut self, key: &[u8], value: &[u8]) {
        for length in [key.len(), value.len()] {
            let length = u32::try_from(length).expect("a record is smaller than 4 GiB");
            self.part.extend_from_slice(&length.to_le_bytes());
        }
        self.part.extend_from_slice(key);
        self.part.extend_from_slice(value);
    }

    fn send_part(&mut self) -> Result<(), Error> {
        if !(self.should_continue)() {
            return Err(Error::Stopping);
        }
        self.crc = crc32c::crc32c_append(self.crc, &self.part);
        let part = std::mem::replace(&mut self.part, Vec::with_capacity(PART_BYTES));
        Ok((self.send)(part).map_err(etched_bolt::Error::Io)?)
    }
}

impl<F: FnMut(Vec<u8>) -> io::Result<()>> Sink for Writer<'_, F> {
    type Error = Error;

    fn bucket(&mut self, name: &'static str) -> Result<(), Error> {
        self.item(b"", name.as_bytes());
        Ok(())
    }

    fn pair(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        let row_bytes = HEADER_BYTES + key.len() + value.len();
        if !self.part.is_empty() && self.part.len() + row_bytes > PART_BYTES {
            self.send_part()?;
        }
        self.item(key, value);
        Ok(())
    }
}

/// Imports rows as they arrive. `next` returns the next chunk, or `None` at the end.
///
/// # Errors
/// [`ImportError`], including for truncated input and a checksum mismatch.
pub fn read(
    next: &mut dyn FnMut() -> io::Result<Option<Bytes>>,
    importer: &mut Import<'_, '_>,
) -> Result<(), ImportError> {
    let mut reader = Reader { next, piece: Bytes::new(), crc: 0 };
    let mut bucket = String::new();
    loop {
        let head = reader.take(HEADER_BYTES)?;
        let length = |at: usize| {
            let bytes = head[at..][..4].try_into().expect("the slice has four bytes");
            u32::from_le_bytes(bytes) as usize
        };
        let key = length(0);
        let value = length(4);
        if key > KEY_BYTES_MAX || value > VALUE_BYTES_MAX {
            return Err(invalid_data("a row has an invalid length"));
        }
        match (key, value) {
            (0, 0) => return reader.end(),
            (0, name) => {
                let name = reader.take(name.min(KEY_BYTES_MAX))?;
                bucket = String::from_utf8_lossy(&name).into_owned();
                importer.begin_bucket(&bucket)?;
            }
            (key, value) => {
                let key = reader.take(key)?;
                importer.pair(&bucket, &key, reader.take(value)?)?;
            }
        }
    }
}

fn invalid_data(reason: &'static str) -> ImportError {
    etched_bolt::Error::Io(io::Error::new(io::ErrorKind::InvalidData, reason)).into()
}

struct Reader<'r> {
    next: &'r mut dyn FnMut() -> io::Result<Option<Bytes>>,
    /// The unread part of the most recently received chunk.
    piece: Bytes,
    crc: u32,
}

impl Reader<'_> {
    fn take(&mut self, length: usize) -> Result<Bytes, ImportError> {
        let taken = match self.piece.len() < length {
            true => self.gather(length)?,
            false => self.piece.split_to(length),
        };
        self.crc = crc32c::crc32c_append(self.crc, &taken);
        Ok(taken)
    }

    /// Reads `length` bytes that span several chunks. Allocates memory only for bytes that have arrived.
    fn gather(&mut self, length: usize) -> Result<Bytes, ImportError> {
        let mut gathered = Vec::from(std::mem::take(&mut self.piece));
        while gathered.len() < length {
            let piece = (self.next)().map_err(etched_bolt::Error::Io)?;
            self.piece = piece.ok_or_else(|| invalid_data("the rows end early"))?;
            let missing = self.piece.len().min(length - gathered.len());
            gathered.extend_from_slice(&self.piece.split_to(missing));
        }
        Ok(gathered.into())
    }

    /// Verifies the checksum at the end of the stream, and that no bytes follow it.
    fn end(&mut self) -> Result<(), ImportError> {
        let crc = self.crc.to_le_bytes();
        if *self.take(CRC_BYTES)? != crc {
            return Err(invalid_data("the rows are not those that were sent"));
        }
        while self.piece.is_empty() {
            match (self.next)().map_err(etched_bolt::Error::Io)? {
                Some(piece) => self.piece = piece,
                None => return Ok(()),
            }
        }
        Err(invalid_data("unexpected data after the last row"))
    }
}
