//! Members with real sockets between them.

mod dials;
mod distance;
mod identity;
pub(crate) mod member;
mod refusals;
mod secured;
mod snapshots;
mod streams;
