//! History, differences, plans and guarded writes for a cluster's keys. `etchedutl keys`, `etchedutl backup` and the
//! console share this crate, so they agree on what is overwritten, skipped and masked.
//!
//! ```text
//! cluster, snapshot, backup or file ──Rows──┐
//! cluster ──────scan────────────────Rows────┴──> differences ──> rules ──> Plan ──> write ──> cluster
//! cluster ──watch or reads──> history                 └──> value: text for people, with Secrets masked
//! ```
//! Invariants:
//! - No request needs more than the permission for the keys that it names.
//! - A [`Write`](write::Write) takes effect only while its key has the mod revision that was previewed.
//! - Memory does not grow with the size of the values. They are streamed, or kept in unnamed temporary files.
//!
//! The crate prints nothing, and does not read snapshots or backups. Callers pass those in as [`Rows`].

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

mod cluster;
mod compare;
mod connection;
mod error;
pub mod file;
pub mod history;
pub mod locks;
pub mod plan;
mod range;
pub mod rules;
mod scan;
mod spool;
pub mod value;
pub mod write;

pub use cluster::{Cluster, Rejection};
pub use compare::{Action, Counts, Difference, Rows, differences, rows_of};
pub use connection::Connection;
pub use error::Error;
pub use etched_proto::mvccpb::KeyValue;
pub use range::{KeyRange, holds_quotas};
pub use scan::{EMPTY_REVISION, count, current_revision, oldest_revision, scan};
