//! Carries raft messages between members using etcd's rafthttp protocol, so etcd and etched can be members of one
//! cluster.
//!
//! ```text
//!                  ┌ MsgApp ────> queue ─> response to GET /raft/stream/msgapp/<id>  ┐
//! send ──> peer ───┼ other ─────> queue ─> response to GET /raft/stream/message/<id> ├─> peer: Raft::process
//!                  └ no stream ─> queue ─> POST /raft, four at a time                ┘
//! send_snapshot ─────────────────────────> POST /raft/snapshot ──> peer: Raft::receive_snapshot
//! ```
//! The receiver opens the connection: each member requests two streams from every peer, and reconnects when one ends.
//! Messages lost with a connection are not resent. Raft expects a lossy network, and is notified through
//! [`Raft::report_unreachable`].
//!
//! Invariants: [`Transport::send`] never blocks. Each peer has separate queues and tasks, so a slow peer cannot delay
//! another. No message is sent twice, even after a failed connection or POST. Every queue and every received message is
//! bounded. Memory is allocated for bytes that have arrived, never for a length that a peer announces.
//!
//! This crate contains no consensus logic: it reads only the sender, receiver and type of a message. The server is
//! responsible for the peer port's listener and certificates, and for the port's other HTTP paths.

mod client_tls;
mod codec;
mod connect;
mod error;
#[cfg(test)]
mod fuzz_tests;
mod handler;
mod identity;
mod idle;
mod link;
mod local;
pub mod metrics;
mod packet_loss;
mod peer;
mod pipeline;
mod probe;
mod raft;
mod redial;
mod request;
mod request_body;
mod resolver;
mod routes;
mod snapshot;
mod stream_reader;
mod stream_writer;
mod tcp;
#[cfg(test)]
mod tests;
mod transport;
mod url;
mod version;
mod wire;

pub use client_tls::ClientTls;
pub use codec::{DecodeError, ENTRIES_MAX, MESSAGE_BYTES_MAX};
pub use connect::Dialer;
pub use error::Error;
pub use handler::{Body, POSTED_BYTES_MAX, RaftStream};
pub use identity::{RESPONDER, Recipient};
pub use idle::{IO_TIMEOUT, IdleTimeout};
pub use local::Config;
pub use packet_loss::shorten_retransmission_timeouts;
pub use pipeline::PIPELINE_QUEUE_MAX;
pub use raft::{MessageRefused, Raft, SnapshotRefused};
pub use request::{Download, RESPONSE_BYTES_MAX};
pub use snapshot::{SNAPSHOT_MESSAGE_BYTES_MAX, SnapshotBody, SnapshotSource};
pub use stream_writer::{APPENDS_BYTES_MAX, MESSAGES_BYTES_MAX, STREAM_QUEUE_MAX};
pub use tcp::connect_tcp;
pub use transport::Transport;
pub use url::peer_urls;
