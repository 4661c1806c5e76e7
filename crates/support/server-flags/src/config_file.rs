//! Reads settings from a YAML or JSON file with etcd's keys.
//!
//! A config file replaces all arguments and environment variables. Durations are integers in nanoseconds, and URL lists
//! are comma-separated strings. `log-outputs`, `cipher-suites` and lists of names are YAML lists. As in etcd, unknown
//! keys are accepted, but etched logs a warning for them. [`crate::sources`] refuses those that leave the server
//! unprotected.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::str::FromStr;

use tracing::warn;

use crate::flags::old_etcd::{self, OldSetting, Successor};
use crate::flags::{self, Flag, Kind};
use crate::values::{StrayKey, Value, ValueOrigin, Values, parse_origins, parse_set, parse_urls};
use crate::yaml::Node;
use etched_command_line::go_values::{GoDuration, ValueError, io_reason};
use etched_command_line::spelling::nearest;

/// The key for the common names that client certificates may have. It has no flag.
pub(crate) const CLIENT_NAMES_KEY: &str = "client-transport-security.allowed-cn";

/// An error in the config file that prevents startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigFileError {
    /// The file cannot be read.
    Read {
        /// The file's path.
        path: String,
        /// The I/O error message.
        reason: String,
    },
    /// The file is not valid YAML or JSON.
    Syntax {
        /// The file's path.
        path: String,
        /// The syntax error and its position.
        reason: String,
    },
    /// A key holds the wrong kind of value.
    WrongKind {
        /// The key, with dots for nesting.
        key: String,
        /// The expected type.
        wanted: &'static str,
        /// What was found instead.
        found: String,
    },
    /// `feature-gates` is invalid.
    Gates(ValueError),
    /// `initial-cluster-state` is neither `new` nor `existing`.
    ClusterState(String),
    /// A value has the right type, but is invalid.
    InvalidValue {
        /// The key, with dots for nesting.
        key: String,
        /// Why the value is invalid.
        reason: ValueError,
    },
}

impl fmt::Display for ConfigFileError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read { path, reason } => write!(formatter, "open {path}: {reason}"),
            Self::Syntax { path, reason } => write!(formatter, "{path} is not YAML: {reason}"),
            Self::WrongKind { key, wanted, found } => {
                write!(formatter, "config file: {key} takes {wanted}, not {found}")
            }
            Self::InvalidValue { key, reason } => {
                write!(formatter, "unexpected error setting up {key}: {reason}")
            }
            Self::Gates(reason) => write!(formatter, "{reason}"),
            Self::ClusterState(word) => {
                write!(
                    formatter,
                    "unexpected clusterState {}",
                    etched_command_line::go_values::quote(word)
                )
            }
        }
    }
}

impl std::error::Error for ConfigFileError {}

/// Loads the config file at `path`. Settings that it omits keep their defaults.
///
/// # Errors
/// [`ConfigFileError`].
pub fn load(path: &str) -> Result<Values, ConfigFileError> {
    let bytes = fs::read(path)
        .map_err(|error| ConfigFileError::Read { path: path.into(), reason: io_reason(&error) })?;
    read(&bytes).map_err(|error| match error {
        ConfigFileError::Syntax { reason, .. } => {
            ConfigFileError::Syntax { path: path.into(), reason }
        }
        other => other,
    })
}

/// Parses the contents of a config file.
///
/// # Errors
/// [`ConfigFileError`].
pub fn read(text: impl AsRef<[u8]>) -> Result<Values, ConfigFileError> {
    let syntax = |reason| ConfigFileError::Syntax { path: String::new(), reason };
    let (root, discarded) = Node::parse_with_discarded(text.as_ref()).map_err(syntax)?;
    let mut root = match root {
        Node::Null => Node::Map(BTreeMap::new()),
        root @ Node::Map(_) => root,
        other => return Err(syntax(format!("it holds {} instead of settings", other.kind()))),
    };
    let mut values = Values::default();
    for flag in flags::all() {
        let Some(key) = flag.yaml else { continue };
        let Some(node) = find(&root, key)? else { continue };
        if let Some(value) = parse_value(flag, key, node)? {
            values.put(flag, value, ValueOrigin::File);
        }
    }
    if let Some(node) = find(&root, CLIENT_NAMES_KEY)? {
        values.client_names = list(CLIENT_NAMES_KEY, node)?;
    }
    take_old_keys(&mut root, &mut values);
    warn_of_unknown_keys(&root, "");
    collect_keys(&root, &[], &mut values.stray_keys);
    values.stray_keys.retain(|stray| {
        // A name that contains a dot does not stand for a section and its key.
        !known_keys().any(|key| key.split('.').eq(&stray.path))
    });
    for node in &discarded {
        collect_keys(node, &[], &mut values.stray_keys);
    }
    Ok(values)
}

fn known_keys() -> impl Iterator<Item = &'static str> {
    flags::all().filter_map(|flag| flag.yaml).chain([CLIENT_NAMES_KEY])
}

/// Adds every key below `node` that has a value. `path` leads to `node`.
fn collect_keys(node: &Node, path: &[String], keys: &mut Vec<StrayKey>) {
    match (node, node.as_argument()) {
        (_, Some(text)) => keys.push(StrayKey { path: path.to_vec(), text }),
        (Node::Map(entries), _) => {
            for (name, child) in entries {
                collect_keys(child, &[path, std::slice::from_ref(name)].concat(), keys);
            }
        }
        (Node::List(items), _) => items.iter().for_each(|item| collect_keys(item, path, keys)),
        _ => {}
    }
}

/// Moves the config keys of older etcd releases from the document to `values`.
fn take_old_keys(root: &mut Node, values: &mut Values) {
    let Node::Map(entries) = root else { return };
    entries.retain(|key, node| {
        let Some(successor) = old_etcd::successor(&key.to_ascii_lowercase()) else { return true };
        let Some(mut text) = node.as_argument() else { return *node != Node::Null };
        if matches!(
            (successor, node),
            (Successor::Flag(Flag { kind: Kind::Duration, .. }), Node::Number(_))
        ) {
            text.push_str("ns");
        }
        values.add_old(OldSetting { name: key.clone(), successor, text });
        false
    });
}

/// Warns about unknown keys in `map`. `section` is the map's own key, or empty at the top level.
fn warn_of_unknown_keys(map: &Node, section: &str) {
    let Node::Map(entries) = map else { return };
    let parts = known_keys().map(section_and_name);
    let known: BTreeSet<&str> = parts
        .filter_map(|(key_section, name)| match (section, key_section) {
            _ if key_section.eq_ignore_ascii_case(section) => Some(name),
            ("", _) => Some(key_section),
            _ => None,
        })
        .collect();
    let mut unknown = Vec::new();
    for (name, node) in entries {
        if known.iter().any(|key| key.eq_ignore_ascii_case(name)) {
            if section.is_empty() {
                warn_of_unknown_keys(node, name);
            }
            continue;
        }
        let key = if section.is_empty() { name.clone() } else { format!("{section}.{name}") };
        if let Some(hint) = hint(name, &known) {
            warn!(key, "a key of the config file has no effect: {hint}");
        }
        unknown.push(key);
    }
    if !unknown.is_empty() {
        warn!(keys = ?unknown, "ignoring unknown keys in the config file");
    }
}

fn section_and_name(key: &str) -> (&str, &str) {
    key.split_once('.').unwrap_or(("", key))
}

/// Suggests a replacement for an unknown key. `known` contains the valid keys of the same section.
fn hint(name: &str, known: &BTreeSet<&str>) -> Option<String> {
    let Some(flag) = flags::find(name) else {
        return nearest(name, known.iter().copied()).map(|key| format!("did you mean {key}?"));
    };
    Some(match flag.yaml.map(section_and_name) {
        Some(("", name)) => format!("write {name} at the top level"),
        Some((section, name)) => format!("write {name} in the section {section}"),
        None => format!("the flag --{name} has no key"),
    })
}

/// Looks up a dotted key. Returns `None` if it is missing or null.
fn find<'a>(root: &'a Node, key: &'a str) -> Result<Option<&'a Node>, ConfigFileError> {
    let mut nodes = vec![root];
    for (at, part) in key.split('.').enumerate() {
        if let Some(other) = nodes.iter().find(|node| !matches!(node, Node::Map(_))) {
            let parent_key = key.split('.').take(at).collect::<Vec<_>>().join(".");
            return Err(wrong_kind(&parent_key, "a map", other));
        }
        let children = nodes.into_iter().flat_map(|node| node.get_all(part));
        nodes = children.filter(|node| **node != Node::Null).collect();
    }
    Ok(nodes.pop())
}

/// Converts a node to the value of `flag`. Returns `None` if the flag keeps its default.
fn parse_value(flag: &Flag, key: &str, node: &Node) -> Result<Option<Value>, ConfigFileError> {
    let invalid = |reason| ConfigFileError::InvalidValue { key: key.into(), reason };
    Ok(Some(match flag.kind {
        Kind::Text | Kind::V2Deprecation => Value::Text(text(key, node)?.to_owned()),
        Kind::Choice(words) => match text(key, node)? {
            "" => return Ok(None),
            word if words.contains(&word) => Value::Text(word.to_owned()),
            // `initial-cluster-state` is the only flag of this kind that a config file can set.
            word => return Err(ConfigFileError::ClusterState(word.to_owned())),
        },
        Kind::Bool => match node {
            Node::Bool(value) => Value::Bool(*value),
            other => return Err(wrong_kind(key, "true or false", other)),
        },
        Kind::Unsigned => Value::Unsigned(integer(key, node, "a number from 0 on")?),
        Kind::Unsigned32 => {
            let expected = "a number from 0 to 4294967295";
            Value::Unsigned(integer::<u32>(key, node, expected)?.into())
        }
        Kind::Signed => Value::Signed(integer(key, node, "a whole number")?),
        Kind::Duration => {
            let expected = "a whole number of nanoseconds (600000000000 for ten minutes)";
            Value::Duration(GoDuration(integer(key, node, expected)?))
        }
        Kind::Urls | Kind::Origins | Kind::Gates if text(key, node)?.is_empty() => {
            return Ok(None);
        }
        Kind::Urls => Value::Urls(parse_urls(text(key, node)?).map_err(invalid)?),
        Kind::Origins => Value::Origins(parse_origins(text(key, node)?).map_err(invalid)?),
        Kind::Gates => {
            let gates = crate::feature_gates::FeatureGates::default();
            Value::Gates(gates.with(text(key, node)?).map_err(ConfigFileError::Gates)?)
        }
        Kind::TextSet if flag.name == "host-whitelist" => match text(key, node)? {
            "" => return Ok(None),
            names => Value::Texts(parse_set(names)),
        },
        Kind::TextSet | Kind::TextList => Value::Texts(list(key, node)?),
        Kind::Ignored => return Ok(None),
    }))
}

fn text<'a>(key: &str, node: &'a Node) -> Result<&'a str, ConfigFileError> {
    match node {
        Node::Text(text) => Ok(text),
        other => Err(wrong_kind(key, "text (in quotes when it looks like something else)", other)),
    }
}

fn integer<T: FromStr>(
    key: &str,
    node: &Node,
    expected: &'static str,
) -> Result<T, ConfigFileError> {
    let number = match node {
        Node::Number(number) => number.parse().ok(),
        _ => None,
    };
    number.ok_or_else(|| wrong_kind(key, expected, node))
}

fn list(key: &str, node: &Node) -> Result<Vec<String>, ConfigFileError> {
    match node {
        Node::List(items) => items.iter().map(|item| text(key, item).map(str::to_owned)).collect(),
        other => Err(wrong_kind(key, "a list of texts", other)),
    }
}

fn wrong_kind(key: &str, expected: &'static str, node: &Node) -> ConfigFileError {
    let holds_secret = |flag: &Flag| {
        flag.is_secret()
            && flag.yaml.is_some_and(|own| own == key || own.starts_with(&format!("{key}.")))
    };
    let found = match node {
        other if flags::all().any(holds_secret) => other.kind().to_owned(),
        Node::Number(number) => number.clone(),
        Node::Text(text) if text.len() <= 40 => {
            format!("the text {}", etched_command_line::go_values::quote(text))
        }
        other => other.kind().to_owned(),
    };
    ConfigFileError::WrongKind { key: key.into(), wanted: expected, found }
}
