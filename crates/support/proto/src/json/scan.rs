//! Finds the end of each JSON value in a byte stream. Error messages match those of Go's decoder.
//!
//! ```text
//! incoming bytes ──> Scanner (current state, stack of open containers) ──> offset at which the value ends
//! ```
//! The scanner stores one byte per open array or object and does not buffer the input, so the caller can enforce any
//! size limit. The scanner accepts only valid JSON, but leaves checking the contents of strings to the decoder.

use super::Error;

/// The deepest nesting of objects and arrays.
const DEPTH_MAX: usize = 10_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// A value is expected.
    Value,
    /// A value, or the end of an empty array.
    FirstElement,
    /// A key, or the end of an empty object.
    FirstKey,
    Key,
    /// A value or a key has ended.
    After,
    InString,
    Escape,
    /// This many more hexadecimal digits are expected.
    Hex(u8),
    Minus,
    Zero,
    Digits,
    Point,
    Fraction,
    Exponent,
    ExponentSign,
    ExponentDigits,
    /// Inside a literal, of which this many bytes have been read.
    Literal(&'static str, usize),
}

/// The container that encloses the current value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Container {
    ObjectKey,
    ObjectValue,
    Array,
}

/// Incrementally finds the end of a JSON value in a byte stream.
#[derive(Debug)]
pub struct Scanner {
    state: State,
    open: Vec<Container>,
    started: bool,
}

impl Default for Scanner {
    fn default() -> Self {
        Self { state: State::Value, open: Vec::new(), started: false }
    }
}

impl Scanner {
    /// Whether anything other than whitespace has been read.
    pub fn has_started(&self) -> bool {
        self.started
    }

    /// Scans the next bytes. Returns the offset at which the value ends, if it ends within them.
    ///
    /// # Errors
    /// [`Error::Character`] for the first byte that is not valid JSON.
    pub fn push(&mut self, bytes: &[u8]) -> Result<Option<usize>, Error> {
        let mut offset = 0;
        while let Some(&byte) = bytes.get(offset) {
            if self.state == State::InString {
                offset += unescaped_len(&bytes[offset..]);
                let Some(&byte) = bytes.get(offset) else { break };
                self.step(byte)?;
                offset += 1;
            } else {
                self.started |= !is_space(byte);
                offset += usize::from(self.step(byte)?);
            }
            if self.state == State::After && self.open.is_empty() {
                return Ok(Some(offset));
            }
        }
        Ok(None)
    }

    /// Ends the input. Returns true if it held a value, and false if it held only white space.
    ///
    /// # Errors
    /// [`Error::UnexpectedEnd`] inside of a value.
    pub fn finish(&self) -> Result<bool, Error> {
        use State as S;
        let complete =
            matches!(self.state, S::After | S::Zero | S::Digits | S::Fraction | S::ExponentDigits);
        match (self.started, complete && self.open.is_empty()) {
            (false, _) => Ok(false),
            (true, true) => Ok(true),
            (true, false) => Err(Error::UnexpectedEnd),
        }
    }

    /// Consumes one byte. Returns false if the byte follows a top-level number, and so is not part of the value.
    fn step(&mut self, byte: u8) -> Result<bool, Error> {
        use State as S;
        self.state = match (self.state, byte) {
            (S::Value | S::FirstElement | S::FirstKey | S::Key | S::After, byte)
                if is_space(byte) =>
            {
                return Ok(true);
            }
            (S::FirstElement, b']') | (S::FirstKey, b'}') => self.close(),
            (S::Value | S::FirstElement, _) => self.value(byte)?,
            (S::FirstKey | S::Key, b'"') => S::InString,
            (S::FirstKey | S::Key, _) => {
                return invalid_character(byte, "looking for beginning of object key string");
            }
            (S::InString, b'"') => S::After,
            (S::InString, b'\\') => S::Escape,
            (S::InString, _) => return invalid_character(byte, "in string literal"),
            (S::Escape, b'b' | b'f' | b'n' | b'r' | b't' | b'\\' | b'/' | b'"') => S::InString,
            (S::Escape, b'u') => S::Hex(4),
            (S::Escape, _) => return invalid_character(byte, "in string escape code"),
            (S::Hex(left), byte) if byte.is_ascii_hexdigit() => {
                if left == 1 {
                    S::InString
                } else {
                    S::Hex(left - 1)
                }
            }
            (S::Hex(_), _) => {
                return invalid_character(byte, "in \\u hexadecimal character escape");
            }
            (S::Literal(word, at), _) => literal(word, at, byte)?,
            (S::After, _) => self.after_value(byte)?,
            _ => return self.number(byte),
        };
        Ok(true)
    }

    fn value(&mut self, byte: u8) -> Result<State, Error> {
        Ok(match byte {
            b'{' => self.descend(byte, Container::ObjectKey, State::FirstKey)?,
            b'[' => self.descend(byte, Container::Array, State::FirstElement)?,
            b'"' => State::InString,
            b'-' => State::Minus,
            b'0' => State::Zero,
            b'1'..=b'9' => State::Digits,
            b't' => State::Literal("true", 1),
            b'f' => State::Literal("false", 1),
            b'n' => State::Literal("null", 1),
            _ => return invalid_character(byte, "looking for beginning of value"),
        })
    }

    fn descend(&mut self, byte: u8, open: Container, state: State) -> Result<State, Error> {
        self.open.push(open);
        if self.open.len() > DEPTH_MAX {
            invalid_character(byte, "exceeded max depth")
        } else {
            Ok(state)
        }
    }

    fn close(&mut self) -> State {
        self.open.pop();
        State::After
    }

    fn after_value(&mut self, byte: u8) -> Result<State, Error> {
        let Some(open) = self.open.last_mut() else { return Ok(State::After) };
        Ok(match (*open, byte) {
            (Container::ObjectKey, b':') => {
                *open = Container::ObjectValue;
                State::Value
            }
            (Container::ObjectKey, _) => return invalid_character(byte, "after object key"),
            (Container::ObjectValue, b',') => {
                *open = Container::ObjectKey;
                State::Key
            }
            (Container::Array, b',') => State::Value,
            (Container::ObjectValue, b'}') | (Container::Array, b']') => self.close(),
            (Container::ObjectValue, _) => {
                return invalid_character(byte, "after object key:value pair");
            }
            (Container::Array, _) => return invalid_character(byte, "after array element"),
        })
    }

    fn number(&mut self, byte: u8) -> Result<bool, Error> {
        use State as S;
        self.state = match (self.state, byte) {
            (S::Minus, b'0') => S::Zero,
            (S::Minus, b'1'..=b'9') | (S::Digits, b'0'..=b'9') => S::Digits,
            (S::Minus, _) => return invalid_character(byte, "in numeric literal"),
            (S::Zero | S::Digits, b'.') => S::Point,
            (S::Point | S::Fraction, b'0'..=b'9') => S::Fraction,
            (S::Point, _) => {
                return invalid_character(byte, "after decimal point in numeric literal");
            }
            (S::Zero | S::Digits | S::Fraction, b'e' | b'E') => S::Exponent,
            (S::Exponent, b'+' | b'-') => S::ExponentSign,
            (S::Exponent | S::ExponentSign | S::ExponentDigits, b'0'..=b'9') => S::ExponentDigits,
            (S::Exponent | S::ExponentSign, _) => {
                return invalid_character(byte, "in exponent of numeric literal");
            }
            // The number has ended before this byte.
            _ => {
                self.state = S::After;
                return if self.open.is_empty() { Ok(false) } else { self.step(byte) };
            }
        };
        Ok(true)
    }
}

fn literal(word: &'static str, at: usize, byte: u8) -> Result<State, Error> {
    let expected = word.as_bytes()[at];
    if byte != expected {
        return Err(Error::Character {
            byte,
            context: format!("in literal {word} (expecting '{}')", char::from(expected)),
        });
    }
    Ok(if at + 1 == word.len() { State::After } else { State::Literal(word, at + 1) })
}

fn invalid_character<T>(byte: u8, context: &str) -> Result<T, Error> {
    Err(Error::Character { byte, context: context.to_owned() })
}

/// Returns the number of leading string bytes that need no special handling.
fn unescaped_len(bytes: &[u8]) -> usize {
    bytes.iter().position(|&byte| matches!(byte, b'"' | b'\\' | 0..=0x1f)).unwrap_or(bytes.len())
}

fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns where the first value ends, and checks that the result is the same for every split of the input.
    fn end(text: &str) -> Result<Option<usize>, String> {
        let whole = Scanner::default().push(text.as_bytes());
        for cut in 0..text.len() {
            let (first, second) = text.as_bytes().split_at(cut);
            let mut scanner = Scanner::default();
            let in_parts = match scanner.push(first) {
                Ok(None) => scanner.push(second).map(|end| end.map(|end| end + cut)),
                early => early,
            };
            assert_eq!(in_parts, whole, "{text} cut at {cut}");
        }
        whole.map_err(|error| error.to_string())
    }

    #[test]
    fn scanner_finds_end_of_value_despite_trailing_bytes() {
        for (text, length) in [
            ("{}", 2),
            (" {\"a\":[1,-2.5e+3,true]} x", 23),
            ("[]]", 2),
            ("{}{}", 2),
            ("\"a\\\"b\\u00e9\"1", 12),
            ("null,", 4),
            ("12 ", 2),
            ("0x", 1),
            ("1.5e3}", 5),
        ] {
            assert_eq!(end(text), Ok(Some(length)), "{text}");
        }
    }

    #[test]
    fn end_of_input_terminates_only_numbers() {
        let finish = |text: &str| {
            let mut scanner = Scanner::default();
            assert_eq!(scanner.push(text.as_bytes()), Ok(None), "{text}");
            scanner.finish()
        };
        assert_eq!(finish("5"), Ok(true));
        assert_eq!(finish("-0.5E1"), Ok(true));
        assert_eq!(finish(" \n"), Ok(false));
        for open in ["{", "{\"a\"", "[1", "\"a", "-", "1.", "1e", "tru", "{\"a\":1"] {
            assert_eq!(finish(open), Err(Error::UnexpectedEnd), "{open}");
        }
    }

    #[test]
    fn syntax_error_messages_match_go() {
        for (text, context) in [
            ("x", "'x' looking for beginning of value"),
            ("{x", "'x' looking for beginning of object key string"),
            ("{\"a\":1,}", "'}' looking for beginning of object key string"),
            ("{\"a\"x", "'x' after object key"),
            ("{\"a\":1x", "'x' after object key:value pair"),
            ("[1 2", "'2' after array element"),
            ("[1,]", "']' looking for beginning of value"),
            ("\"\n", "'\\n' in string literal"),
            ("\"\\x", "'x' in string escape code"),
            ("\"\\u00g", "'g' in \\u hexadecimal character escape"),
            ("-x", "'x' in numeric literal"),
            ("1.x", "'x' after decimal point in numeric literal"),
            ("1ex", "'x' in exponent of numeric literal"),
            ("[01", "'1' after array element"),
            ("trux", "'x' in literal true (expecting 'e')"),
            ("'", "'\\'' looking for beginning of value"),
            ("[\u{e9}", "'\u{c3}' looking for beginning of value"),
        ] {
            assert_eq!(end(text), Err(format!("invalid character {context}")), "{text}");
        }
    }

    #[test]
    fn nesting_depth_is_limited() {
        let deep = "[".repeat(DEPTH_MAX);
        assert_eq!(Scanner::default().push(deep.as_bytes()), Ok(None));
        let deeper = "[".repeat(DEPTH_MAX + 1);
        let refused =
            Scanner::default().push(deeper.as_bytes()).expect_err("the nesting exceeds the limit");
        assert_eq!(refused.to_string(), "invalid character '[' exceeded max depth");
    }
}
