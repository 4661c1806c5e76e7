//! The handlers of the gRPC services.
//!
//! KV, Watch, Lease, Snapshot and Health are functions that take a `Call`. The other services implement tonic's
//! generated traits, and `tonic_adapter` forwards calls to them.

pub(super) mod activity;
pub(super) mod auth;
pub(super) mod cluster;
mod commit;
pub(super) mod concurrency;
pub(super) mod health;
pub(super) mod kv;
pub(super) mod lease;
pub(super) mod maintenance;
pub(super) mod member;
pub(super) mod prefetch;
pub(super) mod range_stream;
pub(super) mod renewals;
pub(super) mod snapshot;
pub(super) mod space;
pub(super) mod watch;
mod write;
