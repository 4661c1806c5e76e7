//! What a member and the gRPC proxy both need to serve clients: sockets, TLS, HTTP/2 and the framing of gRPC.
//!
//! ```text
//! tcp ──> tls_accept ──> gather_writes ──> http2 ──> grpc, or plain HTTP ──> a service of the caller
//! ```
//! It knows no member and no store.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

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
