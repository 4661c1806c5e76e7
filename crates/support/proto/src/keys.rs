//! Key ranges as etcd's requests express them.

use bytes::Bytes;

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

#[cfg(test)]
mod tests {
    use super::*;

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
