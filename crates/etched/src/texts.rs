//! The `completion` and `man` commands, which generate shell completions and manual pages from the flag tables.
//!
//! etcd has neither command. Packages install their output.

use std::process::ExitCode;

use crate::terminal::{print_err, print_out};
use crate::{manual, proxies};
use etched_command_line::cobra::{self, Flag, FlagSpec};
use etched_command_line::completion::{CompletionContext, SHELLS, Tool, ValueHint};
use etched_server_flags::flags::{self, Group, Kind};

/// The commands other than the server, for `--help`.
pub(crate) const COMMANDS: &str = "
Other commands:

  etched gateway start [flags]      Forward TCP connections to the members of a cluster.
  etched grpc-proxy start [flags]   Forward gRPC requests, and share watches between clients.
  etched completion <shell>         Print a shell completion script.
  etched man                        Print the manual page.
  etchedutl                         Back up, restore, migrate, and open the console.

To read and write keys, use etcd's client etcdctl.
";

/// Runs `completion` or `man` if the arguments select one of them. `arguments` starts with the program name.
pub fn run(arguments: &[String]) -> Option<ExitCode> {
    let words: Vec<&str> = arguments.iter().skip(1).map(String::as_str).collect();
    let text = match words[..] {
        ["man"] => Some(manual::etched()),
        ["man", "-h" | "--help"] => Some("Usage:\n  etched man | man -l -\n".to_owned()),
        ["completion", shell] => tool().script(shell),
        ["completion", ..] => None,
        _ => return None,
    };
    match text {
        Some(text) => {
            print_out(&text);
            Some(ExitCode::SUCCESS)
        }
        None => {
            print_err(&format!("Usage:\n  etched completion [{}]\n", SHELLS.join("|")));
            Some(ExitCode::from(2))
        }
    }
}

/// The server and its other commands, for completion.
fn tool() -> Tool {
    let visible = flags::all().filter(|flag| flag.group != Group::Ignored);
    let mut contexts = CompletionContext::of_program(&proxies::PROXIES);
    contexts[0].words.insert(0, ("completion", "Print a shell completion script"));
    contexts[0].flags = visible.map(as_cobra).collect();
    contexts.push(CompletionContext {
        command_path: "completion".to_owned(),
        words: SHELLS.map(|shell| (shell, "")).to_vec(),
        flags: Vec::new(),
        takes_file: false,
    });
    Tool { name: "etched", contexts, value_hint: value }
}

/// Converts a server flag to the cobra form that the other commands use.
fn as_cobra(flag: &flags::Flag) -> FlagSpec {
    match flag.kind {
        Kind::Bool => Flag::<bool>::new(flag.name, flag.default, flag.help).spec,
        _ => Flag::<String>::new(flag.name, flag.default, flag.help).spec,
    }
}

fn value(flag: &FlagSpec) -> ValueHint {
    if let Some(flags::Flag { kind: Kind::Choice(words), .. }) = flags::find(flag.name) {
        return ValueHint::Choices(words);
    }
    match flag.name {
        _ if flag.kind == cobra::Kind::Switch => ValueHint::Nothing,
        name if name.ends_with("-dir") => ValueHint::Directory,
        "cert" | "key" | "cacert" | "discovery-cert" | "discovery-key" | "discovery-cacert" => {
            ValueHint::File
        }
        name if name.ends_with("-file") => ValueHint::File,
        _ => ValueHint::Any,
    }
}
