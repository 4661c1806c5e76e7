//! The lessor: which leases exist, which keys are attached to them, and which have expired.
//!
//! ```text
//! apply   -- grant, revoke, attach, detach, checkpoint --> Lessor --> rows for storage, keys to delete
//! leader  -- renew, expired, due_checkpoints(now) ------->   |   --> ids to propose revokes for
//! readers -- time_to_live, leases, lease_of ------------->   |
//! start   -- restore(rows), then attach for every key that carries a lease
//! ```
//!
//! The lessor holds two kinds of state, which must not be mixed. The **replicated** state consists of each lease's id,
//! granted TTL, checkpointed remaining TTL and attached keys. Every member computes the same replicated state from the
//! same log. The expiry times are **local to the leader**, whose lessor is called *primary*. Expiry never changes
//! replicated state by itself: the leader proposes a revocation, which is then applied like any other entry.
//!
//! Invariants:
//! - A key is attached to at most one lease, and that lease exists.
//! - While this lessor is primary, each lease is in the expiry queue exactly once. Otherwise the queue is empty.
//! - Responses never depend on the iteration order of a hash table, so equal logs produce equal responses.
//!
//! The lessor does not read a clock, write to disk, delete keys from the store or choose lease ids. Callers pass `now`,
//! which is the time since some fixed point on a monotonic clock.

mod attached;
mod lessor;
mod listing;
mod queue;
mod row;

use std::time::Duration;

pub use lessor::{
    Checkpoint, Error, Granted, Lessor, Options, RenewError, Renewed, Revoked, TimeToLive,
};
pub use listing::Listing;
pub use row::{RestoreError, Row};

/// The id that means "no lease".
pub const NO_LEASE: i64 = 0;

/// Largest TTL that can be granted, in seconds.
pub const TTL_MAX: i64 = 9_000_000_000;

/// How often the leader asks for expired leases.
pub const EXPIRY_PASS_INTERVAL: Duration = Duration::from_millis(500);

/// Delay before the next expiry pass if the previous one reached its limit and left expired leases behind.
pub const FULL_PASS_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum number of leases in one pass. With [`FULL_PASS_INTERVAL`], this allows 50,000 revocations per second (etcd's
/// limit is 1000). A put waits for at most one pass to be applied.
pub const EXPIRED_PER_PASS: usize = 250;

/// If an expired lease still exists after this time, its revocation is assumed to be lost, and the lease is reported as
/// expired again.
pub const EXPIRED_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Time between two checkpoints of one lease, as in etcd, see [`Options::checkpoints`].
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// The largest number of checkpoints in one proposal.
pub const CHECKPOINTS_PER_PROPOSAL: usize = 1000;

/// Returns the minimum lease TTL in seconds, derived from this member's raft timing.
///
/// The minimum is one and a half election timeouts (counted in whole ticks), rounded up, so that a leader change does
/// not outlast a lease. With etcd's defaults of 100 ms and 1000 ms, the result is 2.
///
/// # Panics
/// If `heartbeat` is zero. Configuration validation rejects that value.
pub fn min_ttl(heartbeat: Duration, election_timeout: Duration) -> i64 {
    assert!(!heartbeat.is_zero(), "the heartbeat interval must not be zero");
    let election_ticks = election_timeout.as_millis() / heartbeat.as_millis().max(1);
    let ticks = u32::try_from(3 * election_ticks / 2).unwrap_or(u32::MAX);
    let min = heartbeat.saturating_mul(ticks);
    i64::try_from(min.as_millis().div_ceil(1000)).unwrap_or(TTL_MAX)
}
