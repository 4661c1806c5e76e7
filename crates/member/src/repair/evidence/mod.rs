//! What a member knows about damage, log histories and removals.

pub mod damage;
pub mod files;
pub(crate) mod first_contact;
pub(crate) mod forks;
pub mod history;
pub mod removed_members;
pub mod repair_state;
pub(crate) mod rolling;
pub mod unknown_peers;
