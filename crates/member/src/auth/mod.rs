//! Authenticates callers, checks their permissions, and creates the root user.

pub mod callers;
mod current_rights;
pub mod exposure;
pub mod root_user;
