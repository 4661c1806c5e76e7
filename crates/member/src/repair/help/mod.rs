//! How a running member helps a peer that is being repaired. [`serve`] routes the peer's requests.
//!
//! ```text
//! damaged database file ──> the peer keeps its id and its WAL ──> donor
//! damaged WAL, or no data ──> the peer has lost its votes, and needs a new id ──> admit, promote
//! ```

pub(crate) mod admit;
pub mod donor;
pub mod promote;
mod sender;
pub mod serve;
