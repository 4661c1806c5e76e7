//! Decodes a file into characters as it is read. It is UTF-8, or UTF-16 with a byte order mark.

use std::io::{ErrorKind, Read};

use encoding_rs::{Decoder, DecoderResult, UTF_8};

use crate::error::Error;

const CHUNK_BYTES: usize = 16 << 10;

/// The characters of a file. They end early after a failure, because the parser's input cannot fail.
pub(super) struct Characters<R> {
    input: R,
    /// `None` after the last chunk.
    decoder: Option<Decoder>,
    text: String,
    /// The offset of the next character in `text`.
    offset: usize,
    /// Whether `text` is followed by bytes that cannot be decoded.
    is_malformed: bool,
    line: usize,
    pub(super) failure: Option<Error>,
}

impl<R: Read> Characters<R> {
    pub(super) fn new(input: R) -> Self {
        let decoder = Some(UTF_8.new_decoder());
        let text = String::new();
        Self { input, decoder, text, offset: 0, is_malformed: false, line: 1, failure: None }
    }

    fn fail<T>(&mut self, reason: impl Into<String>) -> Option<T> {
        self.failure = Some(Error::File { line: self.line, reason: reason.into() });
        (self.decoder, self.offset, self.is_malformed) = (None, self.text.len(), false);
        None
    }

    /// Decodes the next chunk, or returns `None` if there is none.
    fn refill(&mut self) -> Option<()> {
        if self.is_malformed {
            return self.fail("the text is not valid UTF-8: save the file as UTF-8");
        }
        let mut decoder = self.decoder.take()?;
        let mut chunk = [0; CHUNK_BYTES];
        let length = loop {
            match self.input.read(&mut chunk) {
                Ok(length) => break length,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return self.fail(error.to_string()),
            }
        };
        let capacity = decoder.max_utf8_buffer_length_without_replacement(length);
        self.text.clear();
        self.text.reserve(capacity.expect("a chunk is small"));
        self.offset = 0;
        let is_last = length == 0;
        let (result, _) =
            decoder.decode_to_string_without_replacement(&chunk[..length], &mut self.text, is_last);
        self.is_malformed = result != DecoderResult::InputEmpty;
        self.decoder = (!is_last).then_some(decoder);
        Some(())
    }
}

impl<R: Read> Iterator for Characters<R> {
    type Item = char;

    fn next(&mut self) -> Option<char> {
        while self.offset == self.text.len() {
            self.refill()?;
        }
        let character = self.text[self.offset..].chars().next()?;
        self.offset += character.len_utf8();
        match character {
            '\n' => self.line += 1,
            // The parser would take it for the end of the file.
            '\0' => return self.fail("the text has a zero byte: save the file as UTF-8"),
            _ => {}
        }
        Some(character)
    }
}
