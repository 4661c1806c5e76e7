//! Lets `etchedutl migrate` ask what the server makes of a member's settings.
//!
//! Only the package of the server can read settings, and that package depends on the crate of the tool. So the program
//! `etchedutl` installs the server's functions here before it runs a command.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

/// What the server makes of a file with settings.
#[derive(Debug, Clone, Default)]
pub struct Review {
    /// Why the server would not start.
    pub refused: Vec<String>,
    /// Warnings of the server, and what could not be checked.
    pub notes: Vec<String>,
    /// The settings in the file that only etched knows.
    pub own: Vec<String>,
    /// None if the settings are refused.
    pub member: Option<MemberSettings>,
}

/// The settings that matter for a move.
#[derive(Debug, Clone)]
pub struct MemberSettings {
    /// `--data-dir`, if the file has it. Otherwise it may be in a unit of systemd.
    pub data_dir: Option<PathBuf>,
    /// `--wal-dir`.
    pub wal_dir: Option<PathBuf>,
    /// Whether the settings come from a config file, so that flags have no effect.
    pub has_config_file: bool,
    /// Whether etcd serves the v2 API with these settings.
    pub serves_v2: bool,
    /// None is no limit.
    pub quota_bytes: Option<u64>,
    /// `--heartbeat-interval` and `--election-timeout`.
    pub timing: (Duration, Duration),
}

/// The server's functions.
#[derive(Debug, Clone, Copy)]
pub struct Reviewer {
    /// Reads a config file, a file of variables or a static pod. Fails if the file is none of these.
    pub review: fn(&Path) -> Result<Review, String>,
    /// Names all settings that only etched knows.
    pub own_settings: fn() -> Vec<String>,
}

/// Set once by the program.
pub static REVIEWER: OnceLock<Reviewer> = OnceLock::new();
