//! The input and the result of a review of settings.

use std::path::PathBuf;
use std::time::Duration;

/// The result of reviewing a settings file.
#[derive(Debug, Clone, Default)]
pub struct Review {
    /// Why the server would not start.
    pub refused: Vec<String>,
    /// Why the server would start, but reject a whole class of connections that etcd accepts.
    pub lockouts: Vec<String>,
    /// A requirement on other members that could not be verified, because they were not contacted. The server starts if
    /// those members are all stopped.
    pub condition: Option<String>,
    /// The warnings that the server would log, and notes on what could not be checked.
    pub notes: Vec<String>,
    /// The settings in the file that etched supports but etcd does not.
    pub etched_only: Vec<String>,
    /// The member's settings, or `None` if they are rejected.
    pub member: Option<MemberSettings>,
}

/// The settings that matter for a migration.
#[derive(Debug, Clone)]
pub struct MemberSettings {
    /// `--data-dir`, if the file sets it. Otherwise a systemd unit may set it.
    pub data_dir: Option<PathBuf>,
    /// `--wal-dir`.
    pub wal_dir: Option<PathBuf>,
    /// Whether the settings come from a config file, so that flags have no effect.
    pub has_config_file: bool,
    /// Whether `ETCD_FEATURE_GATES` is set, in which case passing `--feature-gates` as well would be an error.
    pub has_gates_variable: bool,
    /// Whether `ETCD_ROOT_PASSWORD` or `ETCD_ROOT_PASSWORD_FILE` is set.
    pub has_root_password: bool,
    /// Whether etcd serves the v2 API with these settings.
    pub serves_v2: bool,
    /// The storage quota. `None` means unlimited.
    pub quota_bytes: Option<u64>,
    /// `--heartbeat-interval` and `--election-timeout`.
    pub timing: (Duration, Duration),
}

/// The etcd data directory to check against. It overrides the directory in the settings.
#[derive(Debug, Clone)]
pub struct Directory {
    /// `--data-dir`.
    pub data_dir: PathBuf,
    /// `--wal-dir`.
    pub wal_dir: Option<PathBuf>,
    /// Whether the directory is a copy for a rehearsal, in which case no other member is contacted.
    pub is_copy: bool,
}
