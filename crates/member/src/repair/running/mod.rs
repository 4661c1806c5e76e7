//! Finds damaged and different data, and helps other members that have some.
//!
//! ```text
//! damage: a start fails, a read fails, compare ─┬─ the store: the member keeps its id and its log ──> donor, store
//!                                               └─ the log, or no data: it has forgotten promises ──> join, promote
//! sound data that differ: history, verdict ──> the member stops, and changes no file
//! ```
//! Data are replaced only if they are proven bad, or if there are none. The member does not run during a repair, so it
//! neither votes nor answers. [`standby`](crate::repair::standby) has its side.

pub(crate) mod compare;
pub mod donor;
pub(crate) mod full_member;
pub(crate) mod join;
pub(crate) mod monitor;
pub mod promote;
mod sender;
pub mod serve;
pub mod store;
mod verdict;
