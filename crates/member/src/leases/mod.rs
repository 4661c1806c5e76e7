//! Renews leases. Only the leader can do that.
//!
//! ```text
//! stream: order of one client's responses ──> queue, rounds: many leases together ──> do I lead? yes: local
//!                                                                                          └── no: forward
//! ```
//! A renewal that arrives in time keeps its lease, whatever it waits for:
//! 1. The leader extends a lease as soon as its renewal arrives. A former leader harms nobody with that.
//! 2. It answers after a quorum has confirmed it. That needs no disk, and does not wait for apply.
//! 3. No lease expires while its renewal may still be unread ([`pulse`]).
//!
//! A new leader cannot expire a renewed lease too early. It gives each lease its full time from the moment when it
//! begins to lead, and that moment cannot be before the confirmation of this leader.

pub mod forward;
pub mod local;
pub mod pulse;
mod rounds;
pub mod stream;
pub(crate) mod table;

pub use crate::leases::table::renewal_queue::RenewedTtl;
