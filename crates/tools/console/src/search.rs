//! Searches keys and values for a string. The cluster cannot search, so the console reads the keys page by page.
//!
//! A value is searched as the page first displays it, and as it is stored. The search ignores case in any script. A
//! string that contains `\xNN` matches both literally and with the escapes decoded.

use std::ops::Range;

use bytes::Bytes;
use etched_keys::value::lines::is_secret;
use etched_keys::value::view::{decoded, gunzip};
use memchr::memmem::Finder;
use serde::{Deserialize, Serialize};

use crate::error::StoreError;
use crate::keys::Key;
use crate::scan::{Cursor, Scan};
use crate::store::Store;

/// Maximum number of matches per response.
const MATCHES_MAX: usize = 100;
/// Bytes of a value that are shown before and after a match.
const CONTEXT_BYTES: usize = 40;

#[derive(Debug, Deserialize)]
pub(crate) struct Search {
    #[serde(flatten)]
    scan: Scan,
    text: Key,
    in_values: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct SearchResponse {
    matches: Vec<Match>,
    /// The number of keys searched for this response, and the number remaining.
    searched: usize,
    left: i64,
    next: Option<Cursor>,
}

#[derive(Debug, Serialize)]
struct Match {
    key: Key,
    /// The part of the value around the match, if the value matches. Empty for a Secret.
    excerpt: Option<String>,
}

/// # Errors
/// [`StoreError`].
pub(crate) async fn search(store: &Store, search: &Search) -> Result<SearchResponse, StoreError> {
    if search.text.0.is_empty() {
        return Err(StoreError::BadRequest("enter a text to search for"));
    }
    let mut texts = vec![search.text.0.to_vec(), unescaped(&search.text.0)];
    texts.dedup();
    let patterns: Vec<_> = texts.iter().map(|text| Pattern::new(text)).collect();
    let mut page = search.scan.page(store, search.in_values).await?;
    let mut matches = Vec::new();
    let mut searched = 0;
    for kv in &page.kvs {
        if matches.len() == MATCHES_MAX {
            break;
        }
        searched += 1;
        let excerpt = excerpt(&kv.key, &kv.value, &patterns);
        if excerpt.is_some() || patterns.iter().any(|pattern| pattern.find(&kv.key).is_some()) {
            matches.push(Match { key: Key(Bytes::clone(&kv.key)), excerpt });
        }
    }
    page.truncate(searched);
    Ok(SearchResponse { matches, searched, left: page.left, next: page.next })
}

/// Decodes each `\xNN` escape in `text` to a byte.
fn unescaped(mut text: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Some((&first, rest)) = text.split_first() {
        let digit = |at: usize| char::from(*text.get(at)?).to_digit(16);
        let escaped = digit(2).zip(digit(3)).filter(|_| text.starts_with(br"\x"));
        let byte = escaped.and_then(|(high, low)| u8::try_from(16 * high + low).ok());
        bytes.push(byte.unwrap_or(first));
        text = if byte.is_some() { &text[4..] } else { rest };
    }
    bytes
}

fn excerpt(key: &[u8], stored: &[u8], patterns: &[Pattern]) -> Option<String> {
    let inner = gunzip(stored);
    let value = inner.as_deref().unwrap_or(stored);
    let displayed = decoded(value);
    let mut forms = displayed.iter().map(String::as_bytes).chain([value]);
    let (form, found) = forms
        .find_map(|form| Some((form, patterns.iter().find_map(|pattern| pattern.find(form))?)))?;
    if is_secret(key, value) {
        return Some(String::new());
    }
    let end = form.len().min(found.end + CONTEXT_BYTES);
    let text = String::from_utf8_lossy(&form[found.start.saturating_sub(CONTEXT_BYTES)..end]);
    let is_gap = |char: char| char.is_control() || char.is_whitespace() || char == '\u{fffd}';
    Some(text.split(is_gap).filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" "))
}

/// A string to find regardless of case.
struct Pattern {
    finder: Finder<'static>,
    /// Whether the string is UTF-8. Other bytes may be part of a letter in a value, which folding would change.
    is_text: bool,
}

impl Pattern {
    fn new(bytes: &[u8]) -> Self {
        let is_text = std::str::from_utf8(bytes).is_ok();
        let folded = if is_text { fold(bytes, usize::MAX).0 } else { bytes.to_ascii_lowercase() };
        Self { finder: Finder::new(&folded).into_owned(), is_text }
    }

    /// Returns the position of the first match.
    fn find(&self, bytes: &[u8]) -> Option<Range<usize>> {
        let length = self.finder.needle().len();
        if !self.is_text || bytes.is_ascii() {
            let start = self.finder.find(&bytes.to_ascii_lowercase())?;
            return Some(start..start + length);
        }
        // Folding changes the length of some letters.
        let start = self.finder.find(&fold(bytes, usize::MAX).0)?;
        Some(fold(bytes, start).1..fold(bytes, start + length).1)
    }
}

/// Maps all cases of a letter to the same bytes, until the result has `length` bytes. Also returns the number of bytes
/// that were read. Invalid UTF-8 is copied.
fn fold(bytes: &[u8], length: usize) -> (Vec<u8>, usize) {
    let mut folded = Vec::with_capacity(bytes.len().min(length));
    let mut read = 0;
    for chunk in bytes.utf8_chunks() {
        for char in chunk.valid().chars() {
            if folded.len() >= length {
                return (folded, read);
            }
            read += char.len_utf8();
            match char {
                '\0'..='\x7f' => folded.push((char as u8).to_ascii_lowercase()),
                // Its lower case is otherwise followed by a combining dot, which nobody types.
                'İ' => folded.push(b'i'),
                // Some letters have two lower cases, such as σ and ς, and others two upper cases, such as ẞ and SS.
                _ => char.to_lowercase().flat_map(char::to_uppercase).for_each(|upper| {
                    folded.extend(upper.to_ascii_lowercase().encode_utf8(&mut [0; 4]).as_bytes());
                }),
            }
        }
        folded.extend(chunk.invalid());
        read += chunk.invalid().len();
    }
    (folded, read)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(text: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Option<String> {
        excerpt(b"key", value.as_ref(), &[Pattern::new(text.as_ref())])
    }

    #[test]
    fn search_ignores_case_in_any_script() {
        for (one, other) in [
            ("москва", "МОСКВА"),
            ("οδός", "ΟΔΌΣ"),
            ("straße", "STRASSE"),
            ("straße", "STRAẞE"),
            ("istanbul", "İSTANBUL"),
            ("ırmak", "IRMAK"),
        ] {
            assert_eq!(found(one, other).as_deref(), Some(other));
            assert_eq!(found(other, one).as_deref(), Some(one));
        }
        assert_eq!(found("é", "e"), None);
    }

    #[test]
    fn excerpt_surrounds_match_after_letters_that_change_length() {
        for letter in ["ı", "ŉ"] {
            let context = letter.repeat(CONTEXT_BYTES / 2);
            let value = format!("{0}Match{0}", letter.repeat(200));
            assert_eq!(found("match", value), Some(format!("{context}Match{context}")));
        }
    }

    #[test]
    fn json_matches_as_displayed_and_as_stored() {
        let value = r#"{"city":"\u5317\u4eac"}"#;
        assert_eq!(found(r#""city": "北京""#, value).unwrap(), r#"{ "city": "北京" }"#);
        assert_eq!(found(r"\u5317", value).unwrap(), value);
    }

    #[test]
    fn bytes_match_inside_a_letter() {
        assert!(found(b"\xa9", "é").is_some());
    }
}
