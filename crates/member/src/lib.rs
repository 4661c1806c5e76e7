//! A running member of a cluster: raft thread, flusher, leases, and traffic with other members. It opens no port.
//!
//! ```text
//! network threads ── propose ──> raft::inbox ──> raft thread ──> apply ──> flush ──> store's file
//!        └── read: store, watch hub, leases <─────────────────────┴──> watch streams
//! ```

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

pub mod access;
mod apply;
pub mod background;
pub mod bootstrap;
pub mod callers;
pub mod clock;
pub mod compaction;
pub mod config;
pub mod corruption;
mod disk_state;
mod file_sizes;
pub mod flush;
pub mod gate;
pub mod leases;
pub mod member_changes;
pub mod member_state;
pub mod network_thread;
pub mod own_alarm;
pub mod own_version;
pub mod peers;
pub mod publish;
pub mod raft;
pub mod repair;
mod report;
pub mod request_id;
pub mod root_user;
pub mod spans;
pub mod standby;
pub mod tasks;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod upkeep;
pub mod version_monitor;
pub mod watch_catch_up;
