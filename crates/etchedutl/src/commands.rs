//! The command table, and dispatch from the arguments to a command.

use std::fs::File;
use std::path::Path;

use etched_bolt::{Database, snapshot};
use etched_cli::go_values::io_reason;
use etched_server::Offline;

use crate::Failure;
use crate::output::Format;
use crate::usage::{Command, GLOBAL, HELP_FLAG, TOOL, WRITE_OUT, command};
use crate::{about, backup, cluster, console, migrate, offline, recover, restore, status};
use etched_cli::cobra::{ArgumentError, Flag, ParsedArguments};
use etched_cli::completion::SHELLS;
use etched_cli::spelling::nearest;

const STATUS: Command =
    command("status <filename>", "Show the hash, revision and size of a snapshot", &[]);
const RESTORE: Command = command(
    "restore <filename> --data-dir {output dir} [options]",
    "Create a data directory from a snapshot",
    &restore::FLAGS,
);
const SNAPSHOT: Command = Command {
    subcommands: &[RESTORE, STATUS],
    ..command("snapshot <subcommand>", "Inspect or restore a snapshot file", &[])
};
const HASH_KV: Command = command(
    "hashkv <filename>",
    "Hash the keys and their history in a snapshot or database file",
    &offline::HASH_KV_FLAGS,
);
const DEFRAG: Command =
    command("defrag", "Shrink the database file of a stopped member", &offline::DEFRAG_FLAGS);
const VERSION: Command = command("version", "Show version information", &[]);
const HELP: Command = command("help", "Show the help for a command", &[]);
const COMPLETION: Command = Command {
    valid_arguments: &SHELLS,
    ..command("completion [bash|zsh|fish|powershell]", "Print a shell completion script", &[])
};
const CONSOLE: Command =
    command("console", "Browse a running cluster in a web browser", &console::FLAGS);
const MIGRATE: Command = command("migrate", "Move data between etcd and etched", &migrate::FLAGS);
const RECOVER: Command = command(
    "recover <directory>... [--apply --data-dir {output dir}]",
    "Find the most up-to-date data directory after a loss of quorum",
    &recover::FLAGS,
);
const CLUSTER_STATUS: Command =
    command("status", "Diagnose a running cluster, and suggest what to do", &status::FLAGS);
const ROOT: Command = Command {
    subcommands: &[
        backup::BACKUP,
        cluster::CLUSTER,
        COMPLETION,
        CONSOLE,
        DEFRAG,
        HASH_KV,
        HELP,
        MIGRATE,
        RECOVER,
        SNAPSHOT,
        CLUSTER_STATUS,
        VERSION,
    ],
    ..command(TOOL, "", &[])
};

/// Runs the command that the arguments select, and returns its output.
///
/// # Errors
/// [`Failure`].
pub(crate) fn run(arguments: &[String]) -> Result<String, Failure> {
    // `man` is handled separately because etcdutl lacks it, and the help lists etcdutl's commands.
    if arguments == ["man"] {
        return Ok(about::manual(&ROOT));
    }
    if arguments == ["man", "--markdown"] {
        return Ok(crate::reference::page(&ROOT));
    }
    if arguments == ["--version"] {
        return Ok(version());
    }
    let (command, path, mut rest) = find(arguments)?;
    let is_cluster_status = path == TOOL && command.name() == CLUSTER_STATUS.name();
    if is_cluster_status {
        status::complete_wait(&mut rest);
    }
    if command.name() == MIGRATE.name() && !migrate::is_supported(&rest) {
        return Err(migrate::unsupported());
    }
    let usage = command.usage(&path);
    let mut flags: Vec<Flag> = command.flags.iter().chain(&GLOBAL).copied().collect();
    flags.push(HELP_FLAG);
    let given = match ParsedArguments::parse(&rest, &flags) {
        Ok(given) => given,
        Err(error) => {
            let meant = match &error {
                ArgumentError::Unknown(wrong) => nearest(wrong, flags.iter().map(|flag| flag.name)),
                _ => None,
            };
            let hint = meant.map(|name| format!("Did you mean --{name}?\n")).unwrap_or_default();
            return Err(Failure::Arguments { error, usage: hint + &usage });
        }
    };
    if given.is_on("help") {
        return Ok(command.help(&path));
    }
    if path.ends_with(" backup") {
        return backup::run(command.name(), &given, &rest, usage);
    }
    if path.ends_with(" cluster") {
        return cluster::run(command, &given);
    }
    // A typo in a subcommand such as `backup verify` or `cluster renew` must not exit successfully.
    if let (Some(word), name @ ("backup" | "cluster")) = (given.positionals.first(), command.name())
    {
        return Err(Failure::Command { name: format!("{word:?}"), who: format!("{TOOL} {name}") });
    }
    // For `snapshot save`, etcdutl prints its usage and exits successfully. Fail instead, because a script would assume
    // that a snapshot was saved.
    if command.name() == SNAPSHOT.name()
        && given.positionals.first().is_some_and(|word| word == "save")
    {
        let text = "nothing was saved: use ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl snapshot save FILE, or etchedutl \
                    backup run";
        return Err(Failure::Failed(text.to_owned()));
    }
    match command.name() {
        "status" if is_cluster_status => status::run(&given),
        "status" => status(&given),
        "restore" => restore::run(&given),
        "hashkv" => offline::hash_kv(&given, usage),
        "defrag" => offline::defragment(&given, usage),
        "completion" => about::completion(&given, usage, &ROOT),
        "console" => console::run(&given),
        "migrate" => migrate::run(&given, usage),
        "recover" => recover::run(&given),
        "version" => Ok(version()),
        "help" => help(&given.positionals),
        _ => Ok(usage),
    }
}

/// Returns the command selected by the leading arguments, the names of its parent commands, and the remaining
/// arguments.
fn find(arguments: &[String]) -> Result<(&'static Command, String, Vec<String>), Failure> {
    let mut command: &Command = &ROOT;
    let mut path = String::new();
    let mut rest = arguments.to_vec();
    while !command.subcommands.is_empty() {
        let Some(index) = first_positional(&rest) else { break };
        let Some(next) = find_subcommand(command, &rest[index]) else {
            // As in etcdutl, an unknown command is an error only at the top level.
            if !path.is_empty() {
                break;
            }
            let name = format!("{:?}", rest[index]);
            return Err(Failure::Command { name, who: TOOL.to_owned() });
        };
        rest.remove(index);
        path = if path.is_empty() {
            command.name().to_owned()
        } else {
            format!("{path} {}", command.name())
        };
        command = next;
    }
    Ok((command, path, rest))
}

/// Returns the index of the first argument that is neither a flag nor a flag's value. Only global flags can precede it.
fn first_positional(arguments: &[String]) -> Option<usize> {
    let mut index = 0;
    while let Some(argument) = arguments.get(index) {
        if !argument.starts_with('-') {
            return Some(index);
        }
        let takes_next = matches!(argument.as_str(), "-w" | "--write-out" | "--timeout");
        index += if takes_next { 2 } else { 1 };
    }
    None
}

/// Finds a subcommand by its name or an unambiguous prefix.
fn find_subcommand(command: &'static Command, word: &str) -> Option<&'static Command> {
    // In etcdutl, `s` is an unambiguous prefix of `snapshot`, so it keeps that meaning here.
    let word = if command.name() == TOOL && word == "s" { SNAPSHOT.name() } else { word };
    let exact = command.subcommands.iter().find(|below| below.name() == word);
    let mut prefix_matches =
        command.subcommands.iter().filter(|below| below.name().starts_with(word));
    exact.or_else(|| prefix_matches.next().filter(|_| prefix_matches.next().is_none()))
}

fn help(words: &[String]) -> Result<String, Failure> {
    let (command, path, _) = find(words)?;
    Ok(command.help(&path))
}

fn version() -> String {
    let etcd = etched_server::ETCD_VERSION;
    let etched = env!("CARGO_PKG_VERSION");
    format!("{TOOL} version: {etcd}\nAPI version: 3.7\netched version: {etched}\n")
}

fn status(given: &ParsedArguments) -> Result<String, Failure> {
    let [path] = given.positionals.as_slice() else {
        let text = "snapshot status requires exactly one argument";
        return Err(Failure::BadArguments(text.to_owned()));
    };
    let io_failure = |action: &str, error: &std::io::Error| {
        Failure::Failed(format!("{action} {path}: {}", io_reason(error)))
    };
    std::fs::metadata(path).map_err(|error| io_failure("stat", &error))?;
    let format = Format::parse(given.text(&WRITE_OUT))?;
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
    fn snapshot_status_says_that_a_store_is_no_snapshot() {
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
    fn a_command_is_found_by_the_beginning_of_its_name() {
        let version = run_line("vers").unwrap();
        let begins = format!(
            "etchedutl version: {}\nAPI version: 3.7\netched version: ",
            etched_server::ETCD_VERSION
        );
        assert!(version.starts_with(&begins));
        assert_eq!(run_line("--version").unwrap(), version);
        assert_eq!(run_line("snap stat --help").unwrap(), STATUS.help("etchedutl snapshot"));
        assert_eq!(run_line("-w json snapshot").unwrap(), SNAPSHOT.usage("etchedutl"));
        assert!(STATUS.usage("etchedutl snapshot").starts_with(
            "Usage:\n  etchedutl snapshot status <filename> [flags]\n\nFlags:\n  -h, --help   Show"
        ));
    }

    #[test]
    fn each_command_has_a_description_and_examples_whose_flags_it_takes() {
        let mut commands = vec![(&ROOT, String::new())];
        while let Some((command, name)) = commands.pop() {
            let below = |below: &'static Command| (below, format!("{name} {}", below.name()));
            commands.extend(command.subcommands.iter().map(below));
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
    fn what_is_not_there_is_said_with_etcdutls_exit_code() {
        for (line, code, text) in [
            ("nope", 1, "Error: unknown command \"nope\" for \"etchedutl\"\n"),
            ("migrate", 4, "Error: migrate needs one of --check, --from URLS or --to etcd;"),
            ("migrate --data-dir x --target-version 3.6", 4, "Error: migrate needs one of --check"),
            ("migrate --to etcd", 1, "Error: required flag(s) \"data-dir\" not set\n"),
            ("migrate --to etcd --data-dir x", 1, "Error: required flag(s) \"out-dir\" not set\n"),
            (
                "migrate --to consul --data-dir x --out-dir y",
                128,
                "Error: the only value of --to is",
            ),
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
            ("status --wait 1m", 128, "Error: status takes no argument such as \"1m\""),
            ("status --wait=-1s", 128, "Error: --wait: it is negative"),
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
            assert!(crate::reference::EXIT_CODES.iter().any(|(listed, _)| *listed == code));
        }
    }
}
