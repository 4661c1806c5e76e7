//! Detects and repairs corrupt or diverged data. etcd's own checks only raise an alarm, and are in
//! [`corruption`](crate::corruption).
//!
//! ```text
//! running member: detect ── stops ──> standby ── protocol ──> running peer: help
//! ```
//! [`evidence`] holds what a member knows about damage, histories and removals. Data is replaced only if it is missing
//! or proven bad. A member does not run during its repair, so it neither votes nor serves requests. The crates `api`
//! and `server` only connect these modules to sockets.

pub(crate) mod detect;
pub mod evidence;
pub mod help;
pub mod protocol;
pub mod standby;
