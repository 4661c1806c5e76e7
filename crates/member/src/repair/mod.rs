//! Detects and repairs corrupt or diverged data. All repair logic is in this module and its submodules.
//!
//! - [`evidence`]: the marker files, the protocol, and what a member knows about damage, histories and removals.
//! - [`running`]: how a running member compares its data with its peers, and helps to repair them.
//! - [`standby`]: how a member that is not running waits or replaces its data.
//! - [`corruption`]: etcd's hash-based corruption checks.
//!
//! The crates `api` and `server` only connect these to sockets.

pub mod corruption;
pub mod evidence;
pub mod running;
pub mod standby;
mod stray_leases;
