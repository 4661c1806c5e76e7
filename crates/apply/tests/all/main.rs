//! The integration tests of this crate that can share a process. One program builds faster than many.

#[path = "../support/mod.rs"]
mod support;

mod applier;
mod users;
