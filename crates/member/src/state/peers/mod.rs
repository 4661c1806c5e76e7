//! The handles through which a member reaches the others, and what it has received from them.

pub mod ask;
pub mod calls;
pub mod message_budget;
pub mod network;
pub mod received_snapshots;
