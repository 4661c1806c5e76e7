//! Work that a member does without a request: compaction, upkeep, and the version of the cluster.

pub mod compaction;
pub mod peer_versions;
pub mod upkeep;
pub mod version_monitor;
