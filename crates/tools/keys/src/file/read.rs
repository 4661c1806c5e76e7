//! Reads and validates a whole file of keys. Only the keys stay in memory, and the values go to a spool.
//!
//! Every scalar is taken as the text that was typed, so `007` and `yes` are not converted. Forms whose meaning a person
//! could mistake are errors.

use std::io::Read;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use etched_proto::mvccpb::KeyValue;
use futures_util::{StreamExt as _, stream};
use saphyr_parser::{BufferedInput, Event, Parser, ScalarStyle, Span, Tag};

use super::text::Characters;
use crate::compare::Rows;
use crate::error::Error;
use crate::range::KeyRange;
use crate::spool::{Position, Spool};

const INCOMPLETE: &str = "the file does not end with \"end: true\", so it may be truncated";
const NOT_TEXT: &str = "expected a text: put it in quotes if it begins with {, [ or *";

/// The contents of a valid file.
#[derive(Debug)]
pub struct KeysFile {
    /// The prefix that the file describes completely.
    pub prefix: Bytes,
    /// Sorted by key.
    entries: Vec<Entry>,
    values: Spool,
}

#[derive(Debug)]
struct Entry {
    key: Box<[u8]>,
    line: usize,
    position: Position,
}

impl KeysFile {
    /// # Errors
    /// [`Error::File`], [`Error::Scratch`].
    pub fn read(input: impl Read) -> Result<Self, Error> {
        let mut characters = Characters::new(input);
        let file = Reader { parser: Parser::new_from_iter(&mut characters), line: 1 }.file();
        let mut file = characters.failure.map_or(file, Err)?;
        file.entries.sort_unstable_by(|a, b| (&a.key, a.line).cmp(&(&b.key, b.line)));
        file.check_keys()?;
        Ok(file)
    }

    /// Counts the keys that are in `keys`.
    pub fn count(&self, keys: &KeyRange) -> u64 {
        self.entries.iter().filter(|entry| keys.contains(&entry.key)).count() as u64
    }

    /// Streams the keys that are in `keys`.
    pub fn into_rows(self, keys: KeyRange) -> Rows<'static> {
        let Self { entries, mut values, .. } = self;
        let rows = entries.into_iter().filter(move |entry| keys.contains(&entry.key));
        stream::iter(rows.map(move |entry| Ok(values.get(entry.position)?.0))).boxed_local()
    }

    fn check_keys(&self) -> Result<(), Error> {
        let invalid = |entry: &Entry, reason: String| {
            let reason = format!("the key {} {reason}", quoted(&entry.key));
            Err(Error::File { line: entry.line, reason })
        };
        if let Some([first, second]) = self.entries.array_windows().find(|[a, b]| a.key == b.key) {
            return invalid(second, format!("is already in line {}", first.line));
        }
        match self.entries.iter().find(|entry| !entry.key.starts_with(&self.prefix)) {
            Some(entry) => invalid(entry, format!("lacks the prefix {}", quoted(&self.prefix))),
            None => Ok(()),
        }
    }
}

fn quoted(bytes: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(bytes))
}

type Located<'a> = (Event<'a>, Span);

struct Reader<'a, I: Iterator<Item = char>> {
    parser: Parser<'a, BufferedInput<I>>,
    /// The line of the last event.
    line: usize,
}

impl<'a, I: Iterator<Item = char>> Reader<'a, I> {
    fn invalid<T>(&self, reason: impl Into<String>) -> Result<T, Error> {
        Err(Error::File { line: self.line, reason: reason.into() })
    }

    fn next(&mut self) -> Result<Located<'a>, Error> {
        let Some(parsed) = self.parser.next() else { return self.invalid(INCOMPLETE) };
        let (event, span) = parsed.map_err(|error| Error::File {
            line: error.marker().line(),
            reason: format!("invalid YAML: {}", error.info()),
        })?;
        // An end or an omitted value has the position of whatever follows it.
        let is_written = match &event {
            Event::Scalar(text, ScalarStyle::Plain, ..) => !text.is_empty(),
            event => !matches!(event, Event::MappingEnd | Event::DocumentEnd | Event::StreamEnd),
        };
        if is_written {
            self.line = span.start.line();
        }
        Ok((event, span))
    }

    fn file(mut self) -> Result<KeysFile, Error> {
        loop {
            match self.next()?.0 {
                Event::StreamStart | Event::DocumentStart(_) => {}
                Event::MappingStart(..) => break,
                Event::StreamEnd => return self.invalid("the file is empty"),
                _ => return self.invalid("expected the fields prefix, keys and end"),
            }
        }
        let file = self.fields()?;
        if self.name()?.is_some() {
            return self.invalid("nothing may follow \"end: true\"");
        }
        loop {
            match self.next()?.0 {
                Event::DocumentEnd => {}
                Event::StreamEnd => return Ok(file),
                _ => return self.invalid("nothing may follow \"end: true\""),
            }
        }
    }

    /// Reads the top-level fields, up to and including `end`.
    fn fields(&mut self) -> Result<KeysFile, Error> {
        let mut prefix = None;
        let mut entries = None;
        let mut values = Spool::new();
        loop {
            let Some(name) = self.name()? else { return self.invalid(INCOMPLETE) };
            match &name[..] {
                b"prefix" if prefix.is_none() => prefix = Some(self.next_text()?.into()),
                b"keys" if entries.is_none() => entries = Some(self.entries(&mut values)?),
                b"prefix" | b"keys" => return self.invalid("this field is repeated"),
                b"end" => break,
                _ => {
                    let name = quoted(&name);
                    return self.invalid(format!(
                        "unknown field {name}: expected prefix, keys or end, and keys are indented"
                    ));
                }
            }
        }
        if !matches!(self.next()?.0, Event::Scalar(text, ..) if text.eq_ignore_ascii_case("true")) {
            return self.invalid(INCOMPLETE);
        }
        match (prefix, entries) {
            (Some(prefix), Some(entries)) => Ok(KeysFile { prefix, entries, values }),
            _ => self.invalid("the fields prefix and keys must come before end"),
        }
    }

    fn entries(&mut self, values: &mut Spool) -> Result<Vec<Entry>, Error> {
        let mut entries = Vec::new();
        match self.next()?.0 {
            Event::MappingStart(..) => {}
            Event::Scalar(text, ScalarStyle::Plain, ..) if text.is_empty() => return Ok(entries),
            _ => return self.invalid("expected lines of the form KEY: VALUE"),
        }
        while let Some(key) = self.name()? {
            let line = self.line;
            if key.is_empty() {
                return self.invalid("a key cannot be empty");
            }
            let (value, lease) = match self.next()? {
                (Event::MappingStart(..), _) => self.leased_value()?,
                event => (self.text(event)?, 0),
            };
            let kv = KeyValue { key: key.into(), value: value.into(), lease, ..Default::default() };
            entries.push(Entry { key: kv.key[..].into(), line, position: values.push(&kv)? });
        }
        Ok(entries)
    }

    /// Reads the fields of a key with a lease.
    fn leased_value(&mut self) -> Result<(Vec<u8>, i64), Error> {
        const EXPECTED: &str = "expected a text, or the fields lease and value: put JSON in single quotes, and indent all keys equally";
        let mut value = None;
        let mut lease = None;
        while let Some(name) = self.name()? {
            match &name[..] {
                b"value" if value.is_none() => value = Some(self.next_text()?),
                b"lease" if lease.is_none() => {
                    let text = self.next_text()?;
                    match u64::from_str_radix(&String::from_utf8_lossy(&text), 16) {
                        Ok(id @ 1..) => lease = Some(id.cast_signed()),
                        _ => return self.invalid("expected a lease ID in hexadecimal digits"),
                    }
                }
                _ => return self.invalid(EXPECTED),
            }
        }
        value.zip(lease).map_or_else(|| self.invalid(EXPECTED), Ok)
    }

    /// Reads the next name in a mapping, or `None` at its end.
    fn name(&mut self) -> Result<Option<Vec<u8>>, Error> {
        match self.next()? {
            (Event::MappingEnd, _) => Ok(None),
            event => self.text(event).map(Some),
        }
    }

    fn next_text(&mut self) -> Result<Vec<u8>, Error> {
        let event = self.next()?;
        self.text(event)
    }

    fn text(&self, (event, span): Located<'_>) -> Result<Vec<u8>, Error> {
        let Event::Scalar(text, style, anchor, tag) = event else { return self.invalid(NOT_TEXT) };
        let is_core = |tag: &Tag, name| tag.is_yaml_core_schema() && tag.suffix == name;
        match (tag.as_deref(), style) {
            _ if anchor != 0 => self.invalid("put a text that begins with & in quotes"),
            (Some(tag), _) if is_core(tag, "binary") => {
                let digits: String = text.split_ascii_whitespace().collect();
                BASE64_STANDARD.decode(digits).or_else(|_| self.invalid("invalid Base64"))
            }
            (Some(tag), _) if !is_core(tag, "str") => {
                self.invalid("put a text that begins with ! in quotes")
            }
            (None, ScalarStyle::Plain) if matches!(&*text, "" | "~" | "null" | "Null" | "NULL") => {
                self.invalid("the value is missing: write \"\" for an empty one, and put null or a text that begins with # in quotes")
            }
            (None, ScalarStyle::Plain) if text.starts_with(['“', '”', '„', '‘', '’']) => {
                self.invalid("use straight quotes instead of typographic ones")
            }
            (None, ScalarStyle::Plain) if span.end.line() > span.start.line() => {
                self.invalid("a text without quotes continues on the next line: begin it with |")
            }
            _ => Ok(text.into_owned().into_bytes()),
        }
    }
}
