//! Renews leases. Only the leader can do this.
//!
//! ```text
//! stream (orders one client's responses) ──> queue, rounds (batch many leases) ─┬─ on the leader: local
//!                                                                               └─ on a follower: forward
//! ```
//! A renewal that arrives in time keeps its lease alive, however long it then has to wait:
//! 1. The leader extends a lease as soon as the renewal arrives. This is harmless even if it has been deposed.
//! 2. The leader responds once a quorum has confirmed its leadership. This needs no disk I/O and does not wait for
//!    apply.
//! 3. No lease expires while a renewal for it may still be unread ([`pulse`]).
//!
//! A new leader cannot expire a renewed lease too early. It gives each lease its full TTL from the moment it takes
//! over, which cannot precede the previous leader's confirmation.

pub mod forward;
pub mod local;
pub mod pulse;
mod rounds;
pub mod stream;
pub mod table;

pub use crate::leases::table::RenewedTtl;
