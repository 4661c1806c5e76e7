//! Key ranges as etcd's requests express them, and keys as text.

use bytes::Bytes;

use crate::etchedpb::Size;

/// A range end that means "all later keys". As the start of a range, it is the smallest valid key.
pub const UNBOUNDED: Bytes = Bytes::from_static(&[0]);

/// Returns the start of the range of all keys with this prefix. The empty prefix maps to the smallest valid key,
/// because a request cannot specify the empty key.
pub fn prefix_start(prefix: &Bytes) -> Bytes {
    if prefix.is_empty() { UNBOUNDED } else { prefix.clone() }
}

/// Returns the smallest key that is greater than all keys with a prefix, or [`UNBOUNDED`] if there is none.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    // Increment the last byte below 0xff, and drop the bytes after it.
    let Some(last) = prefix.iter().rposition(|&byte| byte < u8::MAX) else { return UNBOUNDED };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end.into()
}

/// Returns a key as one line of text. Backslashes, unprintable characters and invalid UTF-8 are escaped, so different
/// keys have different texts.
pub fn display(key: &[u8]) -> String {
    let mut text = String::new();
    for chunk in key.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '"' | '\'' => text.push(character),
                _ if character.is_ascii() => {
                    text.extend((character as u8).escape_ascii().map(char::from))
                }
                _ => text.extend(character.escape_debug()),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// Says how large a key or a prefix is, and whether history or current data fills it. A long name is shortened.
pub fn describe(size: &Size, size_text: fn(u64) -> String) -> String {
    const NAME_BYTES_MAX: usize = 200;
    let Size { name, is_prefix, current_bytes, history_bytes, .. } = size;
    format!(
        "the {} {}{} with {}, mostly {}",
        if *is_prefix { "prefix" } else { "key" },
        display(&name[..name.len().min(NAME_BYTES_MAX)]),
        if name.len() > NAME_BYTES_MAX { "..." } else { "" },
        size_text(current_bytes + history_bytes),
        if history_bytes > current_bytes { "history" } else { "current data" },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn displayed_key_is_one_printable_line() {
        assert_eq!(display("/北京/\"a'".as_bytes()), "/北京/\"a'");
        assert_eq!(display(b"\0\n\x1b\\\xff"), r"\x00\n\x1b\\\xff");
        assert_eq!(display("\u{202e}".as_bytes()), r"\u{202e}");
    }

    #[test]
    fn prefix_range_covers_all_prefixed_keys() {
        assert_eq!(prefix_end(b"/a/"), "/a0");
        assert_eq!(prefix_end(b"a\xff\xff"), "b");
        assert_eq!(prefix_end(b"\xff"), "\0");
        assert_eq!(prefix_end(b""), "\0");
        assert_eq!(prefix_start(&"/a/".into()), "/a/");
        assert_eq!(prefix_start(&Bytes::new()), "\0");
    }
}
