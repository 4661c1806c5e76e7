//! JSON decoding errors, worded as in Go's JSON packages.

use std::fmt;

/// Maximum number of bytes of client input that an error quotes. Go quotes all of it.
const EXCERPT_BYTES_MAX: usize = 1024;

/// Why a text cannot be decoded as a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Error {
    /// The input ends inside a value.
    UnexpectedEnd,
    /// The input is not valid JSON.
    Character {
        /// The first unexpected byte.
        byte: u8,
        /// The context in Go's words, such as `after object key`.
        context: String,
    },
    /// The input ends before the second half of a surrogate pair.
    TruncatedEscape,
    /// Messages are nested deeper than the limit.
    TooNested,
    /// The input is valid JSON, but does not match the message type.
    At {
        /// The 1-based line number.
        line: usize,
        /// The 1-based column, in characters.
        column: usize,
        /// What is wrong there.
        problem: Problem,
    },
}

/// The problem at a specific position in the JSON input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Problem {
    /// An unexpected token, with its text.
    Token(String),
    /// A string contains invalid UTF-8.
    Utf8,
    /// An unpaired surrogate, with the text that follows it.
    Escape(String),
    /// A value that is invalid for the field's type.
    Value {
        /// Type of the field.
        kind: &'static str,
        /// The field's JSON name.
        field: String,
        /// The value's text.
        text: String,
    },
    /// A duplicate field, with its name as written.
    Duplicate(String),
    /// A second field of the same oneof.
    Oneof {
        /// The field's name as written.
        name: String,
        /// The fully qualified name of the oneof.
        oneof: String,
    },
}

impl Problem {
    /// Whether Go reports this problem as a syntax error.
    fn is_syntax(&self) -> bool {
        matches!(self, Self::Token(_) | Self::Utf8 | Self::Escape(_))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnexpectedEnd => f.write_str("unexpected EOF"),
            Self::Character { byte, context } => {
                write!(f, "invalid character {} {context}", quoted(*byte))
            }
            Self::TruncatedEscape => f.write_str("proto: unexpected EOF"),
            Self::TooNested => f.write_str("proto: exceeded max recursion depth"),
            Self::At { line, column, problem } => {
                let syntax = if problem.is_syntax() { "syntax error " } else { "" };
                write!(f, "proto: {syntax}(line {line}:{column}): {problem}")
            }
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Token(text) => write!(f, "unexpected token {text}"),
            Self::Utf8 => f.write_str("invalid UTF-8 in string"),
            Self::Escape(text) => write!(f, "invalid escape code {text:?} in string"),
            Self::Value { kind, field, text } => {
                write!(f, "invalid value for {kind} field {field}: {text}")
            }
            Self::Duplicate(name) => write!(f, "duplicate field {name}"),
            Self::Oneof { name, oneof } => {
                write!(f, "error parsing {name}, oneof {oneof} is already set")
            }
        }
    }
}

impl std::error::Error for Error {}

/// Truncates client input for use in an error message.
pub(super) fn excerpt(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(EXCERPT_BYTES_MAX)]).into_owned()
}

/// Quotes a byte as a Go character literal.
fn quoted(byte: u8) -> String {
    match byte {
        b'\'' => r"'\''".to_owned(),
        b'"' => "'\"'".to_owned(),
        7 => r"'\a'".to_owned(),
        8 => r"'\b'".to_owned(),
        11 => r"'\v'".to_owned(),
        12 => r"'\f'".to_owned(),
        b'\t' | b'\n' | b'\r' | b'\\' => format!("'{}'", byte.escape_ascii()),
        0..=0x1f | 0x7f => format!("'\\x{byte:02x}'"),
        0x80..=0xa0 | 0xad => format!("'\\u{:04x}'", byte),
        _ => format!("'{}'", char::from(byte)),
    }
}
