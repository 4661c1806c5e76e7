//! Turns the bytes of a file or a variable into text.
//!
//! The encoding is UTF-8, unless a byte order mark selects UTF-16. The mark is not part of the text.

use std::borrow::Cow;

use encoding_rs::UTF_8;

/// Decodes `bytes`, and replaces invalid sequences.
pub(crate) fn decode_lossy(bytes: &(impl AsRef<[u8]> + ?Sized)) -> Cow<'_, str> {
    UTF_8.decode(bytes.as_ref()).0
}

/// Decodes `bytes`. The error names the first line with an invalid sequence, but does not quote it.
pub(crate) fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, String> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    if is_malformed {
        let valid = text.chars().take_while(|char| *char != char::REPLACEMENT_CHARACTER);
        let line = valid.filter(|char| *char == '\n').count() + 1;
        return Err(format!("line {line} is not valid {}", encoding.name()));
    }
    Ok(text)
}
