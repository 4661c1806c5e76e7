//! The database file: flushing, compaction and upkeep.
//!
//! A job gets only the handles that it needs. `start::tasks` hands them out, and cancels the job when the member stops.

pub(crate) mod auto_compaction;
pub mod compaction;
pub mod database;
pub mod flush;
pub(crate) mod upkeep;
