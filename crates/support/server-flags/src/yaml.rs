//! Parses a YAML config file, giving plain scalars the same types as etcd does.
//!
//! ```text
//! bytes --> text --> parser events --> plain scalars resolved as by etcd's library --> Node
//! ```
//! The parser checks the syntax. This module resolves plain scalars, because etcd's library follows YAML 1.1, where
//! `yes` and `on` are true. A [`Node`] holds only JSON values, which is all that etcd's decoder receives.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use saphyr_parser::{Event, Parser, ScalarStyle, StrInput, Tag};

use etched_command_line::go_values::{parse_signed, parse_unsigned};

/// A value in a YAML document.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Node {
    Null,
    Bool(bool),
    /// A number in JSON form, such as `8589934592` for `8.589934592e+09`.
    Number(String),
    Text(String),
    List(Vec<Self>),
    /// If a key is duplicated, its last occurrence wins.
    Map(BTreeMap<String, Self>),
}

/// Maximum nesting depth and node count. Aliases can expand a short file into a huge document.
const DEPTH_MAX: usize = 32;
const NODES_MAX: usize = 10_000;

/// Go prints numbers outside this range with an exponent, and its JSON decoder then rejects them as integers.
const WITHOUT_EXPONENT: Range<f64> = 1e-6..1e21;

impl Node {
    /// Parses the first document in `text`. An empty document is null.
    ///
    /// # Errors
    /// A message with the position of the syntax error.
    pub(crate) fn parse(text: &[u8]) -> Result<Self, String> {
        Ok(Self::parse_with_discarded(text)?.0)
    }

    /// Like [`Self::parse`], but also returns what etcd discards: sections that a duplicate replaces, each in a map of
    /// its own, and further documents.
    pub(crate) fn parse_with_discarded(text: &[u8]) -> Result<(Self, Vec<Self>), String> {
        // Concatenating files can leave a byte order mark in the middle. etcd ignores the text after such a mark.
        let text = crate::text::decode(text)?.replace("\n\u{feff}", "\n");
        let parser = Parser::new_from_str(&text);
        let mut reader =
            Reader { parser, anchors: HashMap::new(), nodes: 0, discarded: Vec::new() };
        let root = reader.document()?.unwrap_or(Self::Null);
        // As in etcd, an error in a further document does not matter.
        while let Ok(Some(document)) = reader.document() {
            reader.discarded.push(document);
        }
        Ok((root, reader.discarded))
    }

    /// Returns all values of `key`, compared case-insensitively. If there are several, the last one takes precedence.
    pub(crate) fn get_all<'n>(&'n self, key: &'n str) -> impl Iterator<Item = &'n Self> {
        let entries = match self {
            Self::Map(entries) => Some(entries),
            _ => None,
        };
        let entries = entries.into_iter().flatten();
        entries.filter(move |(name, _)| name.eq_ignore_ascii_case(key)).map(|(_, node)| node)
    }

    /// Returns the effective value of `key`.
    pub(crate) fn get<'n>(&'n self, key: &'n str) -> Option<&'n Self> {
        self.get_all(key).last()
    }

    /// Returns the list under `key`. Any other non-null value is treated as a one-element list.
    pub(crate) fn items<'n>(&'n self, key: &'n str) -> &'n [Self] {
        match self.get(key) {
            None | Some(Self::Null) => &[],
            Some(Self::List(items)) => items,
            Some(node) => std::slice::from_ref(node),
        }
    }

    /// Formats the node as a command-line flag value. Returns `None` for null and for a map.
    pub(crate) fn as_argument(&self) -> Option<String> {
        match self {
            Self::Null | Self::Map(_) => None,
            Self::Bool(value) => Some(value.to_string()),
            Self::Number(text) | Self::Text(text) => Some(text.clone()),
            Self::List(items) => {
                Some(items.iter().map(Self::as_argument).collect::<Option<Vec<_>>>()?.join(","))
            }
        }
    }

    /// Describes the node's type for error messages.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Null => "nothing",
            Self::Bool(_) => "a boolean",
            Self::Number(_) => "a number",
            Self::Text(_) => "text",
            Self::List(_) => "a list",
            Self::Map(_) => "a map",
        }
    }
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    anchors: HashMap<usize, Node>,
    nodes: usize,
    discarded: Vec<Node>,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<Event<'a>, String> {
        match self.parser.next_event() {
            Some(event) => event.map(|(event, _)| event).map_err(|error| error.to_string()),
            None => Ok(Event::StreamEnd),
        }
    }

    /// Reads the next document, if there is one.
    fn document(&mut self) -> Result<Option<Node>, String> {
        loop {
            match self.next()? {
                Event::StreamEnd => return Ok(None),
                Event::StreamStart | Event::DocumentStart(_) | Event::Nothing => {}
                event => {
                    let node = self.node(event, 0)?;
                    // Reading the end of the document reports trailing syntax errors.
                    self.next()?;
                    return Ok(Some(node));
                }
            }
        }
    }

    fn node(&mut self, event: Event<'a>, depth: usize) -> Result<Node, String> {
        self.count(1)?;
        if depth > DEPTH_MAX {
            return Err(format!("nested deeper than {DEPTH_MAX} levels"));
        }
        let (anchor, node) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                (anchor, scalar(text.into_owned(), tag.as_deref(), style == ScalarStyle::Plain)?)
            }
            Event::SequenceStart(anchor, _) => (anchor, self.list(depth)?),
            Event::MappingStart(anchor, _) => (anchor, self.map(depth)?),
            Event::Alias(anchor) => {
                let node = self.anchors.get(&anchor).cloned().ok_or("a value contains itself")?;
                self.count(size(&node))?;
                return Ok(node);
            }
            other => return Err(format!("unexpected {other:?}")),
        };
        if anchor > 0 {
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn list(&mut self, depth: usize) -> Result<Node, String> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                Event::SequenceEnd => return Ok(Node::List(items)),
                event => items.push(self.node(event, depth + 1)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Node, String> {
        let mut entries = BTreeMap::new();
        loop {
            let key = match self.next()? {
                Event::MappingEnd => return Ok(Node::Map(entries)),
                event => event,
            };
            let merges =
                matches!(&key, Event::Scalar(text, ScalarStyle::Plain, _, None) if text == "<<");
            let key = self.node(key, depth + 1)?;
            let event = self.next()?;
            let value = self.node(event, depth + 1)?;
            if merges {
                merge(&mut entries, value)?;
            } else {
                let key = key_to_string(key)?;
                if let Some(section @ Node::Map(_)) = entries.insert(key.clone(), value) {
                    self.discarded.push(Node::Map([(key, section)].into()));
                }
            }
        }
    }

    fn count(&mut self, nodes: usize) -> Result<(), String> {
        self.nodes += nodes;
        if self.nodes > NODES_MAX { Err(format!("more than {NODES_MAX} values")) } else { Ok(()) }
    }
}

/// Applies a `<<` merge key whose value is a map or a list of maps. Earlier maps take precedence.
fn merge(entries: &mut BTreeMap<String, Node>, value: Node) -> Result<(), String> {
    let maps = match value {
        Node::List(maps) => maps,
        map => vec![map],
    };
    for map in maps.into_iter().rev() {
        let Node::Map(map) = map else {
            return Err("map merge requires map or sequence of maps as the value".into());
        };
        entries.extend(map);
    }
    Ok(())
}

/// Converts a scalar key to a string, whatever its type.
fn key_to_string(node: Node) -> Result<String, String> {
    match node {
        Node::Text(text) | Node::Number(text) => Ok(text),
        Node::Bool(value) => Ok(value.to_string()),
        other => Err(format!("{} cannot be a key", other.kind())),
    }
}

fn size(node: &Node) -> usize {
    match node {
        Node::List(items) => 1 + items.iter().map(size).sum::<usize>(),
        Node::Map(entries) => 1 + entries.values().map(size).sum::<usize>(),
        _ => 1,
    }
}

/// Resolves a scalar. An untagged scalar is a string unless it is plain.
fn scalar(text: String, tag: Option<&Tag>, is_plain: bool) -> Result<Node, String> {
    let core = tag.map(|tag| if tag.is_yaml_core_schema() { tag.suffix.as_str() } else { "" });
    match core {
        None if !is_plain => return Ok(Node::Text(text)),
        Some("binary") => return Err("a value with the tag !!binary is no setting".into()),
        None | Some("bool" | "int" | "float" | "null" | "timestamp") => {}
        Some(_) => return Ok(Node::Text(text)),
    }
    let node = resolve(&text)?;
    let matches_tag = match (core, &node) {
        (Some("bool"), Node::Bool(_)) | (Some("float"), Node::Number(_)) => true,
        (Some("int"), Node::Number(number)) => !number.contains(['.', 'e']),
        (Some("null"), Node::Null) | (Some("timestamp"), Node::Text(_)) => true,
        (core, _) => core.is_none(),
    };
    let tag = core.unwrap_or_default();
    if matches_tag { Ok(node) } else { Err(format!("cannot decode `{text}` as a !!{tag}")) }
}

/// Resolves a plain scalar.
fn resolve(text: &str) -> Result<Node, String> {
    Ok(match text {
        "" | "~" | "null" | "Null" | "NULL" => Node::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            Node::Bool(true)
        }
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            Node::Bool(false)
        }
        _ if is_infinite_or_nan(text) => return Err(format!("unsupported value: {text}")),
        _ => number(text).map_or_else(|| Node::Text(text.to_owned()), Node::Number),
    })
}

fn is_infinite_or_nan(text: &str) -> bool {
    let number = text.strip_prefix(['+', '-']).unwrap_or(text);
    matches!(number, ".inf" | ".Inf" | ".INF") || matches!(text, ".nan" | ".NaN" | ".NAN")
}

/// Parses a plain scalar as a number, and formats it as Go's JSON encoder does.
fn number(text: &str) -> Option<String> {
    if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return None;
    }
    let digits = if text.starts_with('.') { text.to_owned() } else { text.replace('_', "") };
    if let Ok(number) = parse_signed(&digits) {
        return Some(number.to_string());
    }
    if let Ok(number) = parse_unsigned(&digits, 64) {
        return Some(number.to_string());
    }
    let number: f64 = is_decimal(&digits).then(|| digits.parse().ok()).flatten()?;
    let is_plain = number == 0.0 || WITHOUT_EXPONENT.contains(&number.abs());
    let written = if is_plain { number.to_string() } else { format!("{number:e}") };
    number.is_finite().then_some(written)
}

/// Whether `text` matches YAML's syntax for a decimal number, with an optional fraction and exponent.
fn is_decimal(text: &str) -> bool {
    let text = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (number, exponent) = match text.split_once(['e', 'E']) {
        Some((number, exponent)) => (number, Some(exponent)),
        None => (text, None),
    };
    let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
    let exponent = exponent.map(|text| text.strip_prefix(['+', '-']).unwrap_or(text));
    digits(integer)
        && digits(fraction)
        && !(integer.is_empty() && fraction.is_empty())
        && exponent.is_none_or(|exponent| !exponent.is_empty() && digits(exponent))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: impl AsRef<[u8]>) -> Result<Node, String> {
        Node::parse(text.as_ref())
    }

    fn text(text: &str) -> Node {
        Node::Text(text.into())
    }

    fn map<const N: usize>(entries: [(&str, Node); N]) -> Node {
        Node::Map(entries.map(|(key, node)| (key.to_owned(), node)).into())
    }

    /// Formats the node as Go's JSON encoder does.
    fn json(node: &Node) -> String {
        let join = |items: Vec<String>| items.join(",");
        match node {
            Node::Null => "null".into(),
            Node::Bool(value) => value.to_string(),
            Node::Number(number) => number.replace("e2", "e+2"),
            Node::Text(text) => serde_json::to_string(text).unwrap(),
            Node::List(items) => format!("[{}]", join(items.iter().map(json).collect())),
            Node::Map(entries) => {
                let entries = entries.iter().map(|(key, node)| format!("{key:?}:{}", json(node)));
                format!("{{{}}}", join(entries.collect()))
            }
        }
    }

    /// Documents that we accept, although etcd's library rejects or partly ignores them for no good reason.
    const ACCEPTED: [&str; 4] = [
        "name: a\n\u{feff}data-dir: b\n",
        "%YAML 1.2\n---\na: 5",
        r#"a: "\/x""#,
        "a: b\n \nc: d\n\t\n",
    ];

    /// Each line of the file contains a document and the result of parsing it with etcd's library.
    #[test]
    fn documents_are_parsed_as_in_etcd() {
        let mut failures = Vec::new();
        for line in include_str!("../tests/yaml_facts.tsv").lines() {
            let (document, expected) = line.split_once('\t').unwrap();
            let document: String = serde_json::from_str(document).unwrap();
            let is_correct = match parse(&document) {
                Ok(_) if ACCEPTED.contains(&document.as_str()) => true,
                Ok(node) => json(&node) == expected,
                Err(_) => expected.starts_with("refused: "),
            };
            if !is_correct {
                failures.push((document.clone(), parse(&document), expected));
            }
        }
        assert!(failures.is_empty(), "{failures:#?}");
    }

    #[test]
    fn utf_8_and_utf_16_files_parse_identically() {
        let plain = "name: a\r\ndata-dir:\tb\r\n";
        let expected = map([("name", text("a")), ("data-dir", text("b"))]);
        let marked = format!("\u{feff}{plain}");
        let little_endian: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big_endian: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [plain.as_bytes(), marked.as_bytes(), &little_endian, &big_endian] {
            assert_eq!(parse(bytes), Ok(expected.clone()), "{bytes:?}");
        }
        let latin_1 = parse(b"a: b\nname: M\xfcnchen");
        assert_eq!(latin_1, Err("line 2 is not valid UTF-8".to_owned()), "etcd refuses it too");
        let truncated = parse(&little_endian[..5]);
        assert_eq!(truncated, Err("line 1 is not valid UTF-16LE".to_owned()));
        let joined = map([("a", text("b")), ("c", text("d"))]);
        assert_eq!(parse("\u{feff}a: b\n\u{feff}c: d\n"), Ok(joined));
    }

    #[test]
    fn keys_are_case_insensitive_and_the_last_duplicate_wins() {
        let node = parse("Name: a\nname: b\nname: c\nDATA-DIR: d\non: e\n").unwrap();
        let values_of = |key| node.get_all(key).cloned().collect::<Vec<_>>();
        assert_eq!(values_of("name"), [text("a"), text("c")]);
        assert_eq!(values_of("data-dir"), [text("d")]);
        assert_eq!(values_of("true"), [text("e")]);
        assert_eq!(values_of("wal-dir"), []);
    }

    #[test]
    fn json_is_parsed_as_yaml() {
        let node = parse("\u{feff}{\"name\": \"a\",\n\t\"log-outputs\": [\"x\", \"y\"]}").unwrap();
        let list = Node::List(vec![text("x"), text("y")]);
        assert_eq!(node, map([("name", text("a")), ("log-outputs", list)]));
    }

    #[test]
    fn merge_keys_combine_maps() {
        let node = parse("a: &a {x: 1m, v: 2m}\nb: &b {x: 3m, w: 4m}\nc: {<<: [*a, *b], v: 5m}\n");
        let merged = map([("x", text("1m")), ("v", text("5m")), ("w", text("4m"))]);
        assert_eq!(node.unwrap().get_all("c").next(), Some(&merged));
        assert!(parse("a: {<<: 5}").is_err());
    }

    #[test]
    fn aliases_are_expanded_up_to_a_limit() {
        let node = parse("a: &x {b: 1}\nc: *x\n").unwrap();
        assert_eq!(node.get_all("c").next(), node.get_all("a").next());
        let mut bomb = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x]\n");
        for level in 1..8 {
            let before = format!("*a{}", level - 1);
            bomb += &format!("a{level}: &a{level} [{}]\n", [before.as_str(); 9].join(", "));
        }
        assert!(parse(&bomb).unwrap_err().contains("more than"));
        assert!(parse("[".repeat(100)).is_err());
    }

    #[test]
    fn syntax_error_reports_its_line() {
        assert!(parse("a: [\n").unwrap_err().contains("line"));
    }
}
