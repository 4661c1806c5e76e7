//! The command reference that `etchedutl man --markdown` prints, generated from the command table.

use std::collections::BTreeMap;

use etched_command_line::cobra::FlagSpec;

use crate::descriptions;
use crate::usage::{Command, TOOL};

const INTRODUCTION: &str = "\
# etchedutl

`etchedutl man --markdown` generates this page. `etchedutl COMMAND --help` shows the same information for one command.

`--write-out` or `-w` selects the output format: `simple` by default, or `json` for reports. `snapshot status` and `hashkv` also
support `fields` and `table`. `--timeout` limits how long `hashkv` and `defrag` wait for a database that is in use by etched or etcd.
`etchedutl --version` prints the version.
";

/// The exit codes and their meanings. The codes for usage errors match etcdutl's.
pub(crate) const EXIT_CODES: &[(u8, &str)] = &[
    (0, "The command succeeded."),
    (1, "The operation or check failed, or a command or flag is unknown, malformed or missing."),
    (2, "The status command found a problem that needs attention."),
    (3, "The status command found that the cluster cannot accept writes."),
    (4, "The output format, or this form of an etcdutl command, is not supported."),
    (5, "The status command could not determine whether the cluster is healthy."),
    (128, "The arguments are incomplete, contradictory or invalid."),
];

/// The page, in Markdown.
pub(crate) fn page(root: &Command) -> String {
    let mut text = format!("{INTRODUCTION}\n## Exit codes\n\n| code | meaning |\n| --- | --- |\n");
    text.extend(EXIT_CODES.iter().map(|(code, meaning)| format!("| {code} | {meaning} |\n")));
    let mut documented = Vec::new();
    text.extend(root.subcommands.iter().map(|command| section(command, "", &mut documented)));
    text
}

/// Renders a command and its subcommands. `documented` holds the flag rows rendered so far, each with its command.
fn section(command: &Command, parent: &str, documented: &mut Vec<(String, String)>) -> String {
    let name = format!("{parent}{}", command.name());
    let (description, examples) = descriptions::find(&name).unwrap_or((command.about, &[]));
    let level = if parent.is_empty() { "##" } else { "###" };
    let mut text = format!("\n{level} {name}\n\n{}\n", escaped(description));
    if command.subcommands.is_empty() {
        text += &format!("\n    {TOOL} {parent}{}\n", command.usage_line);
        let examples = examples.iter().filter(|line| **line != name);
        text.extend(examples.map(|line| format!("    {TOOL} {line}\n")));
        text += &flag_table(command.flags, &name, documented);
    }
    let parent = format!("{name} ");
    text.extend(command.subcommands.iter().map(|below| section(below, &parent, documented)));
    text
}

/// Flags already described for an earlier command share one row, which links to that command.
fn flag_table(flags: &[FlagSpec], command: &str, documented: &mut Vec<(String, String)>) -> String {
    let mut rows = String::new();
    let mut repeated = BTreeMap::<String, Vec<String>>::new();
    for flag in flags {
        let name = format!("`--{}`", flag.name);
        let default =
            if flag.default.is_empty() { String::new() } else { format!("`{}`", flag.default) };
        let row = format!("| {name} | {default} | {} |\n", escaped(flag.help));
        if let Some((_, earlier)) = documented.iter().find(|(earlier_row, _)| *earlier_row == row) {
            repeated.entry(earlier.clone()).or_default().push(name);
        } else {
            rows += &row;
            documented.push((row, command.to_owned()));
        }
    }
    for (earlier, names) in repeated {
        let anchor = earlier.replace(' ', "-");
        rows += &format!("| {} | | see [{earlier}](#{anchor}) |\n", names.join(", "));
    }
    if rows.is_empty() {
        rows
    } else {
        format!("\n| flag | default | meaning |\n| --- | --- | --- |\n{rows}")
    }
}

fn escaped(text: &str) -> String {
    text.replace('|', "\\|").replace('<', "\\<")
}

#[cfg(test)]
mod tests {
    #[test]
    fn markdown_reference_lists_exit_codes_commands_and_flags() {
        let page = crate::commands::run(&["man", "--markdown"].map(str::to_owned)).unwrap();
        for part in ["\n| 128 | ", "\n### snapshot restore\n", "\n| `--keep-daily` | `30` | "] {
            assert!(page.contains(part), "{part}");
        }
    }
}
