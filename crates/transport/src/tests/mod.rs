//! Members with real sockets between them.

mod distance;
mod identity;
pub(crate) mod member;
mod refusals;
mod secured;
mod snapshots;
mod streams;
