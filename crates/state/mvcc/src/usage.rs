//! Says which keys and prefixes use the space, from the sums in the key index. It reads no record.
//!
//! A key belongs to the prefix that ends with its next slash. A subtree whose first and last key have the same prefix
//! counts as a whole, so the time depends on the number of entries rather than on the number of keys.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bytes::Bytes;
use etched_proto::etchedpb::{Size, UsageResponse};
use etched_proto::keys::{prefix_end, prefix_start};

use crate::index::{KeyRange, Tree, Usage};

/// A response ends after the entry with which the names exceed this size. The other entries count as omitted.
const NAME_BYTES_MAX: usize = 1 << 20;
/// At most this many levels are skipped, or followed to the largest part.
const LEVELS_MAX: usize = 8;

/// A key, or all keys with a prefix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Name<'a> {
    bytes: &'a [u8],
    is_prefix: bool,
}

/// An entry of a listing. Larger entries come first, and equal ones are in the order of their names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Part<'a> {
    order: Reverse<usize>,
    name: Name<'a>,
    usage: Usage,
}

impl<'a> Name<'a> {
    /// Returns the entry to which `key` belongs in the listing of a prefix with `length` bytes.
    fn of(key: &'a [u8], length: usize) -> Self {
        // A leading slash is no level of its own.
        let start = length.max(1).min(key.len());
        match key[start..].iter().position(|byte| *byte == b'/') {
            Some(slash) => Self { bytes: &key[..=start + slash], is_prefix: true },
            None => Self { bytes: key, is_prefix: false },
        }
    }

    fn with(self, usage: Usage) -> Size {
        Size {
            name: Bytes::copy_from_slice(self.bytes),
            is_prefix: self.is_prefix,
            keys: usage.keys as u64,
            current_bytes: usage.current_bytes as u64,
            history_bytes: usage.history_bytes as u64,
        }
    }
}

fn with_range<T>(prefix: &[u8], work: impl FnOnce(KeyRange<'_>) -> T) -> T {
    work(KeyRange::new(&prefix_start(&Bytes::copy_from_slice(prefix)), &prefix_end(prefix)))
}

/// The size of all keys with `prefix`.
pub(crate) fn total(tree: &Tree, prefix: &[u8]) -> Size {
    Name { bytes: prefix, is_prefix: true }.with(with_range(prefix, |keys| tree.usage(keys)))
}

/// Returns the `limit` largest entries directly below `prefix`, and the number of all entries.
fn largest_below<'a>(tree: &'a Tree, prefix: &[u8], limit: usize) -> (Vec<Part<'a>>, usize) {
    let mut kept = BinaryHeap::new();
    let mut count = 0;
    let mut keep = |(name, usage): (Name<'a>, Usage)| {
        let part = Part { order: Reverse(usage.bytes()), name, usage };
        count += 1;
        if kept.len() < limit {
            kept.push(part);
        } else if let Some(mut smallest) = kept.peek_mut()
            && part < *smallest
        {
            *smallest = part;
        }
    };
    let mut open: Option<(Name<'a>, Usage)> = None;
    with_range(prefix, |keys| {
        tree.visit_usage(keys, |first, last, usage| {
            let name = Name::of(first, prefix.len());
            if first != last && !(name.is_prefix && last.starts_with(name.bytes)) {
                return false;
            }
            match &mut open {
                Some((same, sum)) if *same == name => sum.add(usage),
                _ => open.replace((name, usage)).into_iter().for_each(&mut keep),
            }
            true
        });
    });
    open.into_iter().for_each(keep);
    (kept.into_sorted_vec(), count)
}

/// Lists up to `limit` entries below `prefix`. The response has no header.
pub(crate) fn list(tree: &Tree, prefix: &[u8], limit: usize) -> UsageResponse {
    let below = |prefix: &[u8]| largest_below(tree, prefix, limit.max(1));
    let (mut parts, mut count) = below(prefix);
    for _ in 0..LEVELS_MAX {
        match parts[..] {
            [only] if count == 1 && only.name.is_prefix => (parts, count) = below(only.name.bytes),
            _ => break,
        }
    }
    let largest = std::iter::successors(parts.first().copied(), |outer| {
        let inner = outer.name.is_prefix.then(|| largest_below(tree, outer.name.bytes, 1).0)?;
        inner.first().copied().filter(|inner| 2 * inner.usage.bytes() > outer.usage.bytes())
    });
    let mut name_bytes = 0;
    let listed = parts.iter().take(limit).take_while(|part| {
        let has_room = name_bytes <= NAME_BYTES_MAX;
        name_bytes += part.name.bytes.len();
        has_room
    });
    let entries: Vec<Size> = listed.map(|part| part.name.with(part.usage)).collect();
    UsageResponse {
        header: None,
        total: Some(total(tree, prefix)),
        omitted: (count - entries.len()) as u64,
        entries,
        largest: largest.take(LEVELS_MAX).map(|part| part.name.with(part.usage)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::kv::tail_len;
    use crate::record::Revision;

    /// Every change of every key: its revision, and the length of its value unless it is a deletion.
    type Model = BTreeMap<Vec<u8>, Vec<(i64, Option<usize>)>>;

    fn write(tree: &mut Tree, key: &[u8], main: i64, length: Option<usize>) {
        tree.write(key, Revision::start_of(main), length.map(|n| tail_len(&vec![0; n], 0)));
    }

    fn expected(model: &Model, name: &[u8], is_prefix: bool) -> Size {
        let mut size = Size { name: name.to_vec().into(), is_prefix, ..Size::default() };
        let matches = |key: &[u8]| key == name || is_prefix && key.starts_with(name);
        for (key, changes) in model.iter().filter(|(key, _)| matches(key)) {
            for (position, (_, length)) in changes.iter().enumerate() {
                let bytes = (key.len() + length.unwrap_or(0)) as u64;
                if length.is_some() && position + 1 == changes.len() {
                    size.keys += 1;
                    size.current_bytes += bytes;
                } else {
                    size.history_bytes += bytes;
                }
            }
        }
        size
    }

    fn bytes(size: &Size) -> u64 {
        size.current_bytes + size.history_bytes
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn sizes_match_a_model_across_compactions(
            steps in prop::collection::vec(("[ab/]{1,4}", prop::option::weighted(0.8, 0..300usize), 0..60u8), 1..400),
        ) {
            let mut tree = Tree::default();
            let mut model = Model::new();
            for ((key, length, dice), main) in steps.into_iter().zip(2..) {
                write(&mut tree, key.as_bytes(), main, length);
                model.entry(key.into_bytes()).or_default().push((main, length));
                if dice == 0 {
                    let mut dropped = Vec::new();
                    let mut from = Some(Vec::new());
                    while let Some(key) = from {
                        from = tree.sweep(&key, main - 5, 3, &mut dropped);
                    }
                    model.retain(|_, changes| {
                        changes.retain(|(main, _)| !dropped.contains(&Revision::start_of(*main)));
                        !changes.is_empty()
                    });
                }
            }
            for prefix in ["", "a", "a/", "/", "/b/", "c"] {
                let response = list(&tree, prefix.as_bytes(), usize::MAX);
                let total = response.total.unwrap();
                prop_assert_eq!(&total, &expected(&model, prefix.as_bytes(), true));
                for size in response.entries.iter().chain(&response.largest) {
                    prop_assert_eq!(size, &expected(&model, &size.name, size.is_prefix));
                }
                prop_assert_eq!(response.entries.iter().map(bytes).sum::<u64>(), bytes(&total));
                prop_assert!(response.entries.is_sorted_by_key(|size| Reverse(bytes(size))));
                let short = list(&tree, prefix.as_bytes(), 2);
                prop_assert_eq!(&short.entries[..], &response.entries[..response.entries.len().min(2)]);
                prop_assert_eq!(short.omitted as usize + short.entries.len(), response.entries.len());
            }
        }
    }

    #[test]
    fn value_counts_with_its_length_at_every_width_of_the_length_field() {
        for length in [0, 1, 126, 127, 128, 129, 16_383, 16_384, 2_097_151, 2_097_152] {
            let mut tree = Tree::default();
            write(&mut tree, b"k", 2, Some(length));
            assert_eq!(total(&tree, b"").current_bytes, 1 + length as u64);
        }
    }

    #[test]
    fn listing_skips_a_common_prefix_and_follows_the_largest_part() {
        let mut tree = Tree::default();
        let writes = [("/app/shop/a", 50), ("/app/billing/b", 1), ("/app/billing/jobs/state", 40)];
        for ((key, length), main) in writes.into_iter().chain([writes[2]; 3]).zip(2..) {
            write(&mut tree, key.as_bytes(), main, Some(length));
        }
        let names = |sizes: &[Size]| sizes.iter().map(|size| size.name.clone()).collect::<Vec<_>>();
        let response = list(&tree, b"", 10);
        assert_eq!(names(&response.entries), ["/app/billing/", "/app/shop/"]);
        assert_eq!(
            names(&response.largest),
            ["/app/billing/", "/app/billing/jobs/", "/app/billing/jobs/state"]
        );
    }
}
