//! The server's settings, read from arguments, environment variables or a config file.
//!
//! ```text
//! arguments ─────────────────┐
//! ETCD_* ──> environment ────┼──> sources ──> Values ──> Settings
//! file ────> config_file ────┘
//! ```
//!
//! Names, defaults, syntax and error messages are etcd's, so that scripts and unit files work unchanged. The server starts
//! from [`Settings`]. `etchedutl migrate` uses [`review`] to check a member's settings without starting it.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

pub mod arguments;
pub mod bootstrap;
pub mod config_file;
pub mod environment;
pub mod feature_gates;
pub mod flags;
mod ignored;
pub mod initial_cluster;
pub mod old_etcd_settings;
pub mod review;
pub mod settings;
pub mod sources;
mod text;
pub mod values;
mod yaml;

pub use settings::Settings;
