//! The integration tests that can share a process. One test binary builds faster than many.

#[path = "../support/mod.rs"]
mod support;

mod failover;
mod flow;
mod lost_wal;
mod members;
mod messages;
mod reads;
mod removals;
mod replicated;
mod snapshots;
mod sole_voter;
mod votes;
mod writer;
