//! The database file: flushing, compaction and automatic maintenance.
//!
//! Each job receives only the handles that it needs. `start::tasks` passes the handles to the job, and cancels the job
//! when the member stops.

pub(crate) mod auto_compaction;
pub mod compaction;
pub mod database;
pub mod flush;
pub(crate) mod upkeep;
