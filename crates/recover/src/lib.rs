//! Finds the most advanced of the data directories that are left after the loss of a quorum, and makes a new cluster
//! from it.
//!
//! ```text
//! member/snap/db ──state_file──> state at an index ─┐
//! member/wal ─────log──────────> later entries ─────┴──replay──> Directory ──compare──> Comparison
//!                                                                    └────────recover──> data directory
//! ```
//! Invariants:
//! - The directories are only read, and locked as by a server. They may be of etcd or of etched, or copies on a disk that
//!   takes no writes.
//! - All entries of the log are applied, also those that may not have been committed: their clients may have a response.
//!   raft does the same when it elects a leader.
//!
//! The memory holds what a server with the same data holds, for one directory at a time.
//!
//! [`rehearsal`] uses the same readers and the same replay to try a move from etcd, and [`hash_etcd_database`] uses
//! the reader of etcd's database.

mod compare;
mod directory;
mod error;
mod etcd_hash;
mod log;
pub mod rehearsal;
mod replay;
mod state_file;

pub use compare::{Comparison, Incomparable, Note, compare};
pub use directory::{Alarm, Directory, MemberRole, Position, recover};
pub use error::{ReadError, RecoverError};
pub use etcd_hash::hash_etcd_database;
pub use state_file::Software;
