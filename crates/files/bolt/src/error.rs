//! The errors of bbolt files, each as one line.

use std::io;

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// Why a file cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Neither meta page is valid. The text is bbolt's.
    #[error("invalid database")]
    Invalid,
    /// The file has an unknown bbolt format version. The text is bbolt's.
    #[error("version mismatch")]
    VersionMismatch,
    /// A meta page exists, but none has a valid checksum. The text is bbolt's.
    #[error("checksum error")]
    Checksum,
    /// The file is shorter than its meta page says.
    #[error("database is cut short: it has {length} bytes and should have {expected}")]
    CutShort {
        /// Bytes in the file.
        length: u64,
        /// Expected length in bytes.
        expected: u64,
    },
    /// A page has invalid contents.
    #[error("page {page}: {what}")]
    Damaged {
        /// The page ID. For an inline bucket, the ID of the containing page.
        page: u64,
        /// What is wrong there.
        what: String,
    },
    /// A row in one of etcd's buckets cannot be decoded. The text is etcdutl's.
    #[error("error during bucket key iteration, name: {bucket:?} err: {what}")]
    Row {
        /// Name of the bucket.
        bucket: String,
        /// What is wrong.
        what: String,
    },
    /// The integrity check of a snapshot failed. The text is etcdutl's. etcdutl counts all errors, but this check stops
    /// at the first.
    #[error("snapshot file integrity check failed. 1 errors found.\n{0}")]
    Integrity(Box<Self>),
    /// No hash at the end of a snapshot. The text is etcdutl's.
    #[error("snapshot missing hash but --skip-hash-check=false")]
    MissingHash,
    /// The hash at the end does not match the bytes before it. The text is etcdutl's.
    #[error("expected sha256 {}, got {}", format_go_bytes(expected), format_go_bytes(found))]
    OtherHash {
        /// The hash stored in the file.
        expected: [u8; 32],
        /// The hash computed from the contents.
        found: [u8; 32],
    },
    /// A key to be written is empty, too long, or not greater than the previous key.
    #[error("cannot write key: {0}")]
    Unwritable(&'static str),
    /// The contents differ between the measuring pass and the writing pass.
    #[error("the contents changed between measuring and writing")]
    Changed,
    /// An I/O error from the underlying reader or writer.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Bytes as Go prints them.
fn format_go_bytes(bytes: &[u8]) -> String {
    format!("{bytes:?}").replace(',', "")
}

impl Error {
    pub(crate) fn damaged(page: u64, reason: impl Into<String>) -> Self {
        Self::Damaged { page, what: reason.into() }
    }
}
