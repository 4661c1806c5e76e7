//! The command line that `/debug/vars` and `/debug/pprof/cmdline` show.
//!
//! Only the program knows which of its arguments are secret. Unless it provides them, the pages show just its name.

use std::sync::OnceLock;

static SHOWN: OnceLock<Vec<String>> = OnceLock::new();

/// Provides the program's name and its arguments, which must contain no secret. Only the first call has an effect.
pub fn show_command_line(words: Vec<String>) {
    SHOWN.get_or_init(|| words);
}

/// Returns the words to show.
pub fn shown() -> &'static [String] {
    let name = || std::env::args_os().take(1).map(|name| name.to_string_lossy().into_owned());
    SHOWN.get_or_init(|| name().collect())
}
