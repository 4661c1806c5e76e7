//! The tree of a program's commands, and the search for the command that a command line selects.
//!
//! The search only removes the names of commands from the line. The selected command then parses all other words, so
//! its flags may come before its name.

use super::flag::{FlagSpec, HELP};
use super::parse::{ArgumentError, ParsedArguments};

/// A program or one of its commands. Running a command returns an `R`.
#[derive(Debug)]
pub struct Command<R: 'static> {
    /// The command's name and arguments, such as `status <filename>`.
    pub usage_line: &'static str,
    /// A description in one line.
    pub about: &'static str,
    /// Other words that select the command.
    pub aliases: &'static [&'static str],
    /// The flags of this command, which its subcommands inherit.
    pub flags: &'static [FlagSpec],
    /// The commands of a group.
    pub subcommands: &'static [Self],
    /// The allowed values of the command's positional argument.
    pub valid_arguments: &'static [&'static str],
    /// Runs the command. `None` for a group.
    pub run: Option<fn(&ParsedArguments) -> R>,
}

/// How the names of commands are recognised.
#[derive(Debug, Clone, Copy)]
pub struct Search {
    /// Whether an unambiguous prefix selects a command.
    pub prefixes: bool,
    /// Whether a name can directly follow a switch or `--`. cobra takes the word after any flag for its value.
    pub after_switches: bool,
}

/// The command that a command line selects.
#[derive(Debug)]
pub struct Selection<R: 'static> {
    /// The groups above the command, starting with the program.
    pub parents: Vec<&'static Command<R>>,
    /// The command.
    pub command: &'static Command<R>,
    /// The command line without the names of the commands.
    pub rest: Vec<String>,
    /// The word that should have named a command of the selected group.
    pub unknown: Option<String>,
}

impl<R> Command<R> {
    /// Declares a command that has no subcommands.
    pub const fn new(
        usage_line: &'static str,
        about: &'static str,
        flags: &'static [FlagSpec],
        run: fn(&ParsedArguments) -> R,
    ) -> Self {
        Self { flags, run: Some(run), ..Self::group(usage_line, about, &[]) }
    }

    /// Declares a group of commands.
    pub const fn group(
        usage_line: &'static str,
        about: &'static str,
        subcommands: &'static [Self],
    ) -> Self {
        Self {
            usage_line,
            about,
            aliases: &[],
            flags: &[],
            subcommands,
            valid_arguments: &[],
            run: None,
        }
    }

    /// The first word of the usage line.
    pub fn name(&self) -> &'static str {
        self.usage_line.split(' ').next().unwrap_or_default()
    }

    /// Finds the command of this program that `words` select.
    pub fn select(&'static self, words: &[String], search: Search) -> Selection<R> {
        let mut selection =
            Selection { parents: Vec::new(), command: self, rest: words.to_vec(), unknown: None };
        while !selection.command.subcommands.is_empty()
            && let Some(index) = self.first_positional(&selection.rest, search)
        {
            let Some(next) = selection.command.subcommand(&selection.rest[index], search) else {
                selection.unknown = Some(selection.rest[index].clone());
                break;
            };
            selection.rest.remove(index);
            selection.parents.push(selection.command);
            selection.command = next;
        }
        selection
    }

    /// Returns the index of the first word that is neither a flag nor a flag's value.
    fn first_positional(&self, words: &[String], search: Search) -> Option<usize> {
        let mut index = 0;
        loop {
            let consumes_next = match words.get(index)?.as_str() {
                "--" if !search.after_switches => return None,
                "" if !search.after_switches => false,
                word if !word.starts_with('-') => return Some(index),
                word if search.after_switches => self.needs_value(word),
                word => !word.contains('=') && (word.starts_with("--") || word.len() == 2),
            };
            index += if consumes_next { 2 } else { 1 };
        }
    }

    /// Whether `word` is a flag that needs a value, in this command or one below it.
    fn needs_value(&self, word: &str) -> bool {
        let mut with_value = self.flags.iter().filter(|flag| flag.implied.is_none());
        with_value.any(|flag| flag.spellings().iter().any(|spelling| spelling == word))
            || self.subcommands.iter().any(|command| command.needs_value(word))
    }

    fn subcommand(&self, word: &str, search: Search) -> Option<&'static Self> {
        let subcommands = self.subcommands;
        let exact = subcommands
            .iter()
            .find(|command| command.name() == word || command.aliases.contains(&word));
        let mut prefix_matches = subcommands
            .iter()
            .filter(|command| search.prefixes && command.name().starts_with(word));
        exact.or_else(|| prefix_matches.next().filter(|_| prefix_matches.next().is_none()))
    }
}

impl<R> Selection<R> {
    /// The names of the program, the groups and the command.
    pub fn path(&self) -> Vec<&'static str> {
        self.parents.iter().chain([&self.command]).map(|command| command.name()).collect()
    }

    /// All flags that the command accepts.
    pub fn flags(&self) -> Vec<FlagSpec> {
        let inherited = self.parents.iter().flat_map(|parent| parent.flags);
        self.command.flags.iter().chain(inherited).copied().chain([HELP.spec]).collect()
    }

    /// Parses the command's flags and positional arguments.
    ///
    /// # Errors
    /// Returns the error for the first invalid argument.
    pub fn parse(&self) -> Result<ParsedArguments, ArgumentError> {
        ParsedArguments::parse(&self.rest, &self.flags())
    }
}
