//! The outputs of the audit log. It supports the same outputs as the server log, but files are always rotated.

use std::io::{self, Write};

use super::Level;
use super::output::{Output, OutputError, Sink};
use super::rotate::Rotation;

/// The flags of the audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditOptions {
    /// The destinations of the audit log.
    pub outputs: Vec<Output>,
    /// Rotation of the files among the outputs.
    pub rotation: Rotation,
    /// Key prefixes to exclude from the audit log.
    pub excluded: Vec<String>,
}

impl AuditOptions {
    /// Opens the outputs, and returns a writer that writes to all of them.
    ///
    /// # Errors
    /// [`OutputError`] if an output cannot be opened.
    pub fn open(&self) -> Result<impl Write + Send + use<>, OutputError> {
        let open = |output: &Output| {
            // Do not rotate anything but a regular file: a pipe, a device or a symbolic link must not be renamed.
            let is_special = matches!(output, Output::File(path)
                if path.symlink_metadata().is_ok_and(|metadata| !metadata.is_file()));
            Sink::open(output, (!is_special).then_some(self.rotation))
        };
        Ok(Sinks(self.outputs.iter().map(open).collect::<Result<_, _>>()?))
    }
}

struct Sinks(Vec<Sink>);

impl Write for Sinks {
    /// Writes whole lines to each output. Fails if one of them fails.
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let mut result = Ok(lines.len());
        for sink in &mut self.0 {
            let written = match sink {
                Sink::Journal(_) => lines
                    .split_inclusive(|byte| *byte == b'\n')
                    .try_for_each(|line| sink.try_write(Level::Info, None, line)),
                _ => sink.try_write(Level::Info, None, lines),
            };
            result = written.and(result);
        }
        result
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
