//! Starts a member from a data directory.

pub mod bootstrap;
pub mod preflight;
pub mod supervisor;
pub mod tasks;
pub mod visibility;
