//! Clients of other etcd clusters: one copies their data, one finds the members of a new cluster.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

pub mod channel;
pub mod discovery;
pub mod endpoint;
pub mod metrics_page;
