//! A running member of a cluster: raft thread, flusher, leases, and traffic with other members. It opens no port.
//!
//! ```text
//! network threads ── propose ──> raft::inbox ──> raft thread ──> apply ──> flush ──> store's file
//!        └── read: store, watch hub, leases <─────────────────────┴──> watch streams
//! ```
//! The folders are layers. Each imports only those before it: [`state`], [`pipeline`], [`requests`], [`jobs`],
//! [`integrity`], [`start`].

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

pub mod integrity;
pub mod jobs;
pub mod pipeline;
pub mod requests;
pub mod start;
pub mod state;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
