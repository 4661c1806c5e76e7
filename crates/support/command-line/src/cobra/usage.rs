//! Formats the usage of a command in cobra's layout.

use super::command::Selection;
use super::flag::{FlagSpec, Kind};

impl<R> Selection<R> {
    /// Returns the usage text. `global` holds the inherited flags to list.
    pub fn usage(&self, global: &[FlagSpec]) -> String {
        let command = self.command;
        let path = self.path().join(" ");
        let mut text = format!("Usage:\n  {path}");
        if command.subcommands.is_empty() {
            text += &command.usage_line[command.name().len()..];
            text += if command.valid_arguments.is_empty() { " [flags]\n" } else { "\n" };
        } else {
            text += " [command]\n\nAvailable Commands:\n";
            for subcommand in command.subcommands {
                text += &format!("  {:11} {}\n", subcommand.name(), subcommand.about);
            }
        }
        text += &format!("\nFlags:\n{}", format_flags(command.flags, Some(command.name())));
        if !global.is_empty() {
            text += &format!("\nGlobal Flags:\n{}", format_flags(global, None));
        }
        if !command.subcommands.is_empty() {
            text += &format!("\nRun \"{path} [command] --help\" to see the flags of a command.\n");
        }
        text
    }
}

/// The help text prefix that marks a flag which etched adds to one of etcd's commands. The usage text of such a command
/// lists only etcd's flags, so a marked flag appears only in the manual page and in shell completions.
const ETCHED_ONLY_PREFIX: &str = "Only in etched:";

/// Formats one line per flag, sorted by name. `command` is the name that the `--help` line mentions.
fn format_flags(flags: &[FlagSpec], command: Option<&str>) -> String {
    let mut lines: Vec<_> =
        flags.iter().filter(|flag| !flag.help.starts_with(ETCHED_ONLY_PREFIX)).map(line).collect();
    if let Some(command) = command {
        lines.push(("help", "  -h, --help".to_owned(), format!("Show help for {command}")));
    }
    lines.sort_by_key(|(name, ..)| *name);
    let width = lines.iter().map(|(_, start, _)| start.len()).max().unwrap_or_default();
    let lines = lines.iter().map(|(_, start, about)| format!("{start:width$}   {about}\n"));
    lines.collect()
}

/// Returns the name, the left column and the description of a flag in the help output.
fn line(flag: &FlagSpec) -> (&'static str, String, String) {
    let short = flag.short.map_or("    ".to_owned(), |short| format!("-{short}, "));
    let (kind, default) = match flag.kind {
        Kind::Text => (" string", format!("{:?}", flag.default)),
        Kind::Texts => (" strings", format!("[{}]", flag.default)),
        Kind::Number => (" uint", flag.default.to_owned()),
        Kind::Number32 => (" uint32", flag.default.to_owned()),
        Kind::Signed => (" int", flag.default.to_owned()),
        Kind::Duration => (" duration", flag.default.to_owned()),
        Kind::Switch => ("", flag.default.to_owned()),
    };
    let mut about = flag.help.to_owned();
    if !matches!(flag.default, "" | "0" | "0s") {
        about += &format!(" (default {default})");
    }
    (flag.name, format!("  {short}--{}{kind}", flag.name), about)
}
