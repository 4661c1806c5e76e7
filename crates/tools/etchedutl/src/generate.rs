//! Shell completions and the man page, generated from the command table.

use etched_command_line::cobra::{ArgumentError, FlagSpec, ParsedArguments};
use etched_command_line::completion::{CompletionContext, Tool, ValueHint};
use etched_command_line::manual::Page;

use crate::output::FORMATS;
use crate::reference::EXIT_CODES;
use crate::usage::{Command, GLOBAL, TOOL, WRITE_OUT};
use crate::{Failure, descriptions};

/// Returns the completion script that the arguments request.
///
/// # Errors
/// [`Failure::Arguments`].
pub(crate) fn completion(args: &ParsedArguments, root: &Command) -> Result<String, Failure> {
    let [shell] = args.positionals.as_slice() else {
        return Err(ArgumentError::Count { wanted: 1, given: args.positionals.len() }.into());
    };
    let tool = Tool { name: TOOL, contexts: completion_contexts(root), value_hint };
    tool.script(shell).ok_or_else(|| {
        let command_path = format!("{TOOL} completion");
        ArgumentError::InvalidPositional { word: shell.clone(), who: command_path }.into()
    })
}

fn value_hint(flag: &FlagSpec) -> ValueHint {
    match flag {
        flag if flag.implied.is_some() => ValueHint::Nothing,
        flag if flag.name == WRITE_OUT.name => ValueHint::Choices(&FORMATS),
        flag if flag.name.ends_with("-dir") => ValueHint::Directory,
        _ => ValueHint::Any,
    }
}

fn completion_contexts(root: &Command) -> Vec<CompletionContext> {
    let mut contexts = CompletionContext::of_program(root);
    let commands = contexts[0].words.clone();
    let help = contexts.iter_mut().find(|context| context.command_path == "help");
    help.expect("the help command exists").words = commands;
    contexts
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

fn option(page: Page, flag: &FlagSpec) -> Page {
    let short = flag.short.map(|short| format!("-{short}, ")).unwrap_or_default();
    let default = match flag.default {
        "" | "0" | "0s" => String::new(),
        default => format!(" (default {default})"),
    };
    page.entry(&format!("{short}--{}", flag.name), &format!("{}{default}", flag.help))
}
