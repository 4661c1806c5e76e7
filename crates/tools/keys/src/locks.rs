//! Recognises lock and election keys, for all tools that restore old keys into a running cluster.
//!
//! A restored lock blocks other clients and is never released. If a held lock's key is modified or deleted, two clients
//! may both believe that they hold the lock. etcd does not mark these keys, so they are identified by name or value.

use bytes::Bytes;
use etched_proto::mvccpb::KeyValue;

/// Words suggesting that a key is a single-key lock, as opposed to an entry in a lock queue.
const LOCK_WORDS: [&[u8]; 6] =
    [b"lock", b"locks", b"mutex", b"leader", b"election", b"leaderelection"];

/// Returns the lock's name if `key` is the entry of `lease` in a lock queue.
pub fn lock_name(key: &Bytes, lease: i64) -> Option<Bytes> {
    let slash = key.iter().rposition(|byte| *byte == b'/')?;
    let id = i64::from_str_radix(std::str::from_utf8(&key[slash + 1..]).ok()?, 16).ok()?;
    (id == lease && lease != 0).then(|| key.slice(..slash))
}

/// Whether a key's name contains one of `LOCK_WORDS`.
pub fn has_lock_word(key: &[u8]) -> bool {
    let is_lock_word =
        |word: &[u8]| LOCK_WORDS.iter().any(|lock_word| word.eq_ignore_ascii_case(lock_word));
    // Only the last word of a compound counts: `jobLock` is a lock, but `leaderBoard` is not.
    let is_same_word =
        |previous: &u8, next: &u8| previous.is_ascii_uppercase() || next.is_ascii_lowercase();
    let mut words = key
        .split(|byte| !byte.is_ascii_alphabetic())
        .filter_map(|segment| segment.chunk_by(is_same_word).next_back());
    // Kubernetes events have leases and can be named after any object.
    !key.starts_with(b"/registry/") && words.any(is_lock_word)
}

/// Whether a key has a lease and is named like a single-key lock or a lock queue entry.
pub(crate) fn is_named_like_lock(kv: &KeyValue) -> bool {
    kv.lease != 0 && (lock_name(&kv.key, kv.lease).is_some() || has_lock_word(&kv.key))
}

/// Like `is_named_like_lock`, but also matches any leased key whose value is empty or looks like a binary UUID, and the
/// Lease objects with which Kubernetes elects leaders.
pub fn may_be_lock(kv: &KeyValue) -> bool {
    let is_token = kv.value.is_empty() || (kv.value.len() == 16 && !kv.value.is_ascii());
    is_named_like_lock(kv)
        || (kv.lease != 0 && is_token)
        || kv.key.starts_with(b"/registry/leases/")
}
