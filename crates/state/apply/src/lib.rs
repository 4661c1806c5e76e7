//! Applies committed raft entries to the replicated state: decodes each request, executes it and builds its response.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

pub mod applier;
pub mod entry;
pub mod error;
pub mod expiry;
pub mod fatal;
pub mod quota;
pub mod raft_request;
pub mod response;
pub mod state;
pub mod users;
pub mod v2_request;
