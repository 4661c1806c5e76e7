//! Detects whether stderr is an interactive terminal. If so, the log defaults to the console format instead of etcd's
//! JSON. `--log-format` overrides this.
//!
//! A TTY alone is not enough: a detached `docker run -t`, test harnesses and supervisors allocate one only to collect
//! output. Such a TTY has no window size.

use std::env;
use std::io::{IsTerminal, Write as _, stderr, stdout};

use etched_system::has_window;

use etched_command_line::secrets::hide_credentials;
use etched_logging::Format;

/// Whether a person at a terminal reads stderr.
pub(crate) fn is_interactive() -> bool {
    let variable = |name| env::var(name).unwrap_or_default();
    stderr().is_terminal()
        && has_window(stderr())
        && is_interactive_env(&variable("TERM"), &variable("CI"))
}

/// The default log format: text on an interactive terminal, and JSON otherwise.
pub(crate) fn default_format() -> Format {
    if is_interactive() { Format::Console } else { Format::Json }
}

/// Prints to stderr without the credentials of URLs, ignoring errors such as a closed stream.
pub(crate) fn print_err(text: &str) {
    let _ = stderr().write_all(hide_credentials(text).as_bytes());
}

/// Prints to stdout, ignoring errors such as a broken pipe (`| head`).
pub(crate) fn print_out(text: &str) {
    let _ = stdout().write_all(text.as_bytes());
}

/// Whether `TERM` and `CI` indicate an interactive session. `NO_COLOR` is ignored, because the log has no colours.
fn is_interactive_env(term: &str, ci: &str) -> bool {
    !matches!(term, "" | "dumb") && matches!(ci, "" | "0" | "false")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn term_and_ci_variables_decide_interactivity() {
        for (term, ci, expected) in [
            ("xterm-256color", "", true),
            ("xterm", "false", true),
            ("xterm", "true", false),
            ("dumb", "", false),
            ("", "", false),
        ] {
            assert_eq!(is_interactive_env(term, ci), expected, "TERM={term} CI={ci}");
        }
    }
}
