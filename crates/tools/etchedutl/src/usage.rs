//! The flags that all commands share, and the help text of a command.

use etched_command_line::cobra::{self, Flag, FlagSpec, HELP};
use etched_command_line::go_values::GoDuration;

use crate::{Failure, descriptions};

/// A command of the tool, which returns its output.
pub(crate) type Command = cobra::Command<Result<String, Failure>>;
pub(crate) type Selection = cobra::Selection<Result<String, Failure>>;

/// The tool's name, printed wherever etcdutl prints its name.
pub(crate) const TOOL: &str = "etchedutl";

/// Selects the output format. Every command accepts this flag.
pub(crate) const WRITE_OUT: Flag<String> = Flag::new(
    "write-out",
    "simple",
    "Output format: simple or json; snapshot status and hashkv also support fields and table",
)
.with_short('w');
/// Every command accepts this flag, as in etcdutl. Only `hashkv` and `defrag` use it.
pub(crate) const TIMEOUT: Flag<GoDuration> = Flag::new(
    "timeout",
    "10s",
    "How long hashkv and defrag wait for another process to release the database; 0 waits forever",
);
/// Flags of every command.
pub(crate) const GLOBAL: [FlagSpec; 2] = [TIMEOUT.spec, WRITE_OUT.spec];

/// Concatenates flag lists, which must contain `N` flags in total.
pub(crate) const fn concat_flags<const N: usize>(lists: &[&[FlagSpec]]) -> [FlagSpec; N] {
    let mut all = [HELP.spec; N];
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

/// The text of `--help`: a description, the usage and examples.
pub(crate) fn help(selection: &Selection) -> String {
    let name = selection.path()[1..].join(" ");
    let (description, examples) =
        descriptions::find(&name).unwrap_or((selection.command.about, &[]));
    let examples: String = examples.iter().map(|line| format!("  {TOOL} {line}\n")).collect();
    format!("{description}\n\n{}\nExamples:\n{examples}", usage(selection))
}

pub(crate) fn usage(selection: &Selection) -> String {
    match selection.path().get(1).copied() {
        None => selection.usage(&[]),
        // `--timeout` has no effect on commands that exist only in etchedutl, so their help omits it.
        Some("backup" | "cluster" | "console" | "keys" | "recover" | "status") => {
            selection.usage(&[WRITE_OUT.spec])
        }
        Some(_) => selection.usage(&GLOBAL),
    }
}
