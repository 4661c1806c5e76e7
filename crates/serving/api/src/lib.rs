//! A member's API: gRPC, the JSON gateway, and the plain HTTP endpoints.
//!
//! ```text
//! http2 ──> grpc (framing) ──> v3rpc (services) ──> member
//! HTTP/1 ──> http ──> gateway (JSON) ──^
//! ```

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

mod activity;
mod admission;
pub mod connection;
pub mod gateway;
pub mod http;
pub mod kept_state;
pub mod serving;
mod spill_file;
pub mod state;
mod tonic_services;
pub mod v3rpc;
