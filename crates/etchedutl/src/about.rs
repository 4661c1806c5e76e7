//! Shell completions and the man page, generated from the command table.

use etched_cli::cobra::{ArgumentError, Flag, Kind, ParsedArguments};
use etched_cli::completion::{CompletionContext, Tool, ValueHint};
use etched_cli::manual::Page;

use crate::output::FORMATS;
use crate::reference::EXIT_CODES;
use crate::usage::{Command, GLOBAL, HELP_FLAG, TOOL, WRITE_OUT};
use crate::{Failure, descriptions};

/// Returns the completion script that the arguments request. `usage` is the command's usage text.
///
/// # Errors
/// [`Failure::Arguments`].
pub(crate) fn completion(
    given: &ParsedArguments,
    usage: String,
    root: &Command,
) -> Result<String, Failure> {
    let [shell] = given.positionals.as_slice() else {
        let error = ArgumentError::Count { wanted: 1, given: given.positionals.len() };
        return Err(Failure::Arguments { error, usage });
    };
    let tool = Tool { name: TOOL, contexts: completion_contexts(root), value_hint };
    tool.script(shell).ok_or_else(|| {
        let error = ArgumentError::InvalidPositional {
            word: shell.clone(),
            who: format!("{TOOL} completion"),
        };
        Failure::Arguments { error, usage }
    })
}

fn value_hint(flag: &Flag) -> ValueHint {
    match flag {
        Flag { kind: Kind::Switch, .. } => ValueHint::Nothing,
        flag if flag.name == WRITE_OUT.name => ValueHint::Choices(&FORMATS),
        flag if flag.name.ends_with("-dir") => ValueHint::Directory,
        _ => ValueHint::Any,
    }
}

fn completion_contexts(root: &Command) -> Vec<CompletionContext> {
    let mut places = Vec::new();
    add(root, "", &mut places);
    let commands = places[0].words.clone();
    let help = places.iter_mut().find(|place| place.command_path == "help");
    help.expect("there is a command help").words = commands;
    places
}

fn add(command: &Command, at: &str, places: &mut Vec<CompletionContext>) {
    let below = command.subcommands.iter().map(|below| (below.name(), below.about));
    let words = command.valid_arguments.iter().map(|word| (*word, ""));
    places.push(CompletionContext {
        command_path: at.to_owned(),
        words: below.chain(words).collect(),
        flags: command.flags.iter().chain(&GLOBAL).chain([&HELP_FLAG]).copied().collect(),
        takes_file: ["<filename>", "<directory>"].iter().any(|it| command.usage_line.contains(it)),
    });
    for below in command.subcommands {
        let name = below.name();
        add(below, &if at.is_empty() { name.to_owned() } else { format!("{at} {name}") }, places);
    }
}

/// The manual page.
pub(crate) fn manual(root: &Command) -> String {
    let page = Page::new(TOOL, "administer etched and etcd clusters and their data")
        .section("SYNOPSIS")
        .preformatted(&format!("{TOOL} COMMAND [flags]"))
        .section("DESCRIPTION")
        .paragraph("etchedutl works with snapshots, data directories and backups. Some commands also connect to a running cluster.")
        .section("COMMANDS");
    let page = root.subcommands.iter().fold(page, |page, command| describe(page, command, ""));
    let page = GLOBAL.iter().fold(page.section("GLOBAL OPTIONS"), option);
    let exit = |page: Page, (code, meaning): &(u8, &str)| page.entry(&code.to_string(), meaning);
    let page = EXIT_CODES.iter().fold(page.section("EXIT STATUS"), exit);
    page.section("SEE ALSO").paragraph("etched(1)").into_text()
}

/// Adds a leaf command to the page, or recurses into a command's subcommands.
fn describe(page: Page, command: &Command, at: &str) -> Page {
    if !command.subcommands.is_empty() {
        let at = format!("{at}{} ", command.name());
        return command.subcommands.iter().fold(page, |page, below| describe(page, below, &at));
    }
    let (description, examples) =
        descriptions::find(&format!("{at}{}", command.name())).unwrap_or((command.about, &[]));
    let page = page
        .subsection(&format!("{at}{}", command.usage_line))
        .paragraph(&description.replace('\n', " "));
    let page =
        examples.iter().fold(page, |page, line| page.preformatted(&format!("{TOOL} {line}")));
    command.flags.iter().fold(page, option)
}

fn option(page: Page, flag: &Flag) -> Page {
    let short = flag.short.map(|short| format!("-{short}, ")).unwrap_or_default();
    let default = match flag.default {
        "" | "0" | "0s" => String::new(),
        default => format!(" (default {default})"),
    };
    page.entry(&format!("{short}--{}", flag.name), &format!("{}{default}", flag.help))
}
