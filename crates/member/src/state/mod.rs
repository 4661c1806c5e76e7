//! What the threads of a member share: settings, queues, status, and the records of repairs. It starts no work.

pub mod access;
pub mod background;
pub mod callers;
pub(crate) mod checkpoint_log;
pub mod clock;
pub mod config;
pub(crate) mod disk_state;
pub(crate) mod file_sizes;
pub mod flush_queue;
pub mod gate;
pub(crate) mod leases;
pub mod lifecycle;
pub mod member;
pub mod network_thread;
mod older_members;
pub mod older_releases;
pub mod own_alarm;
pub mod own_version;
pub mod peers;
pub mod raft;
pub mod removals;
pub(crate) mod renewal_queue;
pub mod repair;
pub(crate) mod report;
pub mod request_id;
pub mod spans;
pub(crate) mod store;
