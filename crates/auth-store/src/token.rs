//! Simple tokens. A token has a random prefix, a dot, and the index that the member had applied at the login.
//!
//! Only the prefix identifies the token, because the index depends on the member that served the login. Tokens exist
//! only in the memory of this member. A token becomes invalid when it has not been used for its TTL, when the password
//! of its user changes, or when the user is deleted. Disabling authentication invalidates all tokens.

use std::collections::HashMap;
use std::time::Duration;

/// Default time after its last use at which a token expires.
pub const SIMPLE_TOKEN_TTL: Duration = Duration::from_secs(300);

/// Length of a token's random prefix.
pub const TOKEN_LETTERS: usize = 16;

/// Largest number of tokens. Each takes about 200 bytes. With more, the token that would expire first is removed, and
/// its user has to log in again.
pub const TOKENS_MAX: usize = 1 << 20;

/// Time between two searches for expired tokens.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

const ALPHABET: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";

/// Converts random bytes to the prefix of a token. None if too few of the bytes can be used: some are skipped so that
/// all letters are equally likely.
pub fn letters(random: &[u8]) -> Option<String> {
    let whole = 256 / ALPHABET.len() * ALPHABET.len();
    let fair = random.iter().map(|byte| usize::from(*byte)).filter(|byte| *byte < whole);
    let text: String =
        fair.map(|byte| char::from(ALPHABET[byte % ALPHABET.len()])).take(TOKEN_LETTERS).collect();
    (text.len() == TOKEN_LETTERS).then_some(text)
}

/// Splits a token into its prefix and its index. A member knows the token only when it has applied an entry after that
/// index. None if the text is not a token.
pub fn token_parts(token: &str) -> Option<(&str, u64)> {
    let (letters, index) = token.split_once('.')?;
    let digits = !index.is_empty() && index.bytes().all(|byte| byte.is_ascii_digit());
    if digits { Some((letters, index.parse().ok()?)) } else { None }
}

/// The tokens that this member knows, by prefix. All times are durations since the same instant.
#[derive(Default)]
pub struct SimpleTokens {
    ttl: Duration,
    known: HashMap<String, Token>,
    next_sweep: Duration,
}

struct Token {
    username: String,
    ends: Duration,
}

impl SimpleTokens {
    /// Without tokens. A token expires `ttl` after its last use.
    pub fn new(ttl: Duration) -> Self {
        Self { ttl, ..Self::default() }
    }

    /// Adds a token.
    pub fn assign(&mut self, letters: String, username: &str, now: Duration) {
        if now >= self.next_sweep {
            self.known.retain(|_, token| token.ends > now);
            self.next_sweep = now + SWEEP_INTERVAL;
        }
        if self.known.len() >= TOKENS_MAX {
            self.forget_oldest();
        }
        let ends = now.saturating_add(self.ttl);
        self.known.insert(letters, Token { username: username.to_owned(), ends });
    }

    /// Returns the user of a token, and counts as a use of it.
    pub fn user_of(&mut self, letters: &str, now: Duration) -> Option<String> {
        let token = self.known.get_mut(letters).filter(|token| token.ends > now)?;
        token.ends = now.saturating_add(self.ttl);
        Some(token.username.clone())
    }

    /// Removes all tokens of a user.
    pub fn forget_user(&mut self, username: &str) {
        self.known.retain(|_, token| token.username != username);
    }

    /// Removes all tokens.
    pub fn forget_all(&mut self) {
        self.known = HashMap::new();
    }

    fn forget_oldest(&mut self) {
        let oldest = self.known.iter().min_by_key(|(_, token)| token.ends);
        if let Some(name) = oldest.map(|(name, _)| name.clone()) {
            self.known.remove(&name);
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
    fn a_token_lives_on_while_it_is_used() {
        let mut tokens = SimpleTokens::new(seconds(10));
        tokens.assign("t1".to_owned(), "alice", seconds(0));
        assert_eq!(tokens.user_of("t1", seconds(9)).as_deref(), Some("alice"));
        assert_eq!(tokens.user_of("t1", seconds(18)).as_deref(), Some("alice"));
        assert_eq!(tokens.user_of("t1", seconds(28)), None);
        assert_eq!(tokens.user_of("t2", seconds(1)), None);
    }

    #[test]
    fn tokens_that_have_ended_take_no_memory_for_long() {
        let mut tokens = SimpleTokens::new(seconds(10));
        tokens.assign("old1".to_owned(), "alice", seconds(0));
        tokens.assign("new2".to_owned(), "alice", seconds(11));
        assert_eq!(tokens.known.len(), 1);
    }

    #[test]
    fn tokens_end_with_their_user_or_all_at_once() {
        let mut tokens = SimpleTokens::new(seconds(10));
        for (token, user) in [("a1", "alice"), ("a2", "alice"), ("b3", "bob")] {
            tokens.assign(token.to_owned(), user, seconds(0));
        }
        tokens.forget_user("alice");
        assert_eq!(tokens.user_of("a1", seconds(1)), None);
        assert_eq!(tokens.user_of("a2", seconds(1)), None);
        assert_eq!(tokens.user_of("b3", seconds(1)).as_deref(), Some("bob"));
        tokens.forget_all();
        assert_eq!(tokens.user_of("b3", seconds(1)), None);
    }

    #[test]
    fn the_index_of_a_token_is_decimal_behind_one_dot() {
        assert_eq!(token_parts("abc.17"), Some(("abc", 17)));
        assert_eq!(token_parts(".0"), Some(("", 0)));
        assert_eq!(token_parts("abc.18446744073709551615"), Some(("abc", u64::MAX)));
        for token in ["abc", "", ".", "abc.", "a.b.1", "a.1.", "abc.+1", "abc.-1", "abc.1 "] {
            assert_eq!(token_parts(token), None, "{token:?}");
        }
        assert_eq!(token_parts("abc.18446744073709551616"), None);
    }

    #[test]
    fn letters_are_drawn_without_favour() {
        let all: Vec<u8> = (0..=255).collect();
        assert_eq!(letters(&all).unwrap(), "abcdefghijklmnop");
        assert_eq!(letters(&[208; 64]), None, "a byte that would favour the first letters");
        assert_eq!(letters(&[51; 16]).unwrap(), "Z".repeat(16));
        assert_eq!(letters(&[51; 15]), None);
    }
}
