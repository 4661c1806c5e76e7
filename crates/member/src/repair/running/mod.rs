//! Detects damaged or diverged data on a running member, and helps peers to repair theirs.
//!
//! ```text
//! damaged database file ──> the member keeps its id and its WAL ──> donor, store
//! damaged WAL, or no data ──> the member has lost its votes, and needs a new id ──> join, promote
//! intact data that differs ──> history, verdict ──> the member stops, and changes no file
//! ```
//! Damage is found by a failed startup, a failed read or a hash comparison. Data is replaced only if it is missing or
//! proven bad. A member does not run during its repair, so it neither votes nor serves requests. The code that runs on
//! the member being repaired is in [`standby`](crate::repair::standby).

pub(crate) mod compare;
pub mod donor;
pub(crate) mod first_contact;
pub(crate) mod full_member;
pub(crate) mod join;
pub(crate) mod monitor;
pub mod promote;
mod sender;
pub mod serve;
pub mod store;
mod verdict;
