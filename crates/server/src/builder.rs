//! Settings of a member that [`Config`] does not have.

use std::fmt;
use std::io::Write;

use etched_audit::Audit;
use etched_datadir::error::StartError;
use etched_member::config::Config;

use crate::run::{self, Handle};

/// Starts a member with more than a [`Config`].
///
/// ```
/// use etched_server::{AuditLog, Builder, Config};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let dir = tempfile::tempdir()?;
/// let file = std::fs::File::create(dir.path().join("audit.log"))?;
/// let audit = AuditLog::new(file).exclude("/registry/leases/");
/// let member = Builder::new(Config::in_directory(dir.path().join("data"))).audit(audit).start()?;
/// # Ok(())
/// # }
/// ```
#[must_use]
pub struct Builder {
    config: Config,
    audit: Option<AuditLog>,
}

/// The settings of an audit log: one line of JSON for each write, refusal and login.
#[must_use]
pub struct AuditLog {
    output: Box<dyn Write + Send>,
    excluded: Vec<Vec<u8>>,
}

impl AuditLog {
    /// A thread of its own gives whole lines to `output`. If that blocks or fails, lines are dropped and counted.
    pub fn new(output: impl Write + Send + 'static) -> Self {
        Self { output: Box::new(output), excluded: Vec::new() }
    }

    /// Leaves out the changes of keys with this prefix. Refusals are still logged.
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
    /// A member with these settings.
    pub const fn new(config: Config) -> Self {
        Self { config, audit: None }
    }

    /// Makes the member write an audit log.
    pub fn audit(self, audit: AuditLog) -> Self {
        Self { audit: Some(audit), ..self }
    }

    /// Serves until SIGTERM or SIGINT, as [`run`](crate::run()) does.
    ///
    /// # Errors
    /// Why the server could not start or had to stop, in one line.
    pub fn run(self) -> Result<(), String> {
        let (config, audit) = self.open().map_err(|error| error.to_string())?;
        let end = run::run_with(config, audit.clone());
        audit.inspect(Audit::flush);
        end
    }

    /// Starts the member in this process, as [`start`](crate::start) does.
    ///
    /// # Errors
    /// [`StartError`]: one line that says why the member cannot start.
    pub fn start(self) -> Result<Handle, StartError> {
        let (config, audit) = self.open()?;
        run::start_with(config, audit)
    }

    fn open(self) -> Result<(Config, Option<Audit>), StartError> {
        let start = |log: AuditLog| Audit::start(&self.config.name, log.excluded, log.output);
        let action = "start the audit log".to_owned();
        let audit = self.audit.map(start).transpose();
        Ok((self.config, audit.map_err(|source| StartError::Io { action, source })?))
    }
}
