//! Tells a cluster from one that was made anew with the same id, revision and last write.
//!
//! A running backup reads the first keys of the cluster after each connection, and follows their changes. Each piece has
//! a digest of them. A cluster continues a timeline only if it has the same digest at that revision.
//!
//! The digest is a hash of a sum of hashes. The sum itself is not stored: the difference of two sums would let a reader
//! without a key test guesses of one value.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use etched_proto::mvccpb::event::EventType;
use etched_proto::mvccpb::{Event, KeyValue};
use prost::Message as _;

use crate::format::Fingerprint;

/// A sample has at most this many keys, and this many bytes of keys and values. The highest keys are left out.
pub(crate) const KEYS_MAX: usize = if cfg!(test) { 20 } else { 10_000 };
const BYTES_MAX: usize = 16 << 20;

/// The lowest keys of a cluster.
#[derive(Debug, Default)]
pub(crate) struct Sample {
    /// The hash and the size of each key with its value.
    entries: BTreeMap<Vec<u8>, (u128, usize)>,
    /// The lowest key that was left out.
    end: Option<Vec<u8>>,
    sum: u128,
    bytes: usize,
    /// The revision of the last change, which may have more of them.
    changed: i64,
    /// The last complete revision, with its sum, its number of keys, and whether these were all.
    complete: (i64, u128, usize, bool),
}

impl Sample {
    /// Sets the value of a key.
    pub(crate) fn put(&mut self, kv: &KeyValue) {
        if self.end.as_ref().is_some_and(|end| *kv.key >= **end) {
            return;
        }
        self.remove(&kv.key);
        let encoded = kv.encode_to_vec();
        let hash = hash(&encoded);
        self.entries.insert(kv.key.to_vec(), (hash, encoded.len()));
        (self.sum, self.bytes) = (self.sum.wrapping_add(hash), self.bytes + encoded.len());
        while self.entries.len() > KEYS_MAX || self.bytes > BYTES_MAX {
            let last = self.entries.keys().next_back().expect("there are too many").clone();
            self.remove(&last);
            self.end = Some(last);
        }
    }

    fn remove(&mut self, key: &[u8]) {
        if let Some((hash, bytes)) = self.entries.remove(key) {
            (self.sum, self.bytes) = (self.sum.wrapping_sub(hash), self.bytes - bytes);
        }
    }

    /// Whether higher keys would be left out.
    pub(crate) fn is_full(&self) -> bool {
        self.end.is_some()
    }

    /// Notes that the sample has all changes up to this revision.
    pub(crate) fn complete(&mut self, revision: i64) {
        self.changed = revision;
        self.complete = (revision, self.sum, self.entries.len(), self.end.is_none());
    }

    /// The last complete revision.
    pub(crate) fn revision(&self) -> i64 {
        self.complete.0
    }

    /// Follows an answer of a watch. `is_complete` says that its last revision has no more events.
    pub(crate) fn follow(&mut self, events: &[Event], is_complete: bool) {
        for event in events {
            let Some(kv) = &event.kv else { continue };
            if kv.mod_revision > self.changed {
                self.complete(self.changed);
                self.changed = kv.mod_revision;
            }
            match event.r#type() {
                EventType::Put => self.put(kv),
                EventType::Delete => self.remove(&kv.key),
            }
        }
        if is_complete {
            self.complete(self.changed);
        }
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        let (revision, sum, keys, is_whole) = self.complete;
        Fingerprint { revision, keys: keys as u64, is_whole, digest: digest_of(sum) }
    }

    /// Whether this sample, which was just read at the revision of a fingerprint, has the keys of that fingerprint.
    pub(crate) fn has(&self, fingerprint: &Fingerprint) -> bool {
        let keys = usize::try_from(fingerprint.keys).unwrap_or(usize::MAX);
        let first = self.entries.values().take(keys);
        let sum = first.fold(0, |sum: u128, (hash, _)| sum.wrapping_add(*hash));
        let has_more = self.entries.len() > keys || self.is_full();
        digest_of(sum) == fingerprint.digest && !(fingerprint.is_whole && has_more)
    }
}

fn hash(bytes: &[u8]) -> u128 {
    let hash = digest(&SHA256, bytes);
    u128::from_be_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

fn digest_of(sum: u128) -> Vec<u8> {
    hash(&sum.to_be_bytes()).to_be_bytes().to_vec()
}
