//! Declares flags, and converts their values from text to Rust types.

use std::marker::PhantomData;
use std::ops::Deref;

use crate::go_values::{GoDuration, ValueError, parse_bool, parse_signed, parse_unsigned};

/// The flag that every command has.
pub const HELP: Flag<bool> = Flag::new("help", "", "Show help for this command").with_short('h');

/// What the parser, the help and the completions know about a flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlagSpec {
    /// The long name, without the two dashes.
    pub name: &'static str,
    /// The short name, without the dash.
    pub short: Option<char>,
    /// Type of the value.
    pub kind: Kind,
    /// The default value, as a user would write it. Empty if there is none.
    pub default: &'static str,
    /// The value of the flag if it has no `=`. Without an implied value, the flag takes the next argument.
    pub implied: Option<&'static str>,
    /// Text of the help.
    pub help: &'static str,
}

impl FlagSpec {
    /// The forms of the flag on a command line, the long one first.
    pub(crate) fn spellings(&self) -> Vec<String> {
        let short = self.short.map(|short| format!("-{short}"));
        std::iter::once(format!("--{}", self.name)).chain(short).collect()
    }
}

/// A flag whose value has the type `T`.
#[derive(Debug)]
pub struct Flag<T> {
    /// The entry for a command's list of flags.
    pub spec: FlagSpec,
    value: PhantomData<T>,
}

impl<T: FlagType> Flag<T> {
    /// Declares a flag that has only a long name.
    pub const fn new(name: &'static str, default: &'static str, help: &'static str) -> Self {
        let implied = if matches!(T::KIND, Kind::Switch) { Some("true") } else { None };
        let spec = FlagSpec { name, short: None, kind: T::KIND, default, implied, help };
        Self { spec, value: PhantomData }
    }

    /// Adds a short name.
    #[must_use]
    pub const fn with_short(mut self, letter: char) -> Self {
        self.spec.short = Some(letter);
        self
    }

    /// Makes the value optional.
    #[must_use]
    pub const fn with_implied(mut self, value: &'static str) -> Self {
        self.spec.implied = Some(value);
        self
    }

    /// Returns the same flag for a command in which it has no default.
    #[must_use]
    pub const fn without_default(mut self, help: &'static str) -> Self {
        self.spec.default = "";
        self.spec.help = help;
        self
    }
}

impl<T> Deref for Flag<T> {
    type Target = FlagSpec;

    fn deref(&self) -> &FlagSpec {
        &self.spec
    }
}

/// A Rust type that a flag can have.
pub trait FlagType: Clone + Default {
    /// The kind of flags with this type.
    const KIND: Kind;

    /// Returns the contents of a value of that kind.
    fn from_value(value: &Value) -> Option<&Self>;
}

macro_rules! flag_types {
    ($($(#[$doc:meta])* $kind:ident($type:ty),)+) => {
        /// Type of a flag's value.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Kind { $($(#[$doc])* $kind,)+ }

        /// The parsed value of a flag.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum Value { $($(#[$doc])* $kind($type),)+ }

        $(impl FlagType for $type {
            const KIND: Kind = Kind::$kind;

            fn from_value(value: &Value) -> Option<&Self> {
                if let Value::$kind(inner) = value { Some(inner) } else { None }
            }
        })+
    };
}

flag_types! {
    /// Any text.
    Text(String),
    /// A comma-separated list of strings. The values of a repeated flag accumulate.
    Texts(Vec<String>),
    /// An unsigned integer.
    Number(u64),
    /// An unsigned 32-bit integer.
    Number32(u32),
    /// A signed integer.
    Signed(i64),
    /// A duration in Go's notation.
    Duration(GoDuration),
    /// A boolean flag, which is true if it is given without a value.
    Switch(bool),
}

impl Kind {
    /// Parses a value of this kind.
    ///
    /// # Errors
    /// [`ValueError`] with Go's message.
    pub fn parse(self, text: &str) -> Result<Value, ValueError> {
        let unsigned = |bits| {
            parse_unsigned(text, bits).map_err(|error| error.strconv_error("ParseUint", text))
        };
        match self {
            Self::Text => Ok(Value::Text(text.to_owned())),
            Self::Texts => Ok(Value::Texts(split_list(text))),
            Self::Number => unsigned(64).map(Value::Number),
            Self::Number32 => Ok(Value::Number32(
                unsigned(32)?.try_into().expect("the value was parsed as a 32-bit number"),
            )),
            Self::Signed => parse_signed(text)
                .map(Value::Signed)
                .map_err(|error| error.strconv_error("ParseInt", text)),
            Self::Duration => GoDuration::parse(text).map(Value::Duration),
            Self::Switch => parse_bool(text)
                .map(Value::Switch)
                .map_err(|error| error.strconv_error("ParseBool", text)),
        }
    }
}

/// Splits a list, which cobra reads as a line of CSV. A stray quote is kept, because it may be part of a file name.
fn split_list(text: &str) -> Vec<String> {
    let mut items = Vec::new();
    let mut rest = Some(text.trim_end_matches(['\r', '\n'])).filter(|line| !line.is_empty());
    while let Some(line) = rest {
        let quoted = line.strip_prefix('"').and_then(|line| line.split_once('"'));
        let (item, after) = quoted
            .filter(|(_, after)| after.is_empty() || after.starts_with(','))
            .unwrap_or_else(|| line.split_at(line.find(',').unwrap_or(line.len())));
        items.push(item.to_owned());
        rest = after.strip_prefix(',');
    }
    items
}

/// Declares flags, one per row: `CONSTANT = "name", Type, "default", "help";`.
///
/// An optional first line, `const LIST;`, also declares an array of all rows, in order. In such a table, a row that
/// consists only of a constant adds a flag that is declared elsewhere.
#[macro_export]
macro_rules! flags {
    (@row $vis:vis $constant:ident) => {};
    (@row $(#[$doc:meta])* $vis:vis $constant:ident = $name:literal, $type:ty, $default:literal, $help:literal) => {
        $(#[$doc])*
        $vis const $constant: $crate::cobra::Flag<$type> = $crate::cobra::Flag::new($name, $default, $help);
    };
    (
        $(#[$list_doc:meta])* $list_vis:vis const $list:ident;
        $($(#[$doc:meta])* $vis:vis $constant:ident $(= $name:literal, $type:ty, $default:literal, $help:literal)?;)+
    ) => {
        $($crate::flags!(@row $(#[$doc])* $vis $constant $(= $name, $type, $default, $help)?);)+
        $(#[$list_doc])*
        $list_vis const $list: [$crate::cobra::FlagSpec; [$($constant.spec),+].len()] = [$($constant.spec),+];
    };
    ($($(#[$doc:meta])* $vis:vis $constant:ident = $name:literal, $type:ty, $default:literal, $help:literal;)+) => {
        $($crate::flags!(@row $(#[$doc])* $vis $constant = $name, $type, $default, $help);)+
    };
}
