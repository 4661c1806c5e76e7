//! Caches verified passwords briefly, so that a repeated login does not need bcrypt.
//!
//! ```text
//! login ──> digest ──cached?── yes ──> accept
//!                       └───── no ───> bcrypt ──correct──> insert
//! ```
//! Clients log in again when their tokens expire, and after a restart they all do so at once. A cache entry is an HMAC
//! of the password and its stored bcrypt hash. The HMAC key exists only in this process, so an entry is useless
//! elsewhere.
//!
//! An attacker who can read the process's memory could test passwords faster against an entry than against the bcrypt
//! hash. The cache therefore holds only recent logins, and only for a short time. Every new auth store revision clears
//! it, because a password, user or role may have changed. Wrong passwords always go through bcrypt.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a digest stays cached after its last use. This is twice the default lifetime of a token.
const TTL: Duration = Duration::from_secs(600);
/// Maximum number of digests. Further passwords are not cached.
const CAPACITY: usize = 10_000;

/// A digest of a password and its bcrypt hash.
pub(super) type Digest = [u8; 32];

pub(super) struct PasswordCache {
    /// The HMAC key. It is created on the first login, because generating a process's first random numbers takes about
    /// 100 ms.
    key: LazyLock<hmac::Key>,
    state: Arc<Mutex<CacheState>>,
}

#[derive(Default)]
struct CacheState {
    /// The revision of the auth store at which the passwords were correct.
    revision: u64,
    expires_at: HashMap<Digest, Instant>,
    /// Whether the task that removes expired digests is running.
    has_sweeper: bool,
}

impl PasswordCache {
    pub(super) fn new() -> Self {
        let key = || {
            let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
            key.expect("the system's random number generator works")
        };
        Self { key: LazyLock::new(key), state: Arc::default() }
    }

    /// The digest of a password and its bcrypt hash. `password` is only the part that bcrypt uses.
    pub(super) fn digest(&self, password: &[u8], hash: &[u8]) -> Digest {
        let mut context = hmac::Context::with_key(&self.key);
        context.update(&(hash.len() as u64).to_be_bytes());
        context.update(hash);
        context.update(password);
        context.sign().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// Whether the password is known to be correct at this revision.
    pub(super) fn contains(&self, digest: &Digest, revision: u64) -> bool {
        let mut state = self.state.lock();
        let now = Instant::now();
        if state.revision != revision {
            return false;
        }
        match state.expires_at.get_mut(digest) {
            Some(expires_at) if now < *expires_at => {
                *expires_at = now + TTL;
                true
            }
            _ => false,
        }
    }

    /// Remembers a password that was correct at `revision`. Call this inside a runtime.
    pub(super) fn insert(&self, digest: Digest, revision: u64) {
        let mut state = self.state.lock();
        if revision > state.revision {
            state.reset(revision);
        }
        if revision < state.revision || state.expires_at.len() >= CAPACITY {
            return;
        }
        state.expires_at.insert(digest, Instant::now() + TTL);
        if !std::mem::replace(&mut state.has_sweeper, true) {
            tokio::spawn(sweep(Arc::clone(&self.state)));
        }
    }

    /// Removes all digests, because the auth store has a new revision.
    pub(super) fn invalidate(&self, revision: u64) {
        self.state.lock().reset(revision);
    }
}

impl CacheState {
    fn reset(&mut self, revision: u64) {
        self.revision = revision;
        self.expires_at.clear();
    }
}

/// Removes expired digests. Ends when there are no digests left.
async fn sweep(state: Arc<Mutex<CacheState>>) {
    loop {
        tokio::time::sleep(TTL / 10).await;
        let mut state = state.lock();
        let now = Instant::now();
        state.expires_at.retain(|_, expires_at| now < *expires_at);
        if state.expires_at.is_empty() {
            state.has_sweeper = false;
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn cached_password_is_valid_only_for_its_auth_revision_and_expires_when_idle() {
        let cache = PasswordCache::new();
        let correct = cache.digest(b"secret", b"hash");
        assert!(!cache.contains(&correct, 0));
        cache.insert(correct, 7);
        assert!(cache.contains(&correct, 7) && !cache.contains(&correct, 8));
        for (password, hash) in [("Secret", "hash"), ("secret", "hasH"), ("ecret", "hashs")] {
            let other = cache.digest(password.as_bytes(), hash.as_bytes());
            assert!(!cache.contains(&other, 7), "{password} {hash}");
        }
        for _ in 0..3 {
            tokio::time::advance(TTL - Duration::from_secs(1)).await;
            assert!(cache.contains(&correct, 7), "each login extends the cache entry's lifetime");
        }
        tokio::time::advance(TTL).await;
        assert!(!cache.contains(&correct, 7));
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn expired_or_invalidated_entries_are_removed_from_memory() {
        let cache = PasswordCache::new();
        let cached_count = || cache.state.lock().expires_at.len();
        let digest = cache.digest(b"secret", b"hash");
        for revision in [7, 8] {
            cache.insert(digest, revision);
            assert_eq!(cached_count(), 1);
            tokio::time::sleep(TTL * 2).await;
            assert_eq!(cached_count(), 0);
        }
        cache.insert(digest, 8);
        cache.invalidate(9);
        assert_eq!(cached_count(), 0);
        // Simulate a password check that started before the change.
        cache.insert(digest, 8);
        assert_eq!(cached_count(), 0);
    }

    #[tokio::test(flavor = "current_thread")]
    async fn each_cache_uses_a_different_digest_key() {
        let digest = |cache: PasswordCache| cache.digest(b"secret", b"hash");
        assert_ne!(digest(PasswordCache::new()), digest(PasswordCache::new()));
    }
}
