//! Authenticates callers, checks their permissions, and creates the user root.

pub mod callers;
mod current_rights;
pub mod root_user;
