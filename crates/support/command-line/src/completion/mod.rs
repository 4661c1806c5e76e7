//! Generates shell completion scripts for commands, flags and flag values.
//!
//! ```text
//! tables of commands and flags ──> Tool ──> bash, zsh, fish, powershell
//! ```
//! The scripts are generated from the same tables that the argument parsers use, so they always match the program.

mod bash;
mod fish;
mod powershell;
mod zsh;

use crate::cobra::{Command, FlagSpec, HELP};

/// The supported shells.
pub const SHELLS: [&str; 4] = ["bash", "zsh", "fish", "powershell"];

/// A program whose arguments are completed.
#[derive(Debug)]
pub struct Tool {
    /// Its name.
    pub name: &'static str,
    /// One context for each command, starting with the root command.
    pub contexts: Vec<CompletionContext>,
    /// Returns how the value of a flag is completed.
    pub value_hint: fn(&FlagSpec) -> ValueHint,
}

/// The completions that are offered after one command.
#[derive(Debug)]
pub struct CompletionContext {
    /// The preceding subcommands, separated by spaces. Empty for the root command.
    pub command_path: String,
    /// Subcommands or other words, each with its description.
    pub words: Vec<(&'static str, &'static str)>,
    /// The flags that are valid in this context.
    pub flags: Vec<FlagSpec>,
    /// Whether the command takes a file as an argument.
    pub takes_file: bool,
}

impl CompletionContext {
    /// Returns the contexts of a program and of all its commands, starting with the program's.
    pub fn of_program<R>(root: &Command<R>) -> Vec<Self> {
        Self::of_command(root, "", &[HELP.spec])
    }

    fn of_command<R>(command: &Command<R>, path: &str, inherited: &[FlagSpec]) -> Vec<Self> {
        let subcommands =
            command.subcommands.iter().map(|subcommand| (subcommand.name(), subcommand.about));
        let arguments = command.valid_arguments.iter().map(|word| (*word, ""));
        let flags = [command.flags, inherited].concat();
        let mut contexts = vec![Self {
            command_path: path.trim_start().to_owned(),
            words: subcommands.chain(arguments).collect(),
            flags: flags.clone(),
            takes_file: ["<filename>", "<directory>"]
                .iter()
                .any(|placeholder| command.usage_line.contains(placeholder)),
        }];
        for subcommand in command.subcommands {
            contexts.extend(Self::of_command(
                subcommand,
                &format!("{path} {}", subcommand.name()),
                &flags,
            ));
        }
        contexts
    }
}

/// How the value of a flag is completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueHint {
    /// The flag takes no value.
    Nothing,
    /// The path of a directory.
    Directory,
    /// The path of a file.
    File,
    /// One of these words.
    Choices(&'static [&'static str]),
    /// Any text; nothing is offered.
    Any,
}

impl Tool {
    /// Returns the completion script for `shell`, or `None` if the shell is unsupported.
    pub fn script(&self, shell: &str) -> Option<String> {
        match shell {
            "bash" => Some(bash::script(self)),
            "zsh" => Some(zsh::script(self)),
            "fish" => Some(fish::script(self)),
            "powershell" => Some(powershell::script(self)),
            _ => None,
        }
    }

    /// The paths of all commands except the root command.
    fn commands(&self) -> Vec<&str> {
        self.contexts
            .iter()
            .map(|context| context.command_path.as_str())
            .filter(|at| !at.is_empty())
            .collect()
    }

    /// Returns the sorted, deduplicated spellings of all flags whose value hint satisfies `predicate`.
    fn flags_with(&self, predicate: impl Fn(ValueHint) -> bool) -> Vec<String> {
        let flags = self.contexts.iter().flat_map(|context| &context.flags);
        let mut names: Vec<String> = flags
            .filter(|flag| predicate((self.value_hint)(flag)))
            .flat_map(FlagSpec::spellings)
            .collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Returns the flags that have a fixed set of values, each with those values.
    fn choices(&self) -> Vec<(Vec<String>, &'static [&'static str])> {
        let flags = self.contexts.iter().flat_map(|context| &context.flags);
        let mut choices: Vec<_> = flags
            .filter_map(|flag| match (self.value_hint)(flag) {
                ValueHint::Choices(words) => Some((flag.spellings(), words)),
                _ => None,
            })
            .collect();
        choices.sort_unstable();
        choices.dedup();
        choices
    }
}

/// The names that start with two dashes.
fn long_names(names: &[String]) -> Vec<&str> {
    names.iter().filter(|name| name.starts_with("--")).map(String::as_str).collect()
}

/// Joins `names` into a `case` pattern. A pattern cannot be empty, so an empty list yields `--`, which matches no flag.
fn case_pattern<T: AsRef<str>>(names: &[T]) -> String {
    let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
    if names.is_empty() { "--".to_owned() } else { names.join("|") }
}

/// Puts a text in single quotes. `replacement` is the shell's escape for a single quote.
fn quoted(text: &str, replacement: &str) -> String {
    format!("'{}'", text.replace('\'', replacement))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_quotes_are_escaped() {
        assert_eq!(quoted("it's", "'\\''"), "'it'\\''s'");
        assert_eq!(quoted("it's", "''"), "'it''s'");
    }
}
