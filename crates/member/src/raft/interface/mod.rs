//! What other threads send to the raft thread, and what they may know of it.

pub mod event;
pub mod handle;
pub mod inbox;
pub(crate) mod lost_entries;
pub(crate) mod pauses;
pub mod status;
