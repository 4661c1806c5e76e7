//! The integration tests of this crate that can share a process. One program builds faster than many.

#[path = "../common/mod.rs"]
mod common;

mod damage;
mod fixtures;
mod robustness;
mod round_trip;
