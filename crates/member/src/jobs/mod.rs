//! Work that a member does without a request: compaction, upkeep, and the version of the cluster.
//!
//! A job gets only the handles that it needs. `start::tasks` hands them out, and cancels the job when the member stops.

pub(crate) mod auto_compaction;
pub mod peer_versions;
pub(crate) mod upkeep;
pub(crate) mod version_monitor;
