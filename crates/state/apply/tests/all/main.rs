//! The integration tests that can share a process. One test binary builds faster than many.

#[path = "../support/mod.rs"]
mod support;

mod applier;
mod users;
