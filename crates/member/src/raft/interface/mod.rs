//! The interface between the raft thread and other threads: events and status.

pub mod event;
pub mod handle;
pub mod inbox;
pub(crate) mod lost_entries;
pub(crate) mod pauses;
pub mod status;
