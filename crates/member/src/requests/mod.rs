//! Requests that need more than one proposal or read: compactions, downgrades, renewals of leases, and changes of the members.

pub mod compaction;
pub mod downgrade;
pub mod leader;
pub mod leases;
pub mod member_changes;
pub(crate) mod proposer;
