//! etcd-compatible proxies, which run between clients and a cluster.
//!
//! ```text
//! gateway:    client ── TCP ──> one of the endpoints
//! grpc:       clients ── gRPC ──> the cluster, over shared watches and streams
//! discovery:  domain ── SRV records ──> endpoints
//! ```
//! The `etched` binary parses the flags, and prints the error if a proxy fails to start.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

pub mod discovery;
pub mod gateway;
pub mod grpc;

/// The reason why a proxy failed to start, as the exact text to print to stdout or stderr.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartError {
    Stdout(String),
    Stderr(String),
}

impl StartError {
    /// Creates an error that prints one line to stderr.
    pub fn line(text: impl std::fmt::Display) -> Self {
        Self::Stderr(format!("{text}\n"))
    }
}
