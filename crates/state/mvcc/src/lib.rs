//! The multi-version store: revisions, key index, range, transactions, compaction, HashKV.
//!
//! ```text
//! apply ──> Store ──write──> index + memory table <──read── Reader <── services, watch hub
//!             │                                               │
//!             └──take_changes──> storage (later) <──Records───┘
//! ```
//! [`Store`] is the only writer, and is owned by the apply loop. [`Reader`]s can run on any thread. Readers and the
//! writer never wait for each other's disk access. A record is encoded once and then passed around as bytes. Requests
//! are etcd's protobuf messages, and [`check`] rejects invalid requests before they are proposed.
//!
//! This crate does not use gRPC, raft, tokio or a clock, and it starts no threads.

mod changes;
pub mod check;
mod compact;
mod compaction_hashes;
mod compare;
mod error;
mod hash;
mod index;
mod index_encoder;
mod intervals;
mod keys_only;
mod kv;
mod large;
mod leases;
mod memory;
mod parallel;
mod pins;
mod range;
mod reader;
mod record;
mod record_sizes;
mod response_size;
mod sections;
mod shared;
mod store;
mod stream;
#[cfg(test)]
mod tests;
mod txn;
mod usage;
mod write;

pub use changes::Change;
pub use error::Error;
pub use hash::{CurrentHash, HashJob, KvHash};
pub use index::SavedIndex;
pub use index_encoder::IndexEncoder;
pub use large::{LargeRange, RangeResult, Window};
pub use leases::Leases;
pub use memory::FlushedRecords;
pub use reader::{RangeMeasurement, Reader};
pub use record::{RawRecord, Record, Records, RecordsError, Revision, VisitPart};
pub use record_sizes::RecordSize;
pub use response_size::ResponseSize;
pub use store::{Attachment, Changes, CompactState, IndexLoader, ResponseMode, Store, Sweep};
pub use stream::{Chunk, FIRST_CHUNK_KEYS, RangeStream};

/// Selects a lower limit in tests, so that small stores exercise the code paths for large ones.
const fn limit(production: usize, in_tests: usize) -> usize {
    if cfg!(test) { in_tests } else { production }
}
