//! Parses arguments and lists flags in the same way as cobra, the Go library that etcdutl and etcd's proxies use.
//!
//! A flag is written as `--flag value`, `--flag=value`, `-f value` or `-fvalue`, in any position. `--` ends the flags.
//! We do not use clap, because its help texts and error messages differ from cobra's.

use std::collections::BTreeMap;

use crate::go_values::{GoDuration, parse_bool, parse_signed, parse_unsigned};

/// One flag of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flag {
    /// The long name, without the two dashes.
    pub name: &'static str,
    /// The short name, without the dash.
    pub short: Option<char>,
    /// Type of the value.
    pub kind: Kind,
    /// The default value.
    pub default: &'static str,
    /// Text of the help.
    pub help: &'static str,
}

/// Type of a flag's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Any text.
    Text,
    /// A comma-separated list of strings. The values of a repeated flag accumulate.
    Texts,
    /// An unsigned integer.
    Number,
    /// An unsigned 32-bit integer.
    Number32,
    /// A signed integer.
    Signed,
    /// A duration in Go's notation.
    Duration,
    /// A boolean flag, which is true if it is given without a value.
    Switch,
}

/// Declares flags, one per row: `CONSTANT = "name", Kind, "default", "help";`.
///
/// An optional first line, `const LIST;`, also declares an array of all rows, in order. In such a table, a row that
/// consists only of a constant adds a flag that is declared elsewhere.
#[macro_export]
macro_rules! flags {
    (@row $vis:vis $constant:ident) => {};
    (@row $(#[$doc:meta])* $vis:vis $constant:ident = $name:literal, $kind:ident, $default:literal, $help:literal) => {
        $(#[$doc])*
        $vis const $constant: $crate::cobra::Flag = $crate::cobra::Flag {
            name: $name,
            short: None,
            kind: $crate::cobra::Kind::$kind,
            default: $default,
            help: $help,
        };
    };
    (
        $(#[$list_doc:meta])* $list_vis:vis const $list:ident;
        $($(#[$doc:meta])* $vis:vis $constant:ident $(= $name:literal, $kind:ident, $default:literal, $help:literal)?;)+
    ) => {
        $($crate::flags!(@row $(#[$doc])* $vis $constant $(= $name, $kind, $default, $help)?);)+
        $(#[$list_doc])*
        $list_vis const $list: [$crate::cobra::Flag; [$($constant),+].len()] = [$($constant),+];
    };
    ($($(#[$doc:meta])* $vis:vis $constant:ident = $name:literal, $kind:ident, $default:literal, $help:literal;)+) => {
        $($crate::flags!(@row $(#[$doc])* $vis $constant = $name, $kind, $default, $help);)+
    };
}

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
    values: BTreeMap<&'static str, String>,
    /// Arguments that are neither flags nor their values.
    pub positionals: Vec<String>,
}

impl ParsedArguments {
    /// Parses `arguments` against the given flag definitions.
    ///
    /// # Errors
    /// Returns the error for the first invalid argument.
    pub fn parse(arguments: &[String], flags: &[Flag]) -> Result<Self, ArgumentError> {
        let mut given = Self::default();
        let mut rest = arguments.iter();
        while let Some(word) = rest.next() {
            if word == "--" {
                given.positionals.extend(rest.by_ref().cloned());
            } else if let Some(flag) = word.strip_prefix("--") {
                given.parse_long(flag, &mut rest, flags)?;
            } else if word.len() > 1 && word.starts_with('-') {
                given.parse_short(&word[1..], &mut rest, flags)?;
            } else {
                given.positionals.push(word.clone());
            }
        }
        Ok(given)
    }

    /// Returns the value of a flag, or the flag's default if it was not specified.
    pub fn text(&self, flag: &Flag) -> &str {
        self.values.get(flag.name).map_or(flag.default, String::as_str)
    }

    /// The items of a flag of [`Kind::Texts`].
    pub fn texts(&self, flag: &Flag) -> Vec<String> {
        let text = self.text(flag);
        if text.is_empty() { Vec::new() } else { text.split(',').map(str::to_owned).collect() }
    }

    /// Whether a switch is on.
    pub fn is_on(&self, name: &str) -> bool {
        self.values.get(name).is_some_and(|value| value == "true")
    }

    fn parse_long<'a>(
        &mut self,
        word: &str,
        rest: &mut impl Iterator<Item = &'a String>,
        flags: &[Flag],
    ) -> Result<(), ArgumentError> {
        let (name, value) =
            word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
        if name.is_empty() || name.starts_with('-') {
            return Err(ArgumentError::Syntax(format!("--{word}")));
        }
        let flag = flags.iter().find(|flag| flag.name == name);
        let flag = flag.ok_or_else(|| ArgumentError::Unknown(name.to_owned()))?;
        let value = match (value, flag.kind) {
            (Some(value), _) => value.to_owned(),
            (None, Kind::Switch) => "true".to_owned(),
            (None, _) => {
                rest.next().ok_or_else(|| ArgumentError::NoValue(format!("--{name}")))?.clone()
            }
        };
        self.set(flag, value)
    }

    fn parse_short<'a>(
        &mut self,
        letters: &str,
        rest: &mut impl Iterator<Item = &'a String>,
        flags: &[Flag],
    ) -> Result<(), ArgumentError> {
        let mut left = letters.chars();
        while let Some(letter) = left.next() {
            let flag = flags.iter().find(|flag| flag.short == Some(letter));
            let flag =
                flag.ok_or_else(|| ArgumentError::UnknownShort(letter, letters.to_owned()))?;
            if flag.kind == Kind::Switch {
                self.set(flag, "true".to_owned())?;
                continue;
            }
            let value = left.as_str().strip_prefix('=').unwrap_or(left.as_str());
            let value = match value {
                "" => rest
                    .next()
                    .cloned()
                    .ok_or_else(|| ArgumentError::NoValue(format!("'{letter}' in -{letters}")))?,
                value => value.to_owned(),
            };
            return self.set(flag, value);
        }
        Ok(())
    }

    fn set(&mut self, flag: &Flag, value: String) -> Result<(), ArgumentError> {
        let checked = match flag.kind {
            Kind::Text => Ok(value.clone()),
            Kind::Texts => Ok(match self.values.get(flag.name).filter(|given| !given.is_empty()) {
                Some(given) if value.is_empty() => given.clone(),
                Some(given) => format!("{given},{value}"),
                None => value.clone(),
            }),
            Kind::Number => parse_number(&value, 64).map(|number| number.to_string()),
            Kind::Number32 => parse_number(&value, 32).map(|number| number.to_string()),
            Kind::Signed => parse_signed(&value)
                .map(|number| number.to_string())
                .map_err(|error| error.strconv_error("ParseInt", &value).to_string()),
            Kind::Switch => parse_switch(&value).map(|on| on.to_string()),
            Kind::Duration => {
                GoDuration::parse(&value).map(|_| value.clone()).map_err(|error| error.to_string())
            }
        };
        let reason = match checked {
            Ok(checked) => {
                self.values.insert(flag.name, checked);
                return Ok(());
            }
            Err(reason) => reason,
        };
        let short = flag.short.map(|short| format!("-{short}, ")).unwrap_or_default();
        Err(ArgumentError::Value { value, flag: format!("{short}--{}", flag.name), reason })
    }
}

/// The help text prefix that marks a flag which etched adds to one of etcd's commands. The usage text of such a command
/// lists only etcd's flags, so a marked flag appears only in the manual page and in shell completions.
const ETCHED_ONLY_PREFIX: &str = "Only in etched:";

/// Formats one line per flag, sorted by name. `command` is the name that the `--help` line mentions.
pub fn format_flags(flags: &[Flag], command: Option<&str>) -> String {
    let mut lines: Vec<_> =
        flags.iter().filter(|flag| !flag.help.starts_with(ETCHED_ONLY_PREFIX)).map(line).collect();
    if let Some(command) = command {
        lines.push(("help", "  -h, --help".to_owned(), format!("Show help for {command}")));
    }
    lines.sort_by_key(|(name, ..)| *name);
    let width = lines.iter().map(|(_, start, _)| start.len()).max().unwrap_or_default();
    let lines = lines.iter().map(|(_, start, about)| format!("{start:width$}   {about}\n"));
    lines.collect()
}

/// Returns the name, the left column and the description of a flag in the help output.
fn line(flag: &Flag) -> (&'static str, String, String) {
    let short = flag.short.map_or("    ".to_owned(), |short| format!("-{short}, "));
    let (kind, default) = match flag.kind {
        Kind::Text => (" string", format!("{:?}", flag.default)),
        Kind::Texts => (" strings", format!("[{}]", flag.default)),
        Kind::Number => (" uint", flag.default.to_owned()),
        Kind::Number32 => (" uint32", flag.default.to_owned()),
        Kind::Signed => (" int", flag.default.to_owned()),
        Kind::Duration => (" duration", flag.default.to_owned()),
        Kind::Switch => ("", flag.default.to_owned()),
    };
    let mut about = flag.help.to_owned();
    if !matches!(flag.default, "" | "0" | "0s") {
        about += &format!(" (default {default})");
    }
    (flag.name, format!("  {short}--{}{kind}", flag.name), about)
}

fn parse_number(text: &str, bits: u32) -> Result<u64, String> {
    parse_unsigned(text, bits).map_err(|error| error.strconv_error("ParseUint", text).to_string())
}

fn parse_switch(text: &str) -> Result<bool, String> {
    parse_bool(text).map_err(|error| error.strconv_error("ParseBool", text).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: Flag =
        Flag { name: "name", short: Some('n'), kind: Kind::Text, default: "x", help: "" };

    flags! {
        const FLAGS;

        NAME;
        COUNT = "count", Number, "0", "";
        ON = "on", Switch, "", "";
    }

    fn parse(line: &str) -> Result<ParsedArguments, ArgumentError> {
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        ParsedArguments::parse(&words, &FLAGS)
    }

    #[test]
    fn flags_stand_anywhere_and_in_every_form() {
        for line in ["a --name b", "--name=b a", "-n b a", "-nb a", "a -n=b"] {
            let given = parse(line).unwrap();
            assert_eq!(
                (given.text(&NAME), given.positionals.as_slice()),
                ("b", &["a".to_owned()][..])
            );
        }
        let given = parse("--on -- --name").unwrap();
        assert!(given.is_on("on") && given.text(&NAME) == "x");
        assert_eq!(given.positionals, ["--name"]);
        assert!(!parse("--on=false").unwrap().is_on("on"));
    }

    #[test]
    fn a_repeated_list_grows_and_replaces_the_default() {
        const LIST: Flag =
            Flag { name: "list", short: None, kind: Kind::Texts, default: "d", help: "" };
        for (line, expected) in
            [("", &["d"][..]), ("--list=", &[]), ("--list a,b --list=c", &["a", "b", "c"])]
        {
            let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            assert_eq!(
                ParsedArguments::parse(&words, &[LIST]).unwrap().texts(&LIST),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn what_is_wrong_is_said_in_the_words_of_cobra() {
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
