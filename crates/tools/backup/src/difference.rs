//! Finds the keys that differ between two states of the key space.

use std::cmp::Ordering;
use std::iter::Peekable;

use etched_proto::mvccpb::KeyValue;

/// A key that differs between two states of the key space. The key may be absent from one of the states.
#[derive(Debug, Clone, PartialEq)]
pub struct Difference {
    pub old: Option<KeyValue>,
    pub new: Option<KeyValue>,
}

impl Difference {
    /// Returns the new value, or the old one if there is no new value.
    pub fn kv(&self) -> &KeyValue {
        self.new.as_ref().or(self.old.as_ref()).expect("a difference has an old or a new value")
    }
}

/// Yields the differences between two iterators that are sorted by key. Stops after the first error.
pub fn differences<E, O, N>(old: O, new: N) -> impl Iterator<Item = Result<Difference, E>>
where
    O: Iterator<Item = Result<KeyValue, E>>,
    N: Iterator<Item = Result<KeyValue, E>>,
{
    let mut old = old.peekable();
    let mut new = new.peekable();
    let mut has_failed = false;
    std::iter::from_fn(move || {
        while !has_failed {
            let difference = next(&mut old, &mut new)?;
            has_failed = difference.is_err();
            match difference {
                Ok(Difference { old: Some(old), new: Some(new) }) if is_same(&old, &new) => {}
                difference => return Some(difference),
            }
        }
        None
    })
}

/// Compares the value and the lease. Revisions are ignored, because restoring a key changes them.
fn is_same(old: &KeyValue, new: &KeyValue) -> bool {
    old.value == new.value && old.lease == new.lease
}

/// Removes the lowest remaining key from the iterators, and returns its old and new value.
fn next<E, O, N>(old: &mut Peekable<O>, new: &mut Peekable<N>) -> Option<Result<Difference, E>>
where
    O: Iterator<Item = Result<KeyValue, E>>,
    N: Iterator<Item = Result<KeyValue, E>>,
{
    let order = match (old.peek(), new.peek()) {
        (None, None) => return None,
        (Some(Ok(old)), Some(Ok(new))) => old.key.cmp(&new.key),
        (Some(Err(_)), _) | (Some(_), None) => Ordering::Less,
        _ => Ordering::Greater,
    };
    let old = if order.is_le() { old.next().transpose() } else { Ok(None) };
    let new = if order.is_ge() { new.next().transpose() } else { Ok(None) };
    Some(old.and_then(|old| Ok(Difference { old, new: new? })))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(keys: &[(&str, &str, i64)]) -> Vec<Result<KeyValue, &'static str>> {
        let kv = |&(key, value, lease): &(&str, &str, i64)| {
            let key = key.to_owned().into();
            let value = value.to_owned().into();
            Ok(KeyValue { key, value, lease, ..KeyValue::default() })
        };
        keys.iter().map(kv).collect()
    }

    #[test]
    fn created_changed_and_deleted_keys_are_listed_in_key_order() {
        let old = state(&[("a", "1", 0), ("b", "1", 0), ("c", "1", 0), ("d", "1", 0)]);
        let new = state(&[("a", "1", 0), ("c", "2", 0), ("cc", "1", 0), ("d", "1", 7)]);
        let found: Vec<_> = differences(old.into_iter(), new.into_iter())
            .map(|difference| {
                let Difference { old, new } = difference.unwrap();
                let key = |kv: Option<KeyValue>| kv.map(|kv| kv.key).unwrap_or_default();
                (key(old), key(new))
            })
            .collect();
        let expected =
            [("b", ""), ("c", "c"), ("", "cc"), ("d", "d")].map(|(a, b)| (a.into(), b.into()));
        assert_eq!(found, expected);
    }

    #[test]
    fn iteration_stops_after_an_error() {
        for side in 0..2 {
            let mut lists = [state(&[("a", "1", 0), ("z", "1", 0)]), state(&[("b", "1", 0)])];
            lists[side].insert(1, Err("damaged"));
            let [old, new] = lists;
            let found: Vec<_> = differences(old.into_iter(), new.into_iter()).collect();
            assert_eq!(found.last().unwrap(), &Err("damaged"), "{found:?}");
        }
    }
}
