//! The integration tests that can share a process. One test binary builds faster than many.

#[path = "../common/mod.rs"]
mod common;

mod damage;
mod fixtures;
mod robustness;
mod round_trip;
