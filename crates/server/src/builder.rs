//! A shorthand for filling in a [`Config`] and starting a member with it.

use std::fs::{File, TryLockError};

use etched_settings::{AuditLog, Config, Gate};

use crate::error::{Error, ErrorKind};
use crate::run::{self, Handle};

/// Sets fields of a [`Config`] in one expression, and starts a member with it.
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
}

impl Builder {
    /// Creates a builder for a member with these settings.
    pub const fn new(config: Config) -> Self {
        Self { config }
    }

    /// Sets [`Config::audit`].
    pub fn audit(mut self, audit: AuditLog) -> Self {
        self.config.audit = Some(audit);
        self
    }

    /// Sets [`Config::memory_limit`].
    pub const fn memory_limit(mut self, bytes: usize) -> Self {
        self.config.memory_limit = Some(bytes);
        self
    }

    /// Switches one of [`Config::gates`] on or off.
    pub const fn gate(mut self, gate: Gate, enabled: bool) -> Self {
        self.config.gates.set(gate, enabled);
        self
    }

    /// Like [`start`](crate::start), but does not wait for a data directory that another server is using.
    ///
    /// # Errors
    /// Returns [`ErrorKind::DirectoryInUse`] in that case, and otherwise the errors of `start`.
    pub fn start(self) -> Result<Handle, Error> {
        refuse_used_directory(&self.config)?;
        run::start(self.config)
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
