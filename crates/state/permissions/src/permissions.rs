//! The merged permissions of a user: the ranges of all its roles.
//!
//! Overlapping and adjacent ranges are merged. A request is therefore allowed if it lies within the union of several
//! ranges, and a lookup is a single binary search regardless of the number of roles. Only a request whose range ends at
//! or before its start key needs an interval tree (see `intervals`), which is built on first use.

use std::sync::OnceLock;

use etched_proto::authpb;
use etched_proto::authpb::permission::Type;

use crate::intervals::{IntervalTree, Span};

/// The access that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

/// The merged permissions of a user.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Permissions {
    read: Ranges,
    write: Ranges,
}

impl Permissions {
    /// Merges all `granted` permissions. A permission of an unknown type allows nothing.
    pub(crate) fn merge<'a>(granted: impl Iterator<Item = &'a authpb::Permission>) -> Self {
        let mut read = Vec::new();
        let mut write = Vec::new();
        for permission in granted {
            let span = permission_span(permission);
            match Type::try_from(permission.perm_type) {
                Ok(Type::Read) => read.push(span),
                Ok(Type::Write) => write.push(span),
                Ok(Type::Readwrite) => {
                    read.push(span.clone());
                    write.push(span);
                }
                Err(_) => {}
            }
        }
        Self { read: Ranges::new(read), write: Ranges::new(write) }
    }

    /// Whether the user has the permission for all keys from `key` to `range_end`, which have the same meaning as in a
    /// request.
    pub(crate) fn allows(&self, access: Access, key: &[u8], range_end: &[u8]) -> bool {
        let ranges = match access {
            Access::Read => &self.read,
            Access::Write => &self.write,
        };
        ranges.covers(key, range_end)
    }
}

/// The range of a permission.
fn permission_span(permission: &authpb::Permission) -> Span {
    let start = permission.key.clone();
    let end = match &permission.range_end[..] {
        b"" => Some([&start[..], b"\0"].concat().into()),
        b"\0" => None,
        _ => Some(permission.range_end.clone()),
    };
    Span { start, end }
}

/// The ranges for one kind of access.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Ranges {
    /// The merged spans, sorted. No two of them overlap or touch.
    merged: Vec<Span>,
    /// All spans in the order in which they were granted.
    granted: Vec<Span>,
    tree: OnceLock<IntervalTree>,
}

impl Ranges {
    fn new(granted: Vec<Span>) -> Self {
        let mut spans = granted.clone();
        spans.sort_by(|a, b| a.start.cmp(&b.start));
        let mut merged: Vec<Span> = Vec::with_capacity(spans.len());
        for span in spans {
            match merged.last_mut() {
                Some(last) if last.end.as_ref().is_none_or(|end| span.start <= end) => {
                    let extends_last = match (&last.end, &span.end) {
                        (Some(last), Some(end)) => end > last,
                        (last, None) => last.is_some(),
                        (None, _) => false,
                    };
                    if extends_last {
                        last.end = span.end;
                    }
                }
                _ => merged.push(span),
            }
        }
        Self { merged, granted, tree: OnceLock::new() }
    }

    fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
        // An empty key is invalid. The API rejects it earlier, and a watch substitutes the lowest key.
        if key.is_empty() {
            return false;
        }
        let after = self.merged.partition_point(|span| span.start <= key);
        let Some(span) = after.checked_sub(1).map(|index| &self.merged[index]) else {
            return false;
        };
        match range_end {
            b"" => span.ends_after(key),
            b"\0" => span.end.is_none(),
            // An inverted range contains no keys. The user still needs a permission for its start key, and etcd's tree
            // search must be able to find it.
            end if end <= key => {
                self.tree.get_or_init(|| IntervalTree::new(&self.granted)).intersects(key, end)
            }
            end => span.ends_after(key) && span.end.as_ref().is_none_or(|last| end <= &last[..]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permissions(granted: &[(Type, &'static str, &'static str)]) -> Permissions {
        let granted: Vec<_> = granted
            .iter()
            .map(|(kind, key, end)| authpb::Permission {
                perm_type: *kind as i32,
                key: (*key).into(),
                range_end: (*end).into(),
            })
            .collect();
        Permissions::merge(granted.iter())
    }

    fn readable(granted: &[(Type, &'static str, &'static str)], key: &str, end: &str) -> bool {
        permissions(granted).allows(Access::Read, key.as_bytes(), end.as_bytes())
    }

    const AC: (Type, &str, &str) = (Type::Read, "a", "c");
    const CE: (Type, &str, &str) = (Type::Readwrite, "c", "e");
    const DF: (Type, &str, &str) = (Type::Read, "d", "f");

    #[test]
    fn range_is_allowed_by_union_of_permissions() {
        assert!(readable(&[DF, CE, AC], "a", "f"));
        assert!(readable(&[CE, AC], "a", "e"));
        assert!(!readable(&[AC, DF], "a", "e"), "c is missing");
        assert!(!readable(&[AC], "a", "d"));
        assert!(!readable(&[AC], "A", "b"));
        assert!(readable(&[AC], "a", "c"));
        assert!(!readable(&[AC], "c", ""));
        assert!(readable(&[AC], "bzzz", ""));
    }

    #[test]
    fn single_key_permission_covers_only_that_key() {
        let key = (Type::Read, "a", "");
        assert!(readable(&[key], "a", ""));
        assert!(readable(&[key], "a", "a\0"));
        assert!(!readable(&[key], "a", "b"));
        assert!(!readable(&[key], "a\0", ""));
        assert!(readable(&[key, (Type::Read, "a\0", "b")], "a", "b"));
    }

    #[test]
    fn open_ended_range_requires_open_ended_permission() {
        let open = (Type::Read, "b", "\0");
        assert!(readable(&[open], "b", "\0"));
        assert!(readable(&[open], "zzz", "\0"));
        assert!(readable(&[open], "c", "d"));
        assert!(!readable(&[open], "a", "\0"));
        assert!(readable(&[open, AC], "a", "\0"));
        assert!(!readable(&[AC, CE], "a", "\0"));
        assert!(!readable(&[(Type::Read, "a", "\u{10ffff}")], "a", "\0"));
        assert!(
            readable(&[(Type::Read, "\0", "\0")], "\0", "\0"),
            "the permission covers all keys"
        );
    }

    #[test]
    fn empty_range_requires_permission_on_its_start_key() {
        assert!(readable(&[AC], "b", "a"));
        assert!(readable(&[AC], "b", "b"));
        assert!(!readable(&[AC], "x", "b"));
    }

    #[test]
    fn read_and_write_are_separate_and_unknown_type_grants_neither() {
        let both = permissions(&[(Type::Write, "a", ""), (Type::Read, "b", ""), CE]);
        let allowed = |key: &str| {
            let key = key.as_bytes();
            (both.allows(Access::Read, key, b""), both.allows(Access::Write, key, b""))
        };
        assert_eq!(allowed("a"), (false, true));
        assert_eq!(allowed("b"), (true, false));
        assert_eq!(allowed("c"), (true, true));
        let unknown = authpb::Permission { perm_type: 7, key: "k".into(), range_end: "".into() };
        assert_eq!(Permissions::merge([unknown].iter()), Permissions::default());
    }
}
