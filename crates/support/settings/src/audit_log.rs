//! Where a member's audit log goes, and what it leaves out. `etched_audit` writes the lines.

use std::fmt;
use std::io::{self, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The settings of an audit log, which records one line of JSON for each write, rejected request and login. Clones
/// write to the same output, so a member that is restarted with the same settings continues its log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct AuditLog {
    output: SharedOutput,
    excluded: Vec<Vec<u8>>,
}

impl AuditLog {
    /// Creates settings for an audit log that is written to `output`. A dedicated thread writes whole lines. If
    /// `output` blocks or fails, lines are dropped and counted.
    pub fn new(output: impl Write + Send + 'static) -> Self {
        Self { output: SharedOutput(Arc::new(Mutex::new(output))), excluded: Vec::new() }
    }

    /// Excludes changes to keys with this prefix. Rejected requests are still logged.
    pub fn exclude(mut self, prefix: impl Into<Vec<u8>>) -> Self {
        self.excluded.push(prefix.into());
        self
    }

    /// Returns the excluded prefixes.
    pub fn excluded(&self) -> &[Vec<u8>] {
        &self.excluded
    }

    /// Returns a writer to the output.
    pub fn output(&self) -> Box<dyn Write + Send> {
        Box::new(self.output.clone())
    }
}

#[derive(Clone)]
struct SharedOutput(Arc<Mutex<dyn Write + Send>>);

impl SharedOutput {
    fn lock(&self) -> MutexGuard<'_, dyn Write + Send + 'static> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Write for SharedOutput {
    /// Writes all `lines` under one lock, so that the lines of two members never mix.
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        self.lock().write_all(lines).map(|()| lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.lock().flush()
    }
}

impl PartialEq for SharedOutput {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for SharedOutput {}

impl fmt::Debug for SharedOutput {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("..")
    }
}
