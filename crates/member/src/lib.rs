//! A running cluster member: the raft thread, the flusher, leases, and peer traffic. This crate opens no ports.
//!
//! ```text
//! network threads ── propose ──> raft::inbox ──> raft thread ──> apply ──> flush ──> database file
//!        └── read: store, watch hub, leases <─────────────────────┴──> watch streams
//! ```
//! Each directory covers one topic. [`state`] holds the data that the threads share, and [`start`] builds a running
//! member from it.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

pub(crate) mod apply;
pub mod auth;
pub mod cluster;
pub mod corruption;
pub mod leases;
pub mod lifecycle;
pub mod network_thread;
pub mod peers;
pub mod raft;
pub mod repair;
pub mod spans;
pub mod start;
pub mod state;
pub mod store;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod watch;
