//! Members with real sockets between them.

mod identity;
pub(crate) mod member;
mod refusals;
mod slow_peers;
mod snapshots;
mod streams;
mod tls;
mod unreachable_peers;
