//! The errors of bbolt files, each as one line.

use std::io;

/// The result of everything that reads or writes a file here.
pub type Result<T> = std::result::Result<T, Error>;

/// Why a file cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Neither meta page is valid. The text is bbolt's.
    #[error("invalid database")]
    Invalid,
    /// The file is of a bbolt format that nobody writes yet. The text is bbolt's.
    #[error("version mismatch")]
    VersionMismatch,
    /// A meta page is there and none has the right checksum. The text is bbolt's.
    #[error("checksum error")]
    Checksum,
    /// The file ends before the pages that its meta page counts.
    #[error("database is cut short: it has {length} bytes and should have {expected}")]
    CutShort {
        /// Bytes in the file.
        length: u64,
        /// Bytes that its pages take.
        expected: u64,
    },
    /// A page has invalid contents.
    #[error("page {page}: {what}")]
    Damaged {
        /// The page id. For an inline bucket, that of the page that contains it.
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
        /// What the file says.
        expected: [u8; 32],
        /// What its bytes give.
        found: [u8; 32],
    },
    /// A key to be written is empty, too long or not above the one before it.
    #[error("cannot write key: {0}")]
    Unwritable(&'static str),
    /// What was to be written is not what was measured before.
    #[error("the contents changed between measuring and writing")]
    Changed,
    /// The disk, or whatever is behind the reader or writer.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Bytes as Go prints them.
fn format_go_bytes(bytes: &[u8]) -> String {
    format!("{bytes:?}").replace(',', "")
}

impl Error {
    pub(crate) fn damaged(page: u64, what: impl Into<String>) -> Self {
        Self::Damaged { page, what: what.into() }
    }
}
