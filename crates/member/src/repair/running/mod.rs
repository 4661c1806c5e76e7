//! Detects damaged and diverged data, and helps peers that have such data.
//!
//! ```text
//! damage: a start fails, a read fails, compare ─┬─ the store: the member keeps its id and its log ──> donor, store
//!                                               └─ the log, or no data: it has forgotten promises ──> join, promote
//! sound data that differ: history, verdict ──> the member stops, and changes no file
//! ```
//! Data are replaced only if they are missing or proven bad. A member does not run during its repair, so it neither
//! votes nor serves requests. That side of a repair is in [`standby`](crate::repair::standby).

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
