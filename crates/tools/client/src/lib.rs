//! The shared client for connecting to etcd clusters: endpoints, TLS, login, failover and error classification.
//!
//! ```text
//! ClientConfig ──> Client ──connect──> Channel ──> tonic's generated clients
//! ```
//! A [`Channel`] is one connection to one member, and never reconnects. A caller therefore knows which responses come
//! from the same member. This crate depends on neither the store nor raft.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

mod access;
mod channel;
mod client;
pub mod endpoint;
mod error;
mod members;
pub mod metrics_page;
pub mod srv;
mod watch;

pub use access::{ClientConfig, Timeouts};
pub use channel::{Channel, ClusterStatus};
pub use client::Client;
pub use error::{Error, NoResponse, Outage, is_too_large};
pub use etched_transport::connect_tcp;
pub use members::MemberChannel;
pub use watch::{Watch, WatchError};
