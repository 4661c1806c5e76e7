//! The networking code that a member and the gRPC proxy share: sockets, TLS, HTTP/2 and gRPC framing.
//!
//! ```text
//! tcp ──> tls_accept ──> gather_writes ──> http2 ──> grpc, or plain HTTP ──> the application's service
//! ```
//!
//! This crate depends on neither the member nor the store.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

pub mod browser;
pub mod budget;
pub mod command_line;
pub mod descriptors;
pub mod gather_writes;
pub mod grpc;
pub mod http2;
pub mod origin;
pub mod plain;
pub mod pprof;
pub mod read_ahead;
mod reverse_dns;
pub mod systemd;
pub mod tcp;
pub mod tls_accept;
