//! The command table, and dispatch from the arguments to a command.

use std::fs::File;
use std::path::Path;

use etched_bolt::{Database, snapshot};
use etched_command_line::go_values::io_reason;
use etched_datadir::offline::Offline;
use etched_recover::check_complete;

use crate::Failure;
use crate::output::Format;
use crate::usage::{self, Command, GLOBAL, Selection, TOOL, WRITE_OUT, usage};
use crate::{
    backup, cluster, console, du, generate, keys, migrate, offline, quota, recover, restore,
    status, top,
};
use etched_command_line::cobra::{self, ArgumentError, ParsedArguments, Search};
use etched_command_line::completion::SHELLS;
use etched_command_line::spelling::nearest;

const STATUS: Command = Command::new(
    "status <filename>",
    "Show the hash, revision and size of a snapshot",
    &[],
    status,
);
const RESTORE: Command = Command::new(
    "restore <filename> --data-dir {output dir} [options]",
    "Create a data directory from a snapshot",
    &restore::FLAGS,
    restore::run,
);
// The aliases are the prefixes that are unambiguous in etcdutl, which has fewer commands.
const SNAPSHOT: Command = Command {
    aliases: &["s"],
    ..Command::group(
        "snapshot <subcommand>",
        "Inspect or restore a snapshot file",
        &[RESTORE, STATUS],
    )
};
const COMPLETION: Command = Command {
    aliases: &["c", "co"],
    valid_arguments: &SHELLS,
    ..Command::new(
        "completion [bash|zsh|fish|powershell]",
        "Print a shell completion script",
        &[],
        completion,
    )
};
const HASH_KV: Command = Command::new(
    "hashkv <filename>",
    "Hash the keys and their history in a snapshot or database file",
    &offline::HASH_KV_FLAGS,
    offline::hash_kv,
);
const DEFRAG: Command = Command {
    aliases: &["d"],
    ..Command::new(
        "defrag",
        "Shrink the database file of a stopped member",
        &offline::DEFRAG_FLAGS,
        offline::defragment,
    )
};
const VERSION: Command =
    Command::new("version", "Show version information", &[], |_| Ok(version()));
const HELP: Command = Command::new("help", "Show the help for a command", &[], help);
const CONSOLE: Command = Command::new(
    "console",
    "Browse a running cluster in a web browser",
    &console::FLAGS,
    console::run,
);
const MIGRATE: Command =
    Command::new("migrate", "Move data between etcd and etched", &migrate::FLAGS, migrate::run);
const RECOVER: Command = Command::new(
    "recover <directory>... [--apply --data-dir {output dir}]",
    "Find the most up-to-date data directory after a loss of quorum",
    &recover::FLAGS,
    recover::run,
);
const CLUSTER_STATUS: Command = Command::new(
    "status",
    "Diagnose a running cluster, and suggest what to do",
    &status::FLAGS,
    status::run,
);
const DU: Command =
    Command::new("du [prefix]", "Show which prefixes and keys use the space", &du::FLAGS, du::run);
const TOP: Command = Command::new(
    "top [prefix]",
    "Show what the clients of a running cluster do",
    &top::FLAGS,
    top::run,
);
static ROOT: Command = Command {
    flags: &GLOBAL,
    subcommands: &[
        backup::BACKUP,
        cluster::CLUSTER,
        COMPLETION,
        CONSOLE,
        DEFRAG,
        DU,
        HASH_KV,
        HELP,
        keys::KEYS,
        MIGRATE,
        quota::QUOTA,
        RECOVER,
        SNAPSHOT,
        CLUSTER_STATUS,
        TOP,
        VERSION,
    ],
    ..Command::group(TOOL, "", &[])
};

/// Runs the command that the arguments select, and returns its output.
///
/// # Errors
/// [`Failure`].
pub(crate) fn run(arguments: &[String]) -> Result<String, Failure> {
    // `man` is handled separately because etcdutl lacks it, and the help lists etcdutl's commands.
    if arguments == ["man"] {
        return Ok(generate::manual(&ROOT));
    }
    if arguments == ["man", "--markdown"] {
        return Ok(crate::reference::page(&ROOT));
    }
    if arguments == ["--version"] {
        return Ok(version());
    }
    let selection = select(arguments)?;
    if selection.command.name() == MIGRATE.name() && !migrate::is_supported(&selection.rest) {
        return Err(migrate::unsupported());
    }
    run_selected(&selection).map_err(|failure| with_usage(failure, &selection))
}

/// Finds the command. A word after a switch is a command in `--help snapshot`. But cobra skips such a word, so etcdutl
/// accepts `--skip-hash-check FILE snapshot restore`. That reading applies if the first one is invalid.
fn select(arguments: &[String]) -> Result<Selection, Failure> {
    let first = ROOT.select(arguments, Search { prefixes: true, after_switches: true });
    let second = ROOT.select(arguments, Search { prefixes: true, after_switches: false });
    let rank = |selection: &Selection| selection.command.run.map(|_| selection.parse().is_ok());
    let selection = if rank(&second) > rank(&first) { second } else { first };
    match &selection.unknown {
        // As in etcdutl, an unknown command precedes other errors only at the top level.
        Some(word) if selection.parents.is_empty() => Err(unknown_command(word, &selection)),
        _ => Ok(selection),
    }
}

fn run_selected(selection: &Selection) -> Result<String, Failure> {
    let args = selection.parse()?;
    if args.get(&cobra::HELP) {
        return Ok(usage::help(selection));
    }
    if let Some(run) = selection.command.run {
        return run(&args);
    }
    match (selection.command.name(), args.positionals.first().map(String::as_str)) {
        // A typo in a subcommand such as `backup verify` or `cluster renew` must not exit successfully.
        ("backup" | "cluster" | "keys" | "quota", Some(word)) => {
            Err(unknown_command(word, selection))
        }
        // etcdutl prints its usage and exits successfully, so a script would assume that a snapshot was saved.
        ("snapshot", Some("save")) => {
            let text = "nothing was saved: use ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl snapshot save FILE, or etchedutl \
                        backup run";
            Err(Failure::Failed(text.to_owned()))
        }
        _ => Ok(usage(selection)),
    }
}

fn unknown_command(word: &str, group: &Selection) -> Failure {
    Failure::Command { name: format!("{word:?}"), command_path: group.path().join(" ") }
}

/// Adds the command's usage to a failure that its arguments caused.
fn with_usage(failure: Failure, selection: &Selection) -> Failure {
    match failure {
        Failure::Arguments { error, .. } => {
            let suggestion = match &error {
                ArgumentError::Unknown(unknown) => {
                    nearest(unknown, selection.flags().iter().map(|flag| flag.name))
                }
                _ => None,
            };
            let hint =
                suggestion.map(|name| format!("Did you mean --{name}?\n")).unwrap_or_default();
            Failure::Arguments { error, usage: hint + &usage(selection) }
        }
        Failure::Positionals => {
            let group = selection.path()[..selection.parents.len()].join(" ");
            Failure::BadArguments(format!("expected: {group} {}", selection.command.usage_line))
        }
        failure => failure,
    }
}

fn help(args: &ParsedArguments) -> Result<String, Failure> {
    Ok(usage::help(&select(&args.positionals)?))
}

fn completion(args: &ParsedArguments) -> Result<String, Failure> {
    generate::completion(args, &ROOT)
}

fn version() -> String {
    let etcd = etched_cluster::version::ETCD_VERSION;
    let etched = env!("CARGO_PKG_VERSION");
    format!("{TOOL} version: {etcd}\nAPI version: 3.7\netched version: {etched}\n")
}

fn status(args: &ParsedArguments) -> Result<String, Failure> {
    let [path] = args.positionals.as_slice() else {
        let text = "snapshot status requires exactly one argument";
        return Err(Failure::BadArguments(text.to_owned()));
    };
    let io_failure = |action: &str, error: &std::io::Error| {
        Failure::Failed(format!("{action} {path}: {}", io_reason(error)))
    };
    std::fs::metadata(path).map_err(|error| io_failure("stat", &error))?;
    let format = Format::parse(args.text(&WRITE_OUT))?;
    let file = File::open(path).map_err(|error| io_failure("open", &error))?;
    let failed = |error: etched_bolt::Error| {
        let mut text = error.to_string();
        // Inspect only regular files, because reopening a pipe would block.
        if Path::new(path).is_file() && Offline::is_store(Path::new(path)).unwrap_or(false) {
            text += "\nThis is the database of an etched member, not a snapshot. Save a snapshot with \
                     \"ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl snapshot save FILE\", or check the database of a stopped \
                     member with \"etchedutl hashkv\".";
        }
        Failure::Failed(text)
    };
    let status = snapshot::status(&Database::open(file).map_err(failed)?).map_err(failed)?;
    check_complete(Path::new(path)).map_err(|error| Failure::Failed(error.to_string()))?;
    Ok(format.status(&status))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_line(line: &str) -> Result<String, Failure> {
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        run(&words)
    }

    #[test]
    fn snapshot_status_on_store_file_suggests_snapshot_save() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let words = ["snapshot", "status", file.path().to_str().unwrap()].map(str::to_owned);
        for (magic, is_store) in [("redb", true), ("else", false)] {
            std::fs::write(file.path(), magic.repeat(8192)).unwrap();
            let text = run(&words).unwrap_err().to_string();
            assert!(text.starts_with("Error: invalid database\n"), "{text}");
            assert_eq!(text.contains("etcdctl snapshot save"), is_store, "{text}");
        }
    }

    #[test]
    fn command_is_matched_by_name_prefix() {
        let version = run_line("vers").unwrap();
        let prefix = format!(
            "etchedutl version: {}\nAPI version: 3.7\netched version: ",
            etched_cluster::version::ETCD_VERSION
        );
        assert!(version.starts_with(&prefix));
        assert_eq!(run_line("--version").unwrap(), version);
        assert_eq!(run_line("co bash").unwrap(), run_line("completion bash").unwrap());
        assert!(
            run_line("-w json snapshot")
                .unwrap()
                .starts_with("Usage:\n  etchedutl snapshot [command]\n")
        );
        assert!(run_line("snap stat --help").unwrap().contains(
            "Usage:\n  etchedutl snapshot status <filename> [flags]\n\nFlags:\n  -h, --help   Show"
        ));
    }

    #[test]
    fn flags_may_precede_command_names() {
        for (line, command, rest) in [
            ("--data-dir d snapshot restore f", "snapshot restore", "--data-dir d f"),
            ("snapshot --name status restore f", "snapshot restore", "--name status f"),
            ("--data-dir d defrag", "defrag", "--data-dir d"),
            ("--skip-hash-check snapshot restore f", "snapshot restore", "--skip-hash-check f"),
            ("--skip-hash-check f snapshot restore", "snapshot restore", "--skip-hash-check f"),
            ("--skip-hash-check d snapshot restore", "snapshot restore", "--skip-hash-check d"),
            ("--help snapshot", "snapshot", "--help"),
            ("-h snapshot status", "snapshot status", "-h"),
            ("--wait status", "status", "--wait"),
            ("--from backup --quick backup status", "backup status", "--from backup --quick"),
            ("--dir cluster cluster list", "cluster list", "--dir cluster"),
            ("-- snapshot status f", "snapshot status", "-- f"),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let selection = select(&words).unwrap();
            assert_eq!(selection.path()[1..].join(" "), command, "{line}");
            assert_eq!(selection.rest.join(" "), rest, "{line}");
        }
    }

    #[test]
    fn every_command_has_description_and_valid_examples() {
        let mut commands = vec![(&ROOT, String::new())];
        while let Some((command, name)) = commands.pop() {
            let below = |below: &'static Command| (below, format!("{name} {}", below.name()));
            commands.extend(command.subcommands.iter().map(below));
            for flag in command.flags.iter().filter(|flag| !flag.default.is_empty()) {
                assert!(flag.kind.parse(flag.default).is_ok(), "{name} --{}", flag.name);
            }
            let texts = crate::descriptions::find(name.trim());
            let (description, examples) =
                texts.unwrap_or_else(|| panic!("{name} has no description"));
            let help = run_line(&format!("{name} --help")).unwrap();
            assert!(help.starts_with(description) && !examples.is_empty(), "{help}");
            for example in examples {
                assert!(example.starts_with(name.trim()) && help.contains(example), "{example}");
                // The flags are checked before the help is printed.
                assert!(run_line(&format!("{example} --help")).is_ok(), "{example}");
            }
        }
    }

    #[test]
    fn usage_errors_use_etcdutl_exit_codes() {
        for (line, code, text) in [
            ("nope", 1, "Error: unknown command \"nope\" for \"etchedutl\"\n"),
            ("migrate", 4, "Error: migrate needs one of --check, --from URLS or --to etcd;"),
            ("migrate --data-dir x --target-version 3.6", 4, "Error: migrate needs one of --check"),
            ("migrate --to etcd", 1, "Error: required flag(s) \"data-dir\" not set\n"),
            ("migrate --to etcd --data-dir x", 1, "Error: required flag(s) \"out-dir\" not set\n"),
            ("migrate --to consul --data-dir x --out-dir y", 128, "Error: --to must be etcd,"),
            ("migrate --to etcd --check", 128, "Error: --check and --to cannot be used together"),
            ("migrate --check", 1, "Error: required flag(s) \"data-dir\" not set\n"),
            ("migrate --check --data-dir /nope", 1, "Error: stat /nope/member/snap/db: no such"),
            (
                "completion",
                1,
                "Error: accepts 1 arg(s), received 0\nUsage:\n  etchedutl completion [bash",
            ),
            (
                "completion nope",
                1,
                "Error: invalid argument \"nope\" for \"etchedutl completion\"\n",
            ),
            ("recover", 128, "Error: recover requires at least one data directory\n"),
            ("recover /nope", 1, "Error: /nope: cannot open /nope: no such file or directory\n"),
            ("recover x --bump-revision 5", 128, "Error: --mark-compacted required"),
            (
                "snapshot save x.db",
                1,
                "Error: nothing was saved: use ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl snapshot save",
            ),
            (
                "defrag --data-dri x",
                1,
                "Error: unknown flag: --data-dri\nDid you mean --data-dir?\n",
            ),
            ("s status", 128, "Error: snapshot status requires exactly one argument\n"),
            ("status --wait 1m", 128, "Error: unexpected argument \"1m\""),
            ("status --wait=-1s", 128, "Error: --wait: the duration must not be negative"),
            ("snapshot status", 128, "Error: snapshot status requires exactly one argument\n"),
            ("snapshot status /nope/x", 1, "Error: stat /nope/x: no such file or directory\n"),
            ("snapshot status . -w nope", 4, "Error: unsupported output format\n"),
            ("snapshot status --nope", 1, "Error: unknown flag: --nope\nUsage:\n"),
            (
                "snapshot restore x --bump-revision 5",
                128,
                "Error: --mark-compacted required if --revision-bump > 0\n",
            ),
        ] {
            let failure = run_line(line).unwrap_err();
            assert!(failure.to_string().starts_with(text), "{line}: {failure}");
            assert_eq!(failure.code(), code, "{line}");
            assert!(crate::reference::EXIT_CODES.iter().any(|(documented, _)| *documented == code));
        }
    }
}
