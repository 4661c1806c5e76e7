//! The settings of a member, with their defaults.
//!
//! ```text
//! flags, variables, config file ──> etched_server_flags ──┐
//! a program that embeds a member ───────────────────┴──> Config ──> etched_server ──> etched_member
//! ```
//! [`Config`] is the only way to configure a member. This crate parses no text and opens no file.

mod audit_log;
mod config;
mod gate;
mod secrets;
mod shared;

pub use audit_log::AuditLog;
pub use config::{
    AutoCompaction, Config, Listen, ListenAddress, QUOTA_BYTES_DEFAULT, Tls, TracingConfig,
    wal_options,
};
pub use gate::{Gate, Gates};
pub use secrets::{JoinSecret, RootPassword};
