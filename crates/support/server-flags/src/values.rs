//! The value of every flag: typed, with its default, and not yet checked against the others.

use std::collections::BTreeSet;

use crate::feature_gates::FeatureGates;
use crate::flags::old_etcd::OldSetting;
use crate::flags::{self, Flag, Kind};
use etched_command_line::go_values::{
    GoDuration, ValueError, parse_bool, parse_signed, parse_unsigned,
};
use etched_command_line::urls::Url;

/// The value of a flag.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// A string or a choice.
    Text(String),
    /// A boolean.
    Bool(bool),
    /// An unsigned integer.
    Unsigned(u64),
    /// A signed integer.
    Signed(i64),
    /// A duration.
    Duration(GoDuration),
    /// A list of URLs.
    Urls(Vec<Url>),
    /// The allowed CORS origins.
    Origins(Allowed),
    /// A list or set of strings.
    Texts(Vec<String>),
    /// Feature gates.
    Gates(FeatureGates),
    /// The placeholder for an ignored flag.
    Nothing,
}

/// A list of names, or all names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Allowed {
    /// Every name.
    Any,
    /// Only the listed names.
    Only(BTreeSet<String>),
}

/// Where the value of a flag comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueOrigin {
    /// The flag was not set.
    Default,
    /// An argument or an environment variable.
    Given,
    /// The config file.
    File,
}

/// A value for every flag.
#[derive(Debug, Clone)]
pub struct Values {
    entries: Vec<(&'static Flag, Value, ValueOrigin)>,
    /// Settings of an older etcd that are not translated yet.
    old: Vec<OldSetting>,
    /// The common names that client certificates may have. As in etcd, only a config file can set them.
    pub(crate) client_names: Vec<String>,
    /// The keys of the config file that set nothing.
    pub(crate) stray_keys: Vec<StrayKey>,
}

/// A key of the config file that is unknown at its place, or that a later part of the file replaces.
#[derive(Debug, Clone)]
pub(crate) struct StrayKey {
    /// The enclosing sections, followed by the key.
    pub(crate) path: Vec<String>,
    /// The value, in the form of the command line.
    pub(crate) text: String,
}

impl Default for Values {
    fn default() -> Self {
        let entry = |flag: &'static Flag| (flag, default_value(flag), ValueOrigin::Default);
        Self {
            entries: flags::all().map(entry).collect(),
            old: Vec::new(),
            client_names: Vec::new(),
            stray_keys: Vec::new(),
        }
    }
}

impl Values {
    /// Parses `text` in command-line syntax, and sets the flag.
    ///
    /// # Errors
    /// [`ValueError`] if the text is not valid for the flag's type.
    pub fn set(&mut self, flag: &Flag, text: &str, source: ValueOrigin) -> Result<(), ValueError> {
        let (_, current, _) = &self.entries[position(flag.name)];
        let value = flag.kind.parse(text, current)?;
        self.put(flag, value, source);
        Ok(())
    }

    /// Sets a flag to a parsed value, which must match the flag's type.
    pub fn put(&mut self, flag: &Flag, value: Value, source: ValueOrigin) {
        let entry = &mut self.entries[position(flag.name)];
        entry.1 = value;
        entry.2 = source;
    }

    /// Records a setting of an older etcd. If it is given twice, the last value wins.
    pub fn add_old(&mut self, setting: OldSetting) {
        self.old.retain(|earlier| earlier.name != setting.name);
        self.old.push(setting);
    }

    pub fn take_old(&mut self) -> Vec<OldSetting> {
        std::mem::take(&mut self.old)
    }

    /// Returns where the flag's value came from.
    pub fn source(&self, name: &str) -> ValueOrigin {
        self.entries[position(name)].2
    }

    /// Whether the flag was set explicitly, even if to its default.
    pub fn is_set(&self, name: &str) -> bool {
        self.source(name) != ValueOrigin::Default
    }

    /// Flags whose value is not their default.
    pub fn changed(&self) -> impl Iterator<Item = (&'static Flag, &Value)> {
        let changed = self.entries.iter().filter(|(flag, value, _)| *value != default_value(flag));
        changed.map(|(flag, value, _)| (*flag, value))
    }

    pub fn text(&self, name: &str) -> &str {
        match self.value(name) {
            Value::Text(text) => text,
            other => wrong_kind(name, other),
        }
    }

    pub fn bool(&self, name: &str) -> bool {
        match self.value(name) {
            Value::Bool(value) => *value,
            other => wrong_kind(name, other),
        }
    }

    pub fn unsigned(&self, name: &str) -> u64 {
        match self.value(name) {
            Value::Unsigned(number) => *number,
            other => wrong_kind(name, other),
        }
    }

    pub fn signed(&self, name: &str) -> i64 {
        match self.value(name) {
            Value::Signed(number) => *number,
            other => wrong_kind(name, other),
        }
    }

    pub fn duration(&self, name: &str) -> GoDuration {
        match self.value(name) {
            Value::Duration(duration) => *duration,
            other => wrong_kind(name, other),
        }
    }

    pub fn urls(&self, name: &str) -> &[Url] {
        match self.value(name) {
            Value::Urls(urls) => urls,
            other => wrong_kind(name, other),
        }
    }

    pub fn origins(&self, name: &str) -> &Allowed {
        match self.value(name) {
            Value::Origins(origins) => origins,
            other => wrong_kind(name, other),
        }
    }

    pub fn texts(&self, name: &str) -> &[String] {
        match self.value(name) {
            Value::Texts(texts) => texts,
            other => wrong_kind(name, other),
        }
    }

    pub fn gates(&self) -> FeatureGates {
        match self.value("feature-gates") {
            Value::Gates(gates) => *gates,
            other => wrong_kind("feature-gates", other),
        }
    }

    pub fn value(&self, name: &str) -> &Value {
        &self.entries[position(name)].1
    }
}

impl Kind {
    /// Parses `text` as a value of this kind. `current` is the flag's value so far.
    pub(crate) fn parse(self, text: &str, current: &Value) -> Result<Value, ValueError> {
        Ok(match self {
            Self::Text => Value::Text(text.to_owned()),
            Self::Bool => Value::Bool(parse_bool(text).map_err(|error| error.flag_error())?),
            Self::Unsigned => {
                Value::Unsigned(parse_unsigned(text, 64).map_err(|error| error.flag_error())?)
            }
            Self::Unsigned32 => {
                let number = parse_unsigned(text, 32);
                Value::Unsigned(number.map_err(|error| error.strconv_error("ParseUint", text))?)
            }
            Self::Signed => Value::Signed(parse_signed(text).map_err(|error| error.flag_error())?),
            Self::Duration => {
                let parsed = GoDuration::parse(text);
                Value::Duration(parsed.map_err(|_| ValueError("parse error".into()))?)
            }
            // An empty list keeps the current value, because etcd's unit files pass `--x=${X}` even if `X` is unset.
            Self::Urls if text.is_empty() => current.clone(),
            Self::Urls => Value::Urls(parse_urls(text)?),
            Self::Origins => Value::Origins(parse_origins(text)?),
            Self::TextSet => Value::Texts(parse_set(text)),
            Self::TextList => Value::Texts(text.split(',').map(str::to_owned).collect()),
            Self::Choice(words) if words.contains(&text) => Value::Text(text.to_owned()),
            Self::Choice(_) => return Err(ValueError("invalid value".into())),
            Self::V2Deprecation => Value::Text(parse_stages(text)?),
            Self::Gates => match current {
                Value::Gates(gates) => Value::Gates(gates.with(text)?),
                _ => Value::Gates(FeatureGates::default().with(text)?),
            },
            Self::Ignored => Value::Nothing,
        })
    }
}

/// Returns the default value of a flag.
pub fn default_value(flag: &Flag) -> Value {
    match flag.kind {
        Kind::Urls if flag.default.is_empty() => Value::Urls(Vec::new()),
        Kind::TextSet | Kind::TextList if flag.default.is_empty() => Value::Texts(Vec::new()),
        kind => kind.parse(flag.default, &Value::Nothing).expect("the defaults of the table parse"),
    }
}

pub fn parse_urls(text: &str) -> Result<Vec<Url>, ValueError> {
    Url::parse_list(text).map_err(|error| ValueError(error.to_string()))
}

pub fn parse_origins(text: &str) -> Result<Allowed, ValueError> {
    if text == "*" {
        return Ok(Allowed::Any);
    }
    let urls = parse_urls(text)?;
    Ok(Allowed::Only(urls.iter().map(Url::to_string).collect()))
}

/// Returns the distinct items of a comma-separated list, sorted.
pub fn parse_set(text: &str) -> Vec<String> {
    let items: BTreeSet<&str> = text.split(',').collect();
    items.into_iter().map(str::to_owned).collect()
}

const STAGES: [&str; 5] =
    ["not-yet", "write-only", "write-only-skip-check", "write-only-drop-data", "gone"];

fn parse_stages(text: &str) -> Result<String, ValueError> {
    match text.split(',').find(|word| !STAGES.contains(word)) {
        Some(word) => Err(ValueError(format!(
            "invalid value {}",
            etched_command_line::go_values::quote(word)
        ))),
        None => Ok(text.to_owned()),
    }
}

fn position(name: &str) -> usize {
    flags::all().position(|flag| flag.name == name).expect("the flag is in the flag table")
}

fn wrong_kind(name: &str, value: &Value) -> ! {
    unreachable!("flag {name} was read as the wrong type: {value:?}")
}
