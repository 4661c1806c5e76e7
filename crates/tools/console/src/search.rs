//! Searches keys and values for a string. The cluster cannot search, so the console reads the keys page by page.
//!
//! The search ignores ASCII case. Kubernetes objects are searched in their stored bytes. A string that contains `\xNN`
//! matches both literally and with the escapes decoded.

use bytes::Bytes;
use memchr::memmem::Finder;
use serde::{Deserialize, Serialize};

use crate::error::StoreError;
use crate::keys::Key;
use crate::scan::{Cursor, Scan};
use crate::secret;
use crate::store::Store;
use crate::view::{gunzip, is_secret};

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
    let mut texts =
        vec![search.text.0.to_ascii_lowercase(), unescaped(&search.text.0).to_ascii_lowercase()];
    texts.dedup();
    let finders: Vec<_> = texts.iter().map(Finder::new).collect();
    let mut page = search.scan.page(store, search.in_values).await?;
    let mut matches = Vec::new();
    let mut searched = 0;
    for kv in &page.kvs {
        if matches.len() == MATCHES_MAX {
            break;
        }
        searched += 1;
        let excerpt = finders.iter().find_map(|finder| excerpt(&kv.key, &kv.value, finder));
        let name = kv.key.to_ascii_lowercase();
        if excerpt.is_some() || finders.iter().any(|finder| finder.find(&name).is_some()) {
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

fn excerpt(key: &[u8], value: &[u8], finder: &Finder<'_>) -> Option<String> {
    let inner = gunzip(value);
    let value = inner.as_deref().unwrap_or(value);
    let start = finder.find(&value.to_ascii_lowercase())?;
    if is_secret(value, secret::is_key(key)) {
        return Some(String::new());
    }
    let end = value.len().min(start + finder.needle().len() + CONTEXT_BYTES);
    let text = String::from_utf8_lossy(&value[start.saturating_sub(CONTEXT_BYTES)..end]);
    let is_gap = |char: char| char.is_control() || char.is_whitespace() || char == '\u{fffd}';
    Some(text.split(is_gap).filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" "))
}
