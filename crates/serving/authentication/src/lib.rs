//! Authenticates callers by password, token or client certificate. Shared by all threads of a member.
//!
//! `etched_permissions` holds the users and decides what each may do.
//!
//! ```text
//! a call ──> Credentials ──caller()──> Caller ──> header of its entry ──> apply: authorize again, then execute
//!                           tokens       └──────> authorize immediately: reads, watches, member-local requests
//! Authenticate, UserAdd by root ──> Passwords (other threads)  ──> proposal without the password
//!          a recently verified password ──> PasswordCache ─────────────^
//! ```
//! As in etcd, writes to keys are authorized during apply, in raft log order, using the auth revision at which the
//! caller was authenticated. All other requests are authorized where they are served.
//!
//! Invariant: the server log contains no password, hash or token. The raft log contains no plaintext password.

mod after_apply;
mod config;
mod credentials;
mod jwt;
mod key;
mod password_cache;
mod passwords;
mod workers;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use etched_apply::error::Error;
use etched_apply::users::Users;
use etched_permissions::{Action, Caller, LeaseKeys, Password, SimpleTokens, split_token};
use parking_lot::Mutex;

pub use after_apply::SavedTokens;
pub use config::{AuthConfig, JwtOptions, TokenKind};
use credentials::fingerprint;
pub use credentials::{Credentials, HasCredentials, NoCredentials};
pub use jwt::Issuer;
use jwt::{Claims, Jwt};
pub use key::KeyError;
pub use passwords::Passwords;
use workers::WorkerPool;

/// Number of random bytes to generate per attempt to build a token prefix. One attempt is almost always enough.
const TOKEN_RANDOM_BYTES: usize = 64;

/// Authentication and authorization of one member.
pub struct Auth {
    users: Arc<Users>,
    tokens: TokenProvider,
    issuer: Issuer,
    /// Hashes and checks passwords.
    pub passwords: Passwords,
    /// Signs tokens.
    signing: WorkerPool,
}

/// Makes and checks the tokens of one kind.
pub enum TokenProvider {
    /// There are no tokens.
    Off,
    /// Random tokens. Each member registers a token when it applies the login entry.
    Simple(Mutex<SimpleTokens>),
    /// Signed tokens.
    Jwt(Arc<Jwt>),
}

impl TokenProvider {
    /// Loads the keys for the configured token kind. The keys may be invalid, so call this before startup modifies
    /// anything on disk.
    ///
    /// # Errors
    /// [`KeyError`] if tokens cannot be signed or verified.
    pub fn new(config: &AuthConfig) -> Result<Self, KeyError> {
        Ok(match &config.token {
            TokenKind::Off => Self::Off,
            TokenKind::Simple => {
                // etcd logs a warning here. Debug level is enough, because the token is random and known only to the
                // members.
                tracing::debug!("simple token is not cryptographically signed");
                Self::Simple(Mutex::new(SimpleTokens::new(config.token_ttl)))
            }
            TokenKind::Jwt(options) => Self::Jwt(Arc::new(Jwt::new(options.clone())?)),
        })
    }
}

/// Keeps the JWT keys across the restarts within a process, because their files may have become unusable. Clones share
/// the keys.
#[derive(Clone, Default)]
pub struct TokenKeys(Arc<OnceLock<Arc<Jwt>>>);

impl TokenKeys {
    /// Like [`TokenProvider::new`], but loads the keys only once.
    ///
    /// # Errors
    /// As [`TokenProvider::new`].
    pub fn provider(&self, config: &AuthConfig) -> Result<TokenProvider, KeyError> {
        if let Some(jwt) = self.0.get() {
            return Ok(TokenProvider::Jwt(Arc::clone(jwt)));
        }
        let provider = TokenProvider::new(config)?;
        if let TokenProvider::Jwt(jwt) = &provider {
            self.0.get_or_init(|| Arc::clone(jwt));
        }
        Ok(provider)
    }
}

impl Auth {
    /// `users` is the replicated state that the applier changes.
    pub fn new(
        tokens: TokenProvider,
        config: &AuthConfig,
        users: Arc<Users>,
        issuer: Issuer,
    ) -> Self {
        Self {
            users,
            tokens,
            issuer,
            passwords: Passwords::new(config.bcrypt_cost),
            signing: WorkerPool::new("tokens", 1, 0),
        }
    }

    /// The replicated users and roles.
    pub fn users(&self) -> &Arc<Users> {
        &self.users
    }

    /// Whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.users.is_enabled()
    }

    /// Revision of the auth store.
    pub fn revision(&self) -> u64 {
        self.users.revision()
    }

    /// Identifies the caller by its token or certificate. The caller is anonymous while authentication is disabled.
    /// `now` returns the time since the member started.
    ///
    /// # Errors
    /// [`Error::InvalidAuthToken`] if the token is invalid, even if the call also has a valid certificate.
    pub fn caller(
        &self,
        credentials: &Credentials,
        now: impl FnOnce() -> Duration,
    ) -> Result<Caller, Error> {
        let Some(fields) = credentials.0.as_ref().filter(|_| self.is_enabled()) else {
            return Ok(Caller::default());
        };
        let revision = self.revision();
        let Some(token) = &fields.token else {
            let name = fields.common_name.as_deref();
            let caller = name
                .and_then(|name| Caller::from_certificate(name, fields.through_gateway, revision));
            return Ok(caller.unwrap_or_default());
        };
        let text = std::str::from_utf8(token.as_bytes()).ok().map(strip_bearer_prefix);
        text.and_then(|text| self.caller_from_token(text, revision, now)).ok_or_else(|| {
            let fingerprint = fingerprint(token.as_bytes());
            tracing::warn!("token-fingerprint" = fingerprint, "invalid auth token");
            Error::InvalidAuthToken
        })
    }

    /// Returns the caller's name for logging: the token's user or the certificate's common name. The common name is
    /// used even while authentication is disabled. Returns an empty string for an invalid token.
    pub fn caller_name(&self, credentials: &Credentials, now: impl FnOnce() -> Duration) -> String {
        let Some(fields) = &credentials.0 else { return String::new() };
        let Some(token) = fields.token.as_ref().filter(|_| self.is_enabled()) else {
            return fields.common_name.clone().unwrap_or_default();
        };
        let text = std::str::from_utf8(token.as_bytes()).ok().map(strip_bearer_prefix);
        let caller = text.and_then(|text| self.caller_from_token(text, self.revision(), now));
        caller.unwrap_or_default().username
    }

    fn caller_from_token(
        &self,
        token: &str,
        revision: u64,
        now: impl FnOnce() -> Duration,
    ) -> Option<Caller> {
        match &self.tokens {
            TokenProvider::Off => None,
            TokenProvider::Simple(tokens) => {
                let (prefix, _) = split_token(token)?;
                let username = tokens.lock().lookup_user(prefix, now())?;
                Some(Caller { username, revision })
            }
            TokenProvider::Jwt(jwt) => {
                let claims = jwt.verify(token)?;
                (!claims.has_other_password(&self.users, self.issuer)).then_some(claims.caller)
            }
        }
    }

    /// Whether the caller's token may have been issued by an entry after `applied`, the last applied index. If so, the
    /// local member cannot yet tell whether the token is valid.
    pub fn is_token_ahead(
        &self,
        credentials: &Credentials,
        applied: u64,
        now: impl FnOnce() -> Duration,
    ) -> bool {
        let fields = credentials.0.as_ref().filter(|_| self.is_enabled());
        let token = fields.and_then(|fields| fields.token.as_ref());
        let text = token.and_then(|token| token.to_str().ok()).unwrap_or_default();
        let text = strip_bearer_prefix(text);
        match &self.tokens {
            TokenProvider::Off => false,
            TokenProvider::Simple(tokens) => split_token(text).is_some_and(|(prefix, index)| {
                index >= applied && tokens.lock().lookup_user(prefix, now()).is_none()
            }),
            TokenProvider::Jwt(_) => Claims::unverified(text).is_some_and(|claims| {
                claims.caller.revision > self.revision()
                    && claims.has_other_password(&self.users, self.issuer)
            }),
        }
    }

    /// Checks that `caller` has permission for `action`.
    ///
    /// # Errors
    /// The reason why the action is denied.
    pub fn authorize(
        &self,
        caller: &Caller,
        action: Action<'_>,
        leases: &impl LeaseKeys,
    ) -> Result<(), Error> {
        self.users.authorize(caller, action, leases)
    }

    /// The stored password of a user.
    ///
    /// # Errors
    /// [`Error::AuthNotEnabled`], [`Error::NoPasswordUser`].
    pub fn password(&self, username: &str) -> Result<Password, Error> {
        self.users.password(username)
    }

    /// Whether the JWT key files have changed and cannot be loaded, so that the next start would fail.
    pub fn has_unusable_key_files(&self) -> bool {
        matches!(&self.tokens, TokenProvider::Jwt(jwt) if jwt.has_unusable_files())
    }

    /// A random prefix for a simple token that is about to be proposed. Empty for other kinds of tokens.
    pub fn generate_token_prefix(&self) -> String {
        if !matches!(self.tokens, TokenProvider::Simple(_)) {
            return String::new();
        }
        loop {
            let mut random = [0; TOKEN_RANDOM_BYTES];
            SystemRandom::new()
                .fill(&mut random)
                .expect("the system's random number generator works");
            if let Some(prefix) = etched_permissions::prefix_from_random(&random) {
                return prefix;
            }
        }
    }

    /// Returns the token for an applied login: `assigned` for simple tokens, otherwise a newly signed token.
    ///
    /// Signing uses a dedicated thread. The password threads are unsuitable because their queue can be long, and the
    /// threads for large reads because they may wait for each other. One thread is enough, since a signature takes a
    /// hundredth of the time of a password hash.
    ///
    /// # Errors
    /// [`Error::VerifyOnly`], [`Error::TooManyRequests`], [`Error::Stopped`]; [`Error::AuthFailed`] if tokens are
    /// disabled; [`Error::AuthOldRevision`] if users or roles have changed since `revision`.
    pub async fn token(
        &self,
        username: String,
        assigned: String,
        revision: u64,
    ) -> Result<String, Error> {
        match &self.tokens {
            TokenProvider::Off => Err(Error::AuthFailed),
            TokenProvider::Simple(_) => Ok(assigned),
            TokenProvider::Jwt(jwt) => {
                let password = self.password(&username)?;
                // A later hash may belong to another password than the one that was checked.
                let hash = password.hash.filter(|_| password.revision == revision);
                let hash = hash.ok_or(Error::AuthOldRevision)?;
                let jwt = Arc::clone(jwt);
                let issuer = self.issuer;
                self.signing.run(move || jwt.sign(&username, revision, &hash, issuer)).await?
            }
        }
    }

    /// Lowers the number of simple tokens that this member keeps.
    pub fn limit_tokens(&self, count: usize) {
        if let TokenProvider::Simple(tokens) = &self.tokens {
            tokens.lock().set_limit(count);
        }
    }

    /// Removes the tokens added during WAL replay, because the WAL does not record when they were last used.
    pub fn clear_tokens(&self) {
        if let TokenProvider::Simple(tokens) = &self.tokens {
            tokens.lock().clear();
        }
    }
}

/// Extracts the token from an `authorization` header value.
fn strip_bearer_prefix(text: &str) -> &str {
    text.strip_prefix("Bearer ").unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_signed_while_all_password_and_read_threads_are_busy() {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build();
        runtime.expect("the runtime builds").block_on(signed_concurrently());
    }

    fn store_with_root() -> etched_permissions::Store {
        // The encoded user has the name and the role root.
        let user = b"\x0a\x04root\x1a\x04root".to_vec().into();
        let enabled = vec![1].into();
        etched_permissions::Store::restore([("authEnabled", enabled)], [("root", user)], [])
            .expect("the rows are valid")
    }

    #[test]
    fn other_hash_at_the_same_revision_is_tolerated_only_from_a_peer() {
        let directory = tempfile::tempdir().unwrap();
        let key = directory.path().join("key");
        std::fs::write(&key, "secret").unwrap();
        let jwt = Jwt::new(JwtOptions {
            sign_method: "HS256".to_owned(),
            private_key: Some(key),
            public_key: None,
            ttl: Duration::from_secs(60),
        })
        .unwrap();
        let users = Users::new(store_with_root());
        let local = Issuer { cluster_id: u64::MAX, member_id: 1 };
        let is_rejected = |issuer| {
            let token = jwt.sign("root", users.revision(), b"other", issuer).unwrap();
            jwt.verify(&token).unwrap().has_other_password(&users, local)
        };
        let peer = Issuer { member_id: 2, ..local };
        let stranger = Issuer { cluster_id: 7, ..peer };
        assert_eq!([local, stranger, peer].map(is_rejected), [true, true, false]);
    }

    async fn signed_concurrently() {
        let directory = tempfile::tempdir().expect("the temporary directory can be created");
        let key = directory.path().join("key");
        std::fs::write(&key, "secret").expect("the write succeeds");
        let options = JwtOptions {
            sign_method: "HS256".to_owned(),
            private_key: Some(key),
            public_key: None,
            ttl: Duration::from_secs(60),
        };
        let config = AuthConfig { token: TokenKind::Jwt(options), ..AuthConfig::default() };
        let users = Arc::new(Users::new(store_with_root()));
        let auth = Auth::new(
            TokenProvider::new(&config).expect("the signing key is valid"),
            &config,
            users,
            Issuer::default(),
        );
        let busy = auth.passwords.occupy(passwords::tests::threads()).await;
        let (gate, opened) = std::sync::mpsc::channel::<()>();
        let reading = tokio::task::spawn_blocking(move || opened.recv());
        let token = auth.token("root".to_owned(), String::new(), auth.revision()).await;
        assert!(token.is_ok_and(|token| token.split('.').count() == 3));
        drop((busy, gate));
        assert!(reading.await.is_ok());
    }
}
