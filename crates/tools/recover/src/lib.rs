//! Finds the most up-to-date data directory that has survived a loss of quorum, and creates a new cluster from it.
//!
//! ```text
//! member/snap/db ──state_file──> state at an index ─┐
//! member/wal ─────log──────────> later entries ─────┴──replay──> Directory ──compare──> Comparison
//!                                                                    └────────recover──> data directory
//! ```
//! Invariants:
//! - The directories are never modified, and are locked in the same way as by a server. They may come from etcd or
//!   etched, and may be copies on a read-only disk.
//! - All log entries are applied, even those not known to be committed, because their clients may have received a
//!   response. Raft does the same when it elects a leader.
//!
//! Directories are loaded one at a time. Each needs as much memory as a server with the same data.
//!
//! [`rehearsal`] uses the same readers and the same replay to rehearse a migration from etcd, and
//! [`hash_etcd_database`] uses the reader of etcd's database. [`check_complete`] compares a database with its WAL.

mod compare;
mod directory;
mod error;
mod killed;
mod log;
pub mod rehearsal;
mod replay;
mod state_file;

pub use compare::{Comparison, Incomparable, Note, compare};
pub use directory::{Alarm, Directory, MemberRole, Position, recover};
pub use error::{ReadError, RecoverError};
pub use etched_proto::MemberId;
pub use killed::{IncompleteDatabase, check_complete};
pub use state_file::{Software, hash_etcd_database};
