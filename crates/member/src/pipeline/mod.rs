//! The way of an entry: raft, the log, apply, and the store's file.

pub(crate) mod apply;
pub mod flush;
pub mod peers;
pub mod publish;
pub mod raft;
pub mod root_user;
pub mod watch_catch_up;
