//! Remembers correct passwords for some time, so that the next login with the same password needs no hashing.
//!
//! ```text
//! login ──> digest ──known?── yes ──> right
//!                      └───── no ───> bcrypt ──right──> keep
//! ```
//! Clients log in again when their tokens expire, and after a restart all clients do so at once. An entry is a digest
//! of the password and of its hash in the auth store. The key of the digest exists only in this process, so an entry is
//! useless elsewhere. Somebody who can read the memory of this process could test passwords faster against it than
//! against the bcrypt hash. So only passwords of recent logins are remembered, and only for a short time. Each new
//! revision of the auth store removes all entries, because it may have changed a password, a user or a role. Wrong
//! passwords are always hashed.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Time since the last login after which a password is hashed again. It is twice the lifetime of a token.
const KEPT_FOR: Duration = Duration::from_secs(600);
/// Largest number of digests. Further passwords are not remembered.
const KEPT_MAX: usize = 10_000;

/// A digest of a password and its bcrypt hash.
pub(super) type Digest = [u8; 32];

pub(super) struct Verified {
    /// The first login creates the key, because the first random numbers of a process take a tenth of a second.
    key: LazyLock<hmac::Key>,
    kept: Arc<Mutex<Cache>>,
}

#[derive(Default)]
struct Cache {
    /// The revision of the auth store at which the passwords were correct.
    revision: u64,
    until: HashMap<Digest, Instant>,
    /// Whether a task removes expired digests.
    is_swept: bool,
}

impl Verified {
    pub(super) fn new() -> Self {
        let key = || {
            let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
            key.expect("the system has random numbers")
        };
        Self { key: LazyLock::new(key), kept: Arc::default() }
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
    pub(super) fn holds(&self, digest: &Digest, revision: u64) -> bool {
        let mut kept = self.kept.lock();
        let now = Instant::now();
        if kept.revision != revision {
            return false;
        }
        match kept.until.get_mut(digest) {
            Some(until) if now < *until => {
                *until = now + KEPT_FOR;
                true
            }
            _ => false,
        }
    }

    /// Remembers a password that was correct at `revision`. Call this inside a runtime.
    pub(super) fn keep(&self, digest: Digest, revision: u64) {
        let mut kept = self.kept.lock();
        if revision > kept.revision {
            kept.begin(revision);
        }
        if revision < kept.revision || kept.until.len() >= KEPT_MAX {
            return;
        }
        kept.until.insert(digest, Instant::now() + KEPT_FOR);
        if !std::mem::replace(&mut kept.is_swept, true) {
            tokio::spawn(sweep(Arc::clone(&self.kept)));
        }
    }

    /// Removes all digests, because the auth store has a new revision.
    pub(super) fn forget(&self, revision: u64) {
        self.kept.lock().begin(revision);
    }
}

impl Cache {
    fn begin(&mut self, revision: u64) {
        self.revision = revision;
        self.until.clear();
    }
}

/// Removes expired digests. Ends when there are no digests left.
async fn sweep(kept: Arc<Mutex<Cache>>) {
    loop {
        tokio::time::sleep(KEPT_FOR / 10).await;
        let (mut kept, now) = (kept.lock(), Instant::now());
        kept.until.retain(|_, until| now < *until);
        if kept.until.is_empty() {
            kept.is_swept = false;
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn a_password_is_known_until_the_store_changes_or_nobody_logs_in_for_long() {
        let verified = Verified::new();
        let right = verified.digest(b"secret", b"hash");
        assert!(!verified.holds(&right, 0));
        verified.keep(right, 7);
        assert!(verified.holds(&right, 7) && !verified.holds(&right, 8));
        for (password, hash) in [("Secret", "hash"), ("secret", "hasH"), ("ecret", "hashs")] {
            let other = verified.digest(password.as_bytes(), hash.as_bytes());
            assert!(!verified.holds(&other, 7), "{password} {hash}");
        }
        for _ in 0..3 {
            tokio::time::advance(KEPT_FOR - Duration::from_secs(1)).await;
            assert!(verified.holds(&right, 7), "each login gives it more time");
        }
        tokio::time::advance(KEPT_FOR).await;
        assert!(!verified.holds(&right, 7));
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn nothing_stays_in_memory_when_its_time_is_over_or_the_store_has_changed() {
        let verified = Verified::new();
        let left = || verified.kept.lock().until.len();
        let digest = verified.digest(b"secret", b"hash");
        for revision in [7, 8] {
            verified.keep(digest, revision);
            assert_eq!(left(), 1);
            tokio::time::sleep(KEPT_FOR * 2).await;
            assert_eq!(left(), 0);
        }
        verified.keep(digest, 8);
        verified.forget(9);
        assert_eq!(left(), 0);
        // This check had started before the change.
        verified.keep(digest, 8);
        assert_eq!(left(), 0);
    }

    #[tokio::test(flavor = "current_thread")]
    async fn another_process_has_another_key() {
        let digest = |verified: Verified| verified.digest(b"secret", b"hash");
        assert_ne!(digest(Verified::new()), digest(Verified::new()));
    }
}
