//! The help text of each command, in the layout of cobra, which etcdutl uses.

use etched_cli::cobra::{Flag, Kind, format_flags};

use crate::descriptions;

/// A command of the tool.
#[derive(Debug)]
pub(crate) struct Command {
    /// The command's name and arguments, such as `status <filename>`.
    pub(crate) usage_line: &'static str,
    pub(crate) about: &'static str,
    pub(crate) flags: &'static [Flag],
    pub(crate) subcommands: &'static [Self],
    /// The allowed values of the command's positional argument.
    pub(crate) valid_arguments: &'static [&'static str],
}

/// Returns a command without subcommands that accepts any positional arguments.
pub(crate) const fn command(
    usage_line: &'static str,
    about: &'static str,
    flags: &'static [Flag],
) -> Command {
    Command { usage_line, about, flags, subcommands: &[], valid_arguments: &[] }
}

/// The tool's name, printed wherever etcdutl prints its name.
pub(crate) const TOOL: &str = "etchedutl";

/// Selects the output format. Every command accepts this flag.
pub(crate) const WRITE_OUT: Flag = Flag {
    name: "write-out",
    short: Some('w'),
    kind: Kind::Text,
    default: "simple",
    help: "Output format: simple or json; snapshot status and hashkv also support fields and table",
};
/// Every command accepts this flag, as in etcdutl. Only `hashkv` and `defrag` use it.
pub(crate) const TIMEOUT: Flag = Flag {
    name: "timeout",
    short: None,
    kind: Kind::Duration,
    default: "10s",
    help: "How long hashkv and defrag wait for another process to release the database; 0 waits forever",
};
/// Shows the usage of a command.
pub(crate) const HELP_FLAG: Flag = Flag {
    name: "help",
    short: Some('h'),
    kind: Kind::Switch,
    default: "",
    help: "Show help for this command",
};
/// Flags of every command.
pub(crate) const GLOBAL: [Flag; 2] = [TIMEOUT, WRITE_OUT];

/// Concatenates flag lists, which must contain `N` flags in total.
pub(crate) const fn concat_flags<const N: usize>(lists: &[&[Flag]]) -> [Flag; N] {
    let mut all = [HELP_FLAG; N];
    let mut rest = all.as_mut_slice();
    let mut at = 0;
    while at < lists.len() {
        let part;
        (part, rest) = rest.split_at_mut(lists[at].len());
        part.copy_from_slice(lists[at]);
        at += 1;
    }
    assert!(rest.is_empty());
    all
}

impl Command {
    pub(crate) fn name(&self) -> &'static str {
        self.usage_line.split(' ').next().unwrap_or_default()
    }

    /// The text of `--help`: a description, the usage and examples. `path` is as for [`Self::usage`].
    pub(crate) fn help(&self, path: &str) -> String {
        let whole = format!("{path} {}", self.name());
        let below = whole.trim_start().trim_start_matches(TOOL).trim_start();
        let (description, examples) = descriptions::find(below).unwrap_or((self.about, &[]));
        let examples: String = examples.iter().map(|line| format!("  {TOOL} {line}\n")).collect();
        format!("{description}\n\n{}\nExamples:\n{examples}", self.usage(path))
    }

    /// Returns the usage text. `path` holds the names of the parent commands, and is empty for the tool itself.
    pub(crate) fn usage(&self, path: &str) -> String {
        let is_tool = path.is_empty();
        let below = if is_tool { String::new() } else { format!("{path} ") };
        let name = self.name();
        let mut text = String::from("Usage:\n");
        if self.subcommands.is_empty() {
            let flags = if self.valid_arguments.is_empty() { " [flags]" } else { "" };
            text += &format!("  {below}{}{flags}\n", self.usage_line);
        } else {
            text += &format!("  {below}{name} [command]\n\nAvailable Commands:\n");
            for command in self.subcommands {
                text += &format!("  {:11} {}\n", command.name(), command.about);
            }
        }
        let own = if is_tool { &[self.flags, &GLOBAL].concat() } else { self.flags };
        text += &format!("\nFlags:\n{}", format_flags(own, Some(name)));
        if !is_tool {
            // `--timeout` has no effect on commands that exist only in etchedutl, so their help omits it.
            let is_own = path.ends_with(" backup")
                || path.ends_with(" cluster")
                || path == TOOL && name == "status"
                || matches!(name, "backup" | "cluster" | "console" | "recover");
            let global: &[Flag] = if is_own { &[WRITE_OUT] } else { &GLOBAL };
            text += &format!("\nGlobal Flags:\n{}", format_flags(global, None));
        }
        if !self.subcommands.is_empty() {
            text += &format!(
                "\nRun \"{below}{name} [command] --help\" to see the flags of a command.\n"
            );
        }
        text
    }
}
