//! Starts a member after validating its settings, including settings that are not part of [`Config`].

use std::fmt;
use std::fs::{File, TryLockError};
use std::io::Write;
use std::time::Duration;

use etched_audit::Audit;
use etched_datadir::error::StartError;
use etched_member::repair::protocol::ticket::JoinSecret;
use etched_member::state::config::{Config, Feature};
use etched_member::state::gate::Gate;

use crate::error::{Error, ErrorKind};
use crate::run::{self, ExtraConfig, Handle};

/// The longest election timeout, as in etcd.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(50);

/// A builder for starting a member. Unlike [`start`](crate::start), it validates the settings first, and does not wait
/// for a data directory that another server is using.
///
/// ```
/// use etched_server::{AuditLog, Builder, Config, Gate};
///
/// #[tokio::main(flavor = "current_thread")]
/// async fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let dir = tempfile::tempdir()?;
///     let file = std::fs::File::create(dir.path().join("audit.log"))?;
///     let member = Builder::new(Config::in_directory(dir.path().join("data")))
///         .gate(Gate::AutoDefrag, false)
///         .audit(AuditLog::new(file).exclude("/registry/leases/"))
///         .start()?;
///     member.ready().await?;
///     member.shutdown().await;
///     Ok(())
/// }
/// ```
#[must_use]
pub struct Builder {
    config: Config,
    audit: Option<AuditLog>,
    join_secret: Option<JoinSecret>,
    memory_limit: Option<usize>,
}

/// The settings of an audit log, which records one line of JSON for each write, rejected request and login.
#[must_use]
pub struct AuditLog {
    output: Box<dyn Write + Send>,
    excluded: Vec<Vec<u8>>,
}

impl AuditLog {
    /// Creates settings for an audit log that is written to `output`. A dedicated thread writes whole lines. If
    /// `output` blocks or fails, lines are dropped and counted.
    pub fn new(output: impl Write + Send + 'static) -> Self {
        Self { output: Box::new(output), excluded: Vec::new() }
    }

    /// Excludes changes to keys with this prefix. Rejected requests are still logged.
    pub fn exclude(mut self, prefix: impl Into<Vec<u8>>) -> Self {
        self.excluded.push(prefix.into());
        self
    }
}

impl fmt::Debug for AuditLog {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("AuditLog").field("excluded", &self.excluded).finish_non_exhaustive()
    }
}

impl Builder {
    /// Creates a builder for a member with these settings.
    pub const fn new(config: Config) -> Self {
        Self { config, audit: None, join_secret: None, memory_limit: None }
    }

    /// Makes the member write an audit log.
    pub fn audit(self, audit: AuditLog) -> Self {
        Self { audit: Some(audit), ..self }
    }

    /// Sets the secret for [`Gate::AutoJoin`]. Only members with the same secret are admitted.
    pub fn join_secret(self, secret: impl AsRef<[u8]>) -> Self {
        Self { join_secret: Some(JoinSecret::new(secret.as_ref())), ..self }
    }

    /// Sizes this member's queues and caches for a memory limit of `bytes`, as `GOMEMLIMIT` does for all members in the
    /// process. If the process has a lower limit, that limit applies.
    pub fn memory_limit(self, bytes: usize) -> Self {
        Self { memory_limit: Some(bytes), ..self }
    }

    /// Switches a feature gate on or off.
    pub fn gate(mut self, gate: Gate, enabled: bool) -> Self {
        self.config.features.push(Feature::of(gate, enabled));
        self
    }

    /// Runs the member until SIGTERM or SIGINT, like [`run`](crate::run()). If the data directory is in use, waits
    /// until the directory is released, as etcd does.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Settings`] for invalid settings, and [`ErrorKind::Other`] if the server could not start or
    /// had to stop.
    pub fn run(self) -> Result<(), Error> {
        let (config, extras) = self.open()?;
        let result = run::run_with(config, extras.clone());
        extras.audit.inspect(Audit::flush);
        result.map_err(|reason| Error::new(ErrorKind::Other, reason))
    }

    /// Starts the member in this process. Use [`Handle::ready`] to wait until it serves clients.
    ///
    /// # Errors
    /// Fails if the settings are invalid, the data directory is in use, or the member cannot start for another reason.
    pub fn start(self) -> Result<Handle, Error> {
        refuse_used_directory(&self.config)?;
        let (config, extras) = self.open()?;
        Ok(run::start_with(config, extras)?)
    }

    fn open(self) -> Result<(Config, ExtraConfig), Error> {
        check(&self.config).map_err(|reason| Error::new(ErrorKind::Settings, reason))?;
        let start = |log: AuditLog| Audit::start(&self.config.name, log.excluded, log.output);
        let action = "start the audit log".to_owned();
        let audit = self.audit.map(start).transpose();
        let audit = audit.map_err(|source| StartError::Io { action, source })?;
        let Self { config, join_secret, memory_limit, .. } = self;
        Ok((config, ExtraConfig { audit, join_secret, memory_limit, ..ExtraConfig::default() }))
    }
}

/// Validates a [`Config`] by the same rules as the command line.
fn check(config: &Config) -> Result<(), &'static str> {
    if config.heartbeat_interval < Duration::from_millis(1) {
        Err("heartbeat_interval must be at least 1 ms")
    } else if config.election_timeout < config.heartbeat_interval.saturating_mul(5) {
        Err("election_timeout must be at least 5 times heartbeat_interval")
    } else if config.election_timeout > ELECTION_TIMEOUT_MAX {
        Err("election_timeout must be at most 50 s")
    } else if config.compact_hash_check_time.is_zero() {
        Err("compact_hash_check_time must not be zero")
    } else if config.tracing.as_ref().is_some_and(|tracing| tracing.samples_per_million > 1_000_000)
    {
        Err("samples_per_million must be at most a million")
    } else if config.has(Gate::LeaseCheckpointPersist) && !config.has(Gate::LeaseCheckpoint) {
        Err("the gate LeaseCheckpointPersist needs the gate LeaseCheckpoint")
    } else {
        Ok(())
    }
}

/// Fails if a running etched or etcd server has locked the database file.
fn refuse_used_directory(config: &Config) -> Result<(), Error> {
    // If the file cannot be opened, startup reports that later.
    let Ok(file) = File::open(config.paths().store) else { return Ok(()) };
    if matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
        let reason =
            format!("another server uses the data directory {}", config.data_dir.display());
        return Err(Error::new(ErrorKind::DirectoryInUse, reason));
    }
    Ok(())
}
