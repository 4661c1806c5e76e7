//! Formats one line of the audit log as JSON.
//!
//! Keys are arbitrary bytes. Non-printable bytes and backslashes are escaped as `\xNN`, which both the console and
//! `printf` understand.

use std::fmt::Write as _;
use std::net::SocketAddr;

use bytes::Bytes;
use jiff::Timestamp;

/// Maximum number of bytes logged for a key or name. The rest is replaced by `\...`, which cannot occur in untruncated
/// text.
const TEXT_BYTES_MAX: usize = 4096;

/// What a call does with keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Put,
    Delete,
    Read,
    Compare,
    Watch,
    /// A permission on the keys is granted to or revoked from a role.
    Permission,
}

/// A key, or a range of keys.
#[derive(Debug)]
pub(crate) struct KeyAccess {
    pub(crate) operation: Operation,
    key: Bytes,
    range_end: Bytes,
    /// The number of deleted keys, if it is known.
    deleted: Option<i64>,
}

impl KeyAccess {
    pub(crate) const fn single(operation: Operation, key: Bytes) -> Self {
        Self::range(operation, key, Bytes::new())
    }

    pub(crate) const fn range(operation: Operation, key: Bytes, range_end: Bytes) -> Self {
        Self { operation, key, range_end, deleted: None }
    }

    /// Returns the same key range with a different operation.
    pub(crate) fn with_operation(&self, operation: Operation) -> Self {
        Self::range(operation, self.key.clone(), self.range_end.clone())
    }

    pub(crate) fn with_deleted(self, count: impl Into<Option<i64>>) -> Self {
        Self { deleted: count.into(), ..self }
    }

    /// Whether all of these keys start with `prefix`. Always false for a permission, which does not change the keys.
    pub(crate) fn is_within(&self, prefix: &[u8]) -> bool {
        let ends_inside = match (&self.range_end[..], prefix.split_last()) {
            ([], _) => true,
            ([0], _) | (_, None) => false,
            (end, Some((last, before))) => {
                let is_successor = |byte: &u8| Some(*byte) == last.checked_add(1);
                end.starts_with(prefix)
                    || end
                        .split_last()
                        .is_some_and(|(byte, rest)| rest == before && is_successor(byte))
            }
        };
        self.operation != Operation::Permission && self.key.starts_with(prefix) && ends_inside
    }
}

/// The value of a field.
#[derive(Debug)]
pub(crate) enum FieldValue {
    Text(String),
    Number(i64),
    Bool(bool),
}

/// A line under construction.
pub(crate) struct Line(String);

impl Line {
    pub(crate) fn new(member: &str) -> Self {
        let mut line = Self(String::with_capacity(320));
        _ = write!(line.0, "{{\"time\":\"{:.6}\"", Timestamp::now());
        line.text("member", member);
        line
    }

    pub(crate) fn origin(&mut self, user: &str, address: Option<SocketAddr>) {
        self.text("user", user);
        self.0.push_str(",\"address\":\"");
        if let Some(address) = address {
            // A dual-stack socket reports IPv4 clients as IPv4-mapped IPv6 addresses.
            _ = write!(self.0, "{}", SocketAddr::new(address.ip().to_canonical(), address.port()));
        }
        self.0.push('"');
    }

    pub(crate) fn text(&mut self, name: &str, text: &str) {
        self.name(name);
        self.quote(text.as_bytes());
    }

    pub(crate) fn field(&mut self, name: &str, value: &FieldValue) {
        self.name(name);
        match value {
            FieldValue::Text(text) => self.quote(text.as_bytes()),
            FieldValue::Number(number) => _ = write!(self.0, "{number}"),
            FieldValue::Bool(value) => _ = write!(self.0, "{value}"),
        }
    }

    pub(crate) fn keys(&mut self, accesses: &[KeyAccess]) {
        for (position, access) in accesses.iter().enumerate() {
            self.0.push_str(if position == 0 { ",\"keys\":[{\"op\":\"" } else { ",{\"op\":\"" });
            self.0.push_str(match access.operation {
                Operation::Put => "put",
                Operation::Delete => "delete",
                Operation::Read => "read",
                Operation::Compare => "compare",
                Operation::Watch => "watch",
                Operation::Permission => "permission",
            });
            self.0.push_str("\",\"key\":");
            self.quote(&access.key);
            if !access.range_end.is_empty() {
                self.name("range_end");
                self.quote(&access.range_end);
            }
            if let Some(count) = access.deleted {
                self.field("deleted", &FieldValue::Number(count));
            }
            self.0.push_str(if position + 1 == accesses.len() { "}]" } else { "}" });
        }
    }

    /// Marks the call as successful. A `revision` of 0 is omitted.
    pub(crate) fn done(&mut self, revision: i64) {
        if revision > 0 {
            self.field("revision", &FieldValue::Number(revision));
        }
        self.0.push_str(",\"result\":\"ok\"");
    }

    pub(crate) fn failed(&mut self, result: &str, error: &str) {
        self.text("result", result);
        self.text("error", error);
    }

    pub(crate) fn finish(mut self) -> String {
        self.0.push_str("}\n");
        self.0
    }

    fn name(&mut self, name: &str) {
        self.0.extend([",\"", name, "\":"]);
    }

    fn quote(&mut self, bytes: &[u8]) {
        self.0.push('"');
        for chunk in bytes[..bytes.len().min(TEXT_BYTES_MAX)].utf8_chunks() {
            self.push_text(chunk.valid());
            self.push_escaped(chunk.invalid());
        }
        self.0.push_str(if bytes.len() > TEXT_BYTES_MAX { "\\\\...\"" } else { "\"" });
    }

    fn push_text(&mut self, text: &str) {
        let is_plain = |byte: u8| matches!(byte, b' '..=b'~') && byte != b'"' && byte != b'\\';
        if text.bytes().all(is_plain) {
            return self.0.push_str(text);
        }
        for char in text.chars() {
            // Some tools treat U+2028 and U+2029 as line breaks. The other code points are bidirectional controls,
            // which reorder text in a terminal.
            let is_special =
                matches!(char, '\\' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            if is_special || char.is_control() {
                self.push_escaped(char.encode_utf8(&mut [0; 4]).as_bytes());
            } else if char == '"' {
                self.0.push_str("\\\"");
            } else {
                self.0.push(char);
            }
        }
    }

    fn push_escaped(&mut self, bytes: &[u8]) {
        for byte in bytes {
            _ = write!(self.0, "\\\\x{byte:02x}");
        }
    }
}
