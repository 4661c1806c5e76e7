//! Selects keys: one key, a prefix, or all of them.

use bytes::Bytes;
use etched_proto::keys::{UNBOUNDED, prefix_end, prefix_start};
use etched_proto::mvccpb::KeyValue;
use etched_proto::quotas;

/// A range of keys, as in a request to etcd.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRange {
    start: Bytes,
    /// The exclusive end of the range, or `None` if it is unbounded.
    end: Option<Bytes>,
}

/// Whether this is the key that holds the quotas of prefixes. It is a setting of one cluster, and not a user's data.
pub fn holds_quotas(kv: &KeyValue) -> bool {
    kv.key == quotas::KEY && quotas::is_marked(&kv.value)
}

impl KeyRange {
    pub fn all() -> Self {
        Self { start: Bytes::new(), end: None }
    }

    pub fn single(key: &[u8]) -> Self {
        Self { start: Bytes::copy_from_slice(key), end: Some([key, &[0]].concat().into()) }
    }

    pub fn with_prefix(prefix: &[u8]) -> Self {
        let end = Some(prefix_end(prefix)).filter(|end| *end != UNBOUNDED);
        Self { start: Bytes::copy_from_slice(prefix), end }
    }

    /// Returns the `key` field for a range request.
    pub fn range_start(&self) -> Bytes {
        prefix_start(&self.start)
    }

    /// Returns the `range_end` field for a range request, where a single zero byte means unbounded.
    pub fn range_end(&self) -> Bytes {
        self.end.clone().unwrap_or(UNBOUNDED)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        // A restore that bumps the revision leaves a record with an empty key. Such a record is in no range.
        !key.is_empty() && *self.start <= *key && self.end.as_ref().is_none_or(|end| *key < **end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_range_contains_exactly_the_prefixed_keys() {
        let keys = KeyRange::with_prefix(b"/a\xff");
        for (key, is_in_range) in [
            (&b"/a\xff"[..], true),
            (b"/a\xff\xff\xff", true),
            (b"/a\xfe", false),
            (b"/b", false),
            (b"/a", false),
        ] {
            assert_eq!(keys.contains(key), is_in_range, "{key:?}");
        }
        assert!(KeyRange::with_prefix(b"").contains(b"\xff") && !KeyRange::all().contains(b""));
        assert!(KeyRange::with_prefix(b"\xff").contains(b"\xff\xff"));
        assert!(!KeyRange::with_prefix(b"\xff").contains(b"\xfe"));
        assert!(
            KeyRange::single(b"/a").contains(b"/a") && !KeyRange::single(b"/a").contains(b"/a\0")
        );
    }
}
