//! Makes the tests of every crate use the same features of the shared libraries. This crate has no code.
//!
//! Cargo resolves features for the selected packages only. Without this dev-dependency, `cargo test -p CRATE` would
//! compile the libraries again with fewer features than `cargo test`. `cargo xtask tidy` reports any feature that is
//! missing from this crate.
