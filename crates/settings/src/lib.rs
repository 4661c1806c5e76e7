//! The settings of a member, with their defaults.
//!
//! ```text
//! flags, variables, config file ──> etched_config ──┐
//! a program that embeds a member ───────────────────┴──> Config ──> etched_server ──> etched_member
//! ```
//! [`Config`] is the only way to configure a member. This crate neither parses nor validates the values.

mod config;
mod gate;

pub use config::{
    AutoCompaction, Config, Feature, Listen, ListenAddress, QUOTA_BYTES_DEFAULT, RootPassword, Tls,
    TracingConfig, wal_options,
};
pub use gate::Gate;
