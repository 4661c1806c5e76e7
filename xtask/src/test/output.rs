//! Sends all output to a file, and only progress and failures to the terminal.

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::OnceLock;

static LOG: OnceLock<File> = OnceLock::new();

pub(super) fn path() -> PathBuf {
    crate::tools::target().join("test.log")
}

/// Creates the log file, replacing the previous run's log.
pub(super) fn open() -> Result<(), String> {
    let file = std::fs::create_dir_all(crate::tools::target()).and_then(|()| File::create(path()));
    let file = file.map_err(|error| format!("cannot create {}: {error}", path().display()))?;
    LOG.get_or_init(|| file);
    Ok(())
}

/// Logs a line, and prints it if `is_shown` is set or the log cannot be written.
pub(super) fn line(stage: &str, text: &str, is_shown: bool) {
    let line = format!("{stage:8}| {text}\n");
    let is_logged = LOG.get().is_some_and(|mut file| file.write_all(line.as_bytes()).is_ok());
    if is_shown || !is_logged {
        print!("{line}");
    }
}
