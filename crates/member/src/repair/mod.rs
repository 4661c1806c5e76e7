//! Finds damaged and different data, and helps other members that have some.
//!
//! ```text
//! damage: a start fails, a read fails, compare ─┬─ the store: the member keeps its id and its log ──> donor, store
//!                                               └─ the log, or no data: it has forgotten promises ──> join, promote
//! sound data that differ: history, verdict ──> the member stops, and changes no file
//! ```
//! Data are replaced only if they are proven bad, or if there are none. The member does not run during a repair, so it
//! neither votes nor answers. [`standby`](crate::standby) has its side.

pub mod callers;
pub(crate) mod compare;
pub mod damage;
pub mod donor;
pub mod files;
pub(crate) mod forks;
pub(crate) mod hasher;
pub mod history;
pub(crate) mod join;
pub(crate) mod monitor;
pub mod promote;
pub mod protocol;
pub mod refusal;
pub mod removals;
mod rolling;
mod sender;
pub mod serve;
pub mod state;
pub mod store;
pub mod survey;
pub mod ticket;
mod verdict;
