//! What a member knows about damage, log histories and removals, and the protocol for sharing it with peers.

pub mod callers;
pub mod damage;
pub mod files;
pub(crate) mod first_contact;
pub(crate) mod forks;
pub mod history;
pub mod protocol;
pub mod refusal;
pub mod removals;
pub mod repair_state;
pub(crate) mod rolling;
pub mod survey;
pub mod ticket;
