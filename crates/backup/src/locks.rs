//! Recognises the keys of locks and elections, for all tools that put old keys into a running cluster.
//!
//! A lock that comes back blocks other clients, and nobody releases it. If the key of a held lock is changed or deleted,
//! two clients can believe that they hold it. Nothing in the store marks such a key, so its name or its value must tell.

use bytes::Bytes;
use etched_proto::mvccpb::KeyValue;

/// Words in the key of a lock without a queue.
const LOCK_WORDS: [&[u8]; 6] =
    [b"lock", b"locks", b"mutex", b"leader", b"election", b"leaderelection"];

/// The name of the lock, if the key is that of `lease` in one.
pub fn lock_name(key: &Bytes, lease: i64) -> Option<Bytes> {
    let slash = key.iter().rposition(|byte| *byte == b'/')?;
    let id = i64::from_str_radix(std::str::from_utf8(&key[slash + 1..]).ok()?, 16).ok()?;
    (id == lease && lease != 0).then(|| key.slice(..slash))
}

/// Whether a key is named like a lock without a queue.
pub fn has_lock_word(key: &[u8]) -> bool {
    let is_of_lock = |word: &[u8]| LOCK_WORDS.iter().any(|known| word.eq_ignore_ascii_case(known));
    // Of joined words the last one counts: a `jobLock` is a lock, but a `leaderBoard` is not.
    let is_same_word = |one: &u8, next: &u8| one.is_ascii_uppercase() || next.is_ascii_lowercase();
    let mut words = key
        .split(|byte| !byte.is_ascii_alphabetic())
        .filter_map(|letters| letters.chunk_by(is_same_word).next_back());
    // Events of Kubernetes have leases, and the names of any objects.
    !key.starts_with(b"/registry/") && words.any(is_of_lock)
}

/// Whether a key has a lease, and the name of a lock of either kind.
pub fn is_named_like_lock(kv: &KeyValue) -> bool {
    kv.lease != 0 && (lock_name(&kv.key, kv.lease).is_some() || has_lock_word(&kv.key))
}

/// Also true for what may be a lock with any name. Such a lock has no value, or the bytes of a UUID.
pub fn may_be_lock(kv: &KeyValue) -> bool {
    let is_token = kv.value.is_empty() || (kv.value.len() == 16 && !kv.value.is_ascii());
    is_named_like_lock(kv) || (kv.lease != 0 && is_token)
}
