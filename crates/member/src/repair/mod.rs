//! Finds damaged and diverged data, and repairs them. All rules of repair are below this module.
//!
//! - [`evidence`]: the marker files, the protocol, and what a member knows about damage, histories and removals.
//! - [`running`]: a running member compares its data, and helps others.
//! - [`standby`]: a member that does not run waits, or replaces its data.
//! - [`corruption`]: etcd's own checks of hashes.
//!
//! The crates `api` and `server` only connect these to sockets.

pub mod corruption;
pub mod evidence;
pub mod running;
pub mod standby;
mod stray_leases;
