//! Simple tokens. A token consists of a random prefix, a dot, and the member's applied index at the time of the login.
//!
//! Only the prefix identifies the token, because the index depends on the member that served the login. Tokens exist
//! only in the memory of this member. A token becomes invalid when it has not been used for its TTL, when the password
//! of its user changes, or when the user is deleted. Disabling authentication invalidates all tokens.

use std::collections::HashMap;
use std::time::Duration;

/// Default time after its last use at which a token expires.
pub const SIMPLE_TOKEN_TTL: Duration = Duration::from_secs(300);

/// Length of a token's random prefix.
pub const TOKEN_PREFIX_LEN: usize = 16;

/// Maximum number of tokens, at about 200 bytes each. Beyond this, the token closest to expiry is evicted, and its user
/// must log in again.
pub const TOKENS_MAX: usize = 1 << 20;

/// Minimum interval between sweeps for expired tokens.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

const ALPHABET: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";

/// Converts random bytes to a token prefix. Some byte values are skipped, so that all letters are equally likely.
/// Returns `None` if too few bytes remain.
pub fn prefix_from_random(random: &[u8]) -> Option<String> {
    let unbiased_limit = 256 / ALPHABET.len() * ALPHABET.len();
    let unbiased =
        random.iter().map(|byte| usize::from(*byte)).filter(|byte| *byte < unbiased_limit);
    let text: String = unbiased
        .map(|byte| char::from(ALPHABET[byte % ALPHABET.len()]))
        .take(TOKEN_PREFIX_LEN)
        .collect();
    (text.len() == TOKEN_PREFIX_LEN).then_some(text)
}

/// Splits a token into its prefix and its raft index, or returns `None` if it is malformed. A member recognizes the
/// token only once it has applied an entry after that index.
pub fn split_token(token: &str) -> Option<(&str, u64)> {
    let (prefix, index) = token.split_once('.')?;
    let digits = !index.is_empty() && index.bytes().all(|byte| byte.is_ascii_digit());
    if digits { Some((prefix, index.parse().ok()?)) } else { None }
}

/// The tokens that this member knows, by prefix. All times are durations since the same instant.
#[derive(Clone, Default)]
pub struct SimpleTokens {
    ttl: Duration,
    /// A limit below [`TOKENS_MAX`].
    limit: Option<usize>,
    by_prefix: HashMap<String, Token>,
    next_sweep: Duration,
}

#[derive(Clone)]
struct Token {
    username: String,
    expires_at: Duration,
}

impl SimpleTokens {
    /// Creates an empty table. A token expires `ttl` after its last use.
    pub fn new(ttl: Duration) -> Self {
        Self { ttl, ..Self::default() }
    }

    /// Lowers the maximum number of tokens.
    pub fn set_limit(&mut self, tokens: usize) {
        self.limit = Some(tokens.min(TOKENS_MAX));
    }

    /// Adds a token.
    pub fn assign(&mut self, prefix: String, username: &str, now: Duration) {
        if now >= self.next_sweep {
            self.by_prefix.retain(|_, token| token.expires_at > now);
            self.next_sweep = now + SWEEP_INTERVAL;
        }
        if self.by_prefix.len() >= self.limit.unwrap_or(TOKENS_MAX) {
            self.evict_oldest();
        }
        let expires_at = now.saturating_add(self.ttl);
        self.by_prefix.insert(prefix, Token { username: username.to_owned(), expires_at });
    }

    /// Returns the token's user and refreshes the token's expiry.
    pub fn lookup_user(&mut self, prefix: &str, now: Duration) -> Option<String> {
        let token = self.by_prefix.get_mut(prefix).filter(|token| token.expires_at > now)?;
        token.expires_at = now.saturating_add(self.ttl);
        Some(token.username.clone())
    }

    /// Removes all tokens of a user.
    pub fn invalidate_user(&mut self, username: &str) {
        self.by_prefix.retain(|_, token| token.username != username);
    }

    /// Keeps only the tokens of the users that `keep` accepts.
    pub fn retain_users(&mut self, keep: impl Fn(&str) -> bool) {
        self.by_prefix.retain(|_, token| keep(&token.username));
    }

    /// Converts the expiry times to a new clock. `offset` is the time between the start of the previous clock and the
    /// start of the new clock. Each token still expires at the same instant.
    pub fn change_clock(&mut self, offset: Duration) {
        self.next_sweep = Duration::ZERO;
        for token in self.by_prefix.values_mut() {
            token.expires_at = token.expires_at.saturating_sub(offset);
        }
    }

    /// Removes all tokens.
    pub fn clear(&mut self) {
        self.by_prefix = HashMap::new();
    }

    fn evict_oldest(&mut self) {
        let oldest = self.by_prefix.iter().min_by_key(|(_, token)| token.expires_at);
        if let Some(name) = oldest.map(|(name, _)| name.clone()) {
            self.by_prefix.remove(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn lowered_limit_evicts_the_token_that_is_unused_longest() {
        let mut tokens = SimpleTokens::new(seconds(10));
        tokens.set_limit(2);
        tokens.assign("used".into(), "u", seconds(0));
        tokens.assign("unused".into(), "u", seconds(1));
        tokens.lookup_user("used", seconds(2));
        tokens.assign("new".into(), "u", seconds(3));
        let known = ["used", "unused", "new"].map(|t| tokens.lookup_user(t, seconds(4)).is_some());
        assert_eq!(known, [true, false, true]);
    }

    #[test]
    fn token_use_extends_its_ttl() {
        let mut tokens = SimpleTokens::new(seconds(10));
        tokens.assign("t1".to_owned(), "alice", seconds(0));
        assert_eq!(tokens.lookup_user("t1", seconds(9)).as_deref(), Some("alice"));
        assert_eq!(tokens.lookup_user("t1", seconds(18)).as_deref(), Some("alice"));
        assert_eq!(tokens.lookup_user("t1", seconds(28)), None);
        assert_eq!(tokens.lookup_user("t2", seconds(1)), None);
    }

    #[test]
    fn clock_change_preserves_remaining_token_ttl() {
        let mut tokens = SimpleTokens::new(seconds(10));
        tokens.assign("ended".to_owned(), "alice", seconds(100));
        tokens.assign("live".to_owned(), "alice", seconds(105));
        tokens.change_clock(seconds(112));
        assert_eq!(tokens.lookup_user("ended", seconds(0)), None);
        assert_eq!(tokens.lookup_user("live", seconds(3)), None);
        assert_eq!(tokens.lookup_user("live", seconds(2)).as_deref(), Some("alice"));
    }

    #[test]
    fn expired_tokens_are_evicted_on_assign() {
        let mut tokens = SimpleTokens::new(seconds(10));
        tokens.assign("old1".to_owned(), "alice", seconds(0));
        tokens.assign("new2".to_owned(), "alice", seconds(11));
        assert_eq!(tokens.by_prefix.len(), 1);
    }

    #[test]
    fn tokens_are_invalidated_per_user_or_all_at_once() {
        let mut tokens = SimpleTokens::new(seconds(10));
        for (token, user) in [("a1", "alice"), ("a2", "alice"), ("b3", "bob")] {
            tokens.assign(token.to_owned(), user, seconds(0));
        }
        tokens.invalidate_user("alice");
        assert_eq!(tokens.lookup_user("a1", seconds(1)), None);
        assert_eq!(tokens.lookup_user("a2", seconds(1)), None);
        assert_eq!(tokens.lookup_user("b3", seconds(1)).as_deref(), Some("bob"));
        tokens.clear();
        assert_eq!(tokens.lookup_user("b3", seconds(1)), None);
    }

    #[test]
    fn split_token_requires_one_dot_and_decimal_index() {
        assert_eq!(split_token("abc.17"), Some(("abc", 17)));
        assert_eq!(split_token(".0"), Some(("", 0)));
        assert_eq!(split_token("abc.18446744073709551615"), Some(("abc", u64::MAX)));
        for token in ["abc", "", ".", "abc.", "a.b.1", "a.1.", "abc.+1", "abc.-1", "abc.1 "] {
            assert_eq!(split_token(token), None, "{token:?}");
        }
        assert_eq!(split_token("abc.18446744073709551616"), None);
    }

    #[test]
    fn token_prefix_has_no_modulo_bias() {
        let all_bytes: Vec<u8> = (0..=255).collect();
        assert_eq!(prefix_from_random(&all_bytes).unwrap(), "abcdefghijklmnop");
        assert_eq!(
            prefix_from_random(&[208; 64]),
            None,
            "bytes that would bias the prefix are rejected"
        );
        assert_eq!(prefix_from_random(&[51; 16]).unwrap(), "Z".repeat(16));
        assert_eq!(prefix_from_random(&[51; 15]), None);
    }
}
