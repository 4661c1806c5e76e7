//! Makes a running member of a data directory.

pub mod bootstrap;
pub mod supervisor;
pub mod tasks;
pub mod visibility;
