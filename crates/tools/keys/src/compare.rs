//! Finds the keys that differ between two states of the key space.

use std::cmp::Ordering;

use etched_proto::mvccpb::KeyValue;
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};

use crate::error::Error;

/// A state of the key space: its keys in ascending order.
pub type Rows<'a> = LocalBoxStream<'a, Result<KeyValue, Error>>;

/// Wraps the sorted keys of a snapshot or a backup.
pub fn rows_of<'a>(rows: impl Iterator<Item = Result<KeyValue, String>> + 'a) -> Rows<'a> {
    stream::iter(rows).map_err(Error::Source).boxed_local()
}

/// A key that differs between two states of the key space. The key may be absent from one of the states.
#[derive(Debug, Clone, PartialEq)]
pub struct Difference {
    pub old: Option<KeyValue>,
    pub new: Option<KeyValue>,
}

/// What leads from a key's old state to its new state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Create,
    Overwrite,
    Delete,
}

/// The number of differences of each kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub creations: u64,
    pub overwrites: u64,
    pub deletions: u64,
}

impl Difference {
    /// Returns the new value, or the old one if there is no new value.
    pub fn kv(&self) -> &KeyValue {
        self.new.as_ref().or(self.old.as_ref()).expect("a difference has an old or a new value")
    }

    pub fn action(&self) -> Action {
        match self {
            Self { old: None, .. } => Action::Create,
            Self { new: None, .. } => Action::Delete,
            _ => Action::Overwrite,
        }
    }
}

impl Counts {
    pub fn add(&mut self, action: Action) {
        match action {
            Action::Create => self.creations += 1,
            Action::Overwrite => self.overwrites += 1,
            Action::Delete => self.deletions += 1,
        }
    }

    pub fn total(self) -> u64 {
        self.creations + self.overwrites + self.deletions
    }
}

/// Streams the differences between two states, in key order. Ends after the first error.
pub fn differences<'a>(
    old: Rows<'a>,
    new: Rows<'a>,
) -> LocalBoxStream<'a, Result<Difference, Error>> {
    let cursors = (Cursor::new(old), Cursor::new(new));
    let found = stream::try_unfold(cursors, |(mut old, mut new)| async move {
        loop {
            let order = match (old.peek().await?, new.peek().await?) {
                (None, None) => return Ok(None),
                (Some(old), Some(new)) => old.key.cmp(&new.key),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
            };
            let difference = Difference {
                old: old.next.take_if(|_| order.is_le()),
                new: new.next.take_if(|_| order.is_ge()),
            };
            if !is_same(difference.old.as_ref(), difference.new.as_ref()) {
                return Ok(Some((difference, (old, new))));
            }
        }
    });
    found.boxed_local()
}

/// Compares the value and the lease. Revisions are ignored, because restoring a key changes them.
pub(crate) fn is_same(old: Option<&KeyValue>, new: Option<&KeyValue>) -> bool {
    old.map(|kv| (&kv.value, kv.lease)) == new.map(|kv| (&kv.value, kv.lease))
}

/// A position in [`Rows`].
pub(crate) struct Cursor<'a> {
    rows: stream::Fuse<Rows<'a>>,
    next: Option<KeyValue>,
}

impl<'a> Cursor<'a> {
    pub(crate) fn new(rows: Rows<'a>) -> Self {
        Self { rows: rows.fuse(), next: None }
    }

    async fn peek(&mut self) -> Result<Option<&KeyValue>, Error> {
        if self.next.is_none() {
            self.next = self.rows.try_next().await?;
        }
        Ok(self.next.as_ref())
    }

    /// Advances to `key`, and returns it if it exists. Keys must be passed in ascending order.
    pub(crate) async fn find(&mut self, key: &[u8]) -> Result<Option<KeyValue>, Error> {
        while self.peek().await?.is_some_and(|kv| *kv.key < *key) {
            self.next = None;
        }
        Ok(self.next.take_if(|kv| kv.key == key))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    type State = Vec<Result<KeyValue, String>>;

    fn state(keys: &[(&'static str, &'static str, i64)]) -> State {
        let kv = |&(key, value, lease): &(&'static str, &'static str, i64)| {
            Ok(KeyValue { key: key.into(), value: value.into(), lease, ..KeyValue::default() })
        };
        keys.iter().map(kv).collect()
    }

    fn compare(old: State, new: State) -> Vec<Result<Difference, Error>> {
        let found = differences(rows_of(old.into_iter()), rows_of(new.into_iter()));
        found.collect().now_or_never().unwrap()
    }

    #[test]
    fn created_changed_and_deleted_keys_are_listed_in_key_order() {
        let old = state(&[("a", "1", 0), ("b", "1", 0), ("c", "1", 0), ("d", "1", 0)]);
        let new = state(&[("a", "1", 0), ("c", "2", 0), ("cc", "1", 0), ("d", "1", 7)]);
        let found = compare(old, new).into_iter().map(Result::unwrap);
        let found: Vec<_> = found.map(|found| (found.kv().key.clone(), found.action())).collect();
        let expected = [
            ("b", Action::Delete),
            ("c", Action::Overwrite),
            ("cc", Action::Create),
            ("d", Action::Overwrite),
        ];
        assert_eq!(found, expected.map(|(key, action)| (key.into(), action)));
    }

    #[test]
    fn differences_end_after_an_error() {
        for side in 0..2 {
            let mut lists = [state(&[("a", "1", 0), ("z", "1", 0)]), state(&[("b", "1", 0)])];
            lists[side].insert(1, Err("damaged".to_owned()));
            let [old, new] = lists;
            let found = compare(old, new);
            assert!(matches!(found.last(), Some(Err(Error::Source(_)))), "{found:?}");
        }
    }
}
