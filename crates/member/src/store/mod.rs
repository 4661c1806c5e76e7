//! The store's file: flushing, compaction, upkeep, and reading old events.
//!
//! A job gets only the handles that it needs. `start::tasks` hands them out, and cancels the job when the member stops.

pub(crate) mod auto_compaction;
pub mod compaction;
pub mod flush;
pub mod state;
pub(crate) mod upkeep;
pub mod watch_catch_up;
