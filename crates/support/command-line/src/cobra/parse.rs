//! Parses the flags and positional arguments of one command.
//!
//! A flag is written as `--flag value`, `--flag=value`, `-f value` or `-fvalue`, in any position. `--` ends the flags.

use std::path::PathBuf;
use std::slice::Iter;

use super::flag::{Flag, FlagSpec, FlagType, Value};

/// What is wrong with an argument, in cobra's words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the texts say what each variant is")]
pub enum ArgumentError {
    #[error("unknown flag: --{0}")]
    Unknown(String),
    #[error("unknown shorthand flag: '{0}' in -{1}")]
    UnknownShort(char, String),
    #[error("flag needs an argument: {0}")]
    NoValue(String),
    #[error("invalid argument {value:?} for {flag:?} flag: {reason}")]
    Value { value: String, flag: String, reason: String },
    #[error("bad flag syntax: {0}")]
    Syntax(String),
    #[error("accepts {wanted} arg(s), received {given}")]
    Count { wanted: usize, given: usize },
    #[error("invalid argument {word:?} for {who:?}")]
    InvalidPositional { word: String, who: String },
    #[error("required flag(s) {0:?} not set")]
    Required(&'static str),
}

/// The parsed flags and the positional arguments.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ParsedArguments {
    values: Vec<(&'static str, Value)>,
    /// Arguments that are neither flags nor their values.
    pub positionals: Vec<String>,
}

impl ParsedArguments {
    /// Parses `arguments` against the given flag definitions.
    ///
    /// # Errors
    /// Returns the error for the first invalid argument.
    pub fn parse(arguments: &[String], flags: &[FlagSpec]) -> Result<Self, ArgumentError> {
        let mut args = Self::default();
        let mut rest = arguments.iter();
        while let Some(word) = rest.next() {
            if word == "--" {
                args.positionals.extend(rest.by_ref().cloned());
            } else if let Some(flag) = word.strip_prefix("--") {
                args.parse_long(flag, &mut rest, flags)?;
            } else if word.len() > 1 && word.starts_with('-') {
                args.parse_short(&word[1..], &mut rest, flags)?;
            } else {
                args.positionals.push(word.clone());
            }
        }
        Ok(args)
    }

    /// Returns the value of a flag, or else its default, or else the zero value of its type.
    pub fn get<T: FlagType>(&self, flag: &Flag<T>) -> T {
        self.explicit(flag).unwrap_or_else(|| match flag.default {
            "" => T::default(),
            text => {
                typed::<T>(&flag.kind.parse(text).expect("a declared default is valid")).clone()
            }
        })
    }

    /// Returns the value of a flag if it is on the command line.
    pub fn explicit<T: FlagType>(&self, flag: &Flag<T>) -> Option<T> {
        self.value(flag).as_ref().map(typed).cloned()
    }

    /// Like [`Self::get`], but borrows the text.
    pub fn text(&self, flag: &Flag<String>) -> &str {
        self.occurrences(flag.name).next_back().map_or(flag.default, |value| typed::<String>(value))
    }

    /// Returns the value of a flag as a path, unless it is empty.
    pub fn path(&self, flag: &Flag<String>) -> Option<PathBuf> {
        Some(self.text(flag)).filter(|path| !path.is_empty()).map(PathBuf::from)
    }

    /// Whether the flag is on the command line, even with an empty value.
    pub fn has(&self, flag: &FlagSpec) -> bool {
        self.occurrences(flag.name).next().is_some()
    }

    /// Whether the command line gives the flag a value other than its declared default.
    pub fn overrides(&self, flag: &FlagSpec) -> bool {
        self.value(flag).is_some_and(|value| flag.kind.parse(flag.default) != Ok(value))
    }

    /// Returns each value that the command line has for the flag `name`.
    pub fn occurrences(&self, name: &'static str) -> impl DoubleEndedIterator<Item = &Value> {
        self.values.iter().filter(move |(flag, _)| *flag == name).map(|(_, value)| value)
    }

    /// Combines the values of a repeated flag: lists accumulate, and otherwise the last value counts.
    fn value(&self, flag: &FlagSpec) -> Option<Value> {
        self.occurrences(flag.name).cloned().reduce(|earlier, later| match (earlier, later) {
            (Value::Texts(earlier), Value::Texts(later)) => Value::Texts([earlier, later].concat()),
            (_, later) => later,
        })
    }

    fn parse_long(
        &mut self,
        word: &str,
        rest: &mut Iter<'_, String>,
        flags: &[FlagSpec],
    ) -> Result<(), ArgumentError> {
        let (name, value) =
            word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
        if name.is_empty() || name.starts_with('-') {
            return Err(ArgumentError::Syntax(format!("--{word}")));
        }
        let flag = flags.iter().find(|flag| flag.name == name);
        let flag = flag.ok_or_else(|| ArgumentError::Unknown(name.to_owned()))?;
        let value = value.or(flag.implied).or_else(|| rest.next().map(String::as_str));
        self.set(flag, value.ok_or_else(|| ArgumentError::NoValue(format!("--{name}")))?)
    }

    fn parse_short(
        &mut self,
        mut letters: &str,
        rest: &mut Iter<'_, String>,
        flags: &[FlagSpec],
    ) -> Result<(), ArgumentError> {
        while let Some(letter) = letters.chars().next() {
            let flag = flags.iter().find(|flag| flag.short == Some(letter));
            let flag =
                flag.ok_or_else(|| ArgumentError::UnknownShort(letter, letters.to_owned()))?;
            let after = &letters[letter.len_utf8()..];
            match (after.strip_prefix('='), flag.implied) {
                (Some(value), _) if !value.is_empty() => return self.set(flag, value),
                (_, Some(implied)) => self.set(flag, implied)?,
                _ if !after.is_empty() => return self.set(flag, after),
                _ => {
                    let missing = || ArgumentError::NoValue(format!("'{letter}' in -{letters}"));
                    self.set(flag, rest.next().ok_or_else(missing)?)?;
                }
            }
            letters = after;
        }
        Ok(())
    }

    fn set(&mut self, flag: &FlagSpec, text: &str) -> Result<(), ArgumentError> {
        let value = flag.kind.parse(text).map_err(|reason| {
            let short = flag.short.map(|short| format!("-{short}, ")).unwrap_or_default();
            let flag = format!("{short}--{}", flag.name);
            ArgumentError::Value { value: text.to_owned(), flag, reason: reason.0 }
        })?;
        self.values.push((flag.name, value));
        Ok(())
    }
}

fn typed<T: FlagType>(value: &Value) -> &T {
    T::from_value(value).expect("flags with the same name have the same type")
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: Flag<String> = Flag::new("name", "x", "").with_short('n');

    crate::flags! {
        const FLAGS;

        NAME;
        COUNT = "count", u64, "0", "";
        ON = "on", bool, "", "";
    }

    fn parse(line: &str) -> Result<ParsedArguments, ArgumentError> {
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        ParsedArguments::parse(&words, &FLAGS)
    }

    #[test]
    fn flags_are_accepted_in_any_position_and_form() {
        for line in ["a --name b", "--name=b a", "-n b a", "-nb a", "a -n=b"] {
            let args = parse(line).unwrap();
            assert_eq!(
                (args.text(&NAME), args.positionals.as_slice()),
                ("b", &["a".to_owned()][..])
            );
        }
        let args = parse("--on -- --name").unwrap();
        assert!(args.get(&ON) && args.text(&NAME) == "x");
        assert_eq!(args.positionals, ["--name"]);
        assert!(!parse("--on=false").unwrap().get(&ON));
    }

    #[test]
    fn repeated_list_flag_appends_and_replaces_the_default() {
        const LIST: Flag<Vec<String>> = Flag::new("list", "d", "");
        for (line, expected) in [
            ("", &["d"][..]),
            ("--list=", &[]),
            (r#"--list="a,b",c"d,"#, &["a,b", "c\"d", ""]),
            ("--list a,b --list=c", &["a", "b", "c"]),
        ] {
            let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            assert_eq!(
                ParsedArguments::parse(&words, &[LIST.spec]).unwrap().get(&LIST),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn parse_errors_match_cobra_messages() {
        for (line, words) in [
            ("--nope", "unknown flag: --nope"),
            ("-x", "unknown shorthand flag: 'x' in -x"),
            ("--name", "flag needs an argument: --name"),
            ("-n", "flag needs an argument: 'n' in -n"),
            (
                "--count -1",
                "invalid argument \"-1\" for \"--count\" flag: strconv.ParseUint: parsing \"-1\": \
                 invalid syntax",
            ),
        ] {
            assert_eq!(parse(line).unwrap_err().to_string(), words, "{line}");
        }
    }
}
