//! JSON Web Tokens in etcd's format.
//!
//! The `jsonwebtoken` crate is not used because it lacks ES512, which etcd supports.
//!
//! A token contains the user name, the auth store's revision at login, and an expiry time. Members verify tokens with
//! the public key, so they need not store them. The key files are reloaded when they change. If the new files are
//! invalid, the old keys remain in use.
//!
//! etched adds a digest of the user's password hash, which etcd ignores. The hash has a random salt, so the digest ends
//! with the password or the user, and reveals nothing about the password.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use etched_apply::error::Error;
use etched_apply::users::Users;
use etched_permissions::Caller;
use etched_system::FileThread;
use parking_lot::{Mutex, RwLock};
use serde_json::{Value, json};

use super::JwtOptions;
use super::key::{Key, KeyError, Method};

/// Minimum interval between checks for changed key files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The name of the claim with the [`password_digest`].
const PASSWORD_CLAIM: &str = "pwd";

/// The name of the claim with the [`Issuer`].
const ISSUER_CLAIM: &str = "by";

/// The member that issues a token.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Issuer {
    /// The ID of its cluster.
    pub cluster_id: u64,
    /// Its own ID.
    pub member_id: u64,
}

impl Issuer {
    /// JSON numbers cannot hold an ID, so the claim is a text.
    fn claim(self) -> String {
        format!("{:x}/{:x}", self.cluster_id, self.member_id)
    }

    fn from_claim(claim: &str) -> Option<Self> {
        let (cluster, member) = claim.split_once('/')?;
        let id = |text| u64::from_str_radix(text, 16).ok();
        Some(Self { cluster_id: id(cluster)?, member_id: id(member)? })
    }
}

/// What a token says about its user.
pub(super) struct Claims {
    pub(super) caller: Caller,
    /// None in a token of etcd.
    password_digest: Option<String>,
    /// None in a token of etcd.
    issuer: Option<Issuer>,
}

impl Claims {
    /// Reads the claims of `token` without checking that it is valid.
    pub(super) fn unverified(token: &str) -> Option<Self> {
        Self::from_json(&decode(token.split('.').nth(1)?)?)
    }

    fn from_json(claims: &Value) -> Option<Self> {
        let username = claims.get("username")?.as_str()?.to_owned();
        let caller = Caller { username, revision: claims.get("revision")?.as_f64()? as u64 };
        let password_digest = claims.get(PASSWORD_CLAIM).and_then(Value::as_str).map(str::to_owned);
        let issuer = claims.get(ISSUER_CLAIM).and_then(Value::as_str).and_then(Issuer::from_claim);
        Some(Self { caller, password_digest, issuer })
    }

    /// Whether the token was issued for another password than the one in `users`, or for a user who is not there.
    pub(super) fn has_other_password(&self, users: &Users, local: Issuer) -> bool {
        let Caller { username, revision } = &self.caller;
        // A peer's hash may differ although nothing has changed, because each member of etcd 3.4 used its own salt.
        let is_peer = |issuer: Issuer| issuer != local && issuer.cluster_id == local.cluster_id;
        let is_current = *revision == users.revision() && self.issuer.is_some_and(is_peer);
        let digest = self.password_digest.as_ref().filter(|_| !is_current);
        digest.is_some_and(|digest| {
            let hash = users.password(username).ok().and_then(|password| password.hash);
            hash.is_none_or(|hash| password_digest(username, &hash) != *digest)
        })
    }
}

fn password_digest(username: &str, hash: &[u8]) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, hash);
    URL_SAFE_NO_PAD.encode(&hmac::sign(&key, username.as_bytes()).as_ref()[..16])
}

/// Signs and checks tokens.
pub struct Jwt {
    method: &'static Method,
    options: JwtOptions,
    key: Arc<RwLock<Key>>,
    key_files: Mutex<FileThread<KeyFiles>>,
}

/// The result of the last check of the key files.
#[derive(Clone)]
struct KeyFiles {
    checked_at: Instant,
    files: [Option<FileStamp>; 2],
    /// The error of the last check. The same error is logged only once.
    failure: Option<String>,
}

/// A file's modification time and length, used to detect changes.
type FileStamp = (SystemTime, u64);

impl Jwt {
    /// # Errors
    /// [`KeyError`] if the options or the keys are invalid.
    pub(super) fn new(options: JwtOptions) -> Result<Self, KeyError> {
        let method = Method::from_name(&options.sign_method)
            .ok_or_else(|| KeyError::UnknownMethod(options.sign_method.clone()))?;
        let files = stamps(&options);
        let key = read_key(method, &options)?;
        let key_files = KeyFiles { checked_at: Instant::now(), files, failure: None };
        Ok(Self {
            method,
            options,
            key: Arc::new(RwLock::new(key)),
            key_files: Mutex::new(FileThread::new("token-keys", key_files)),
        })
    }

    /// Creates a token for a user whose password has this hash.
    ///
    /// # Errors
    /// [`Error::VerifyOnly`].
    pub(super) fn sign(
        &self,
        username: &str,
        revision: u64,
        hash: &[u8],
        issuer: Issuer,
    ) -> Result<String, Error> {
        self.reload_changed_keys(Instant::now());
        let expires_at = unix_seconds() + self.options.ttl.as_secs() as i64;
        let mut claims = json!({ "exp": expires_at, "revision": revision, "username": username });
        claims[PASSWORD_CLAIM] = password_digest(username, hash).into();
        claims[ISSUER_CLAIM] = issuer.claim().into();
        self.token(&claims).ok_or(Error::VerifyOnly)
    }

    fn token(&self, claims: &Value) -> Option<String> {
        let head = json!({ "alg": self.method.name(), "typ": "JWT" });
        let encode = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let text = format!("{}.{}", encode(&head), encode(claims));
        let signature = self.key.read().sign(text.as_bytes())?;
        Some(format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Verifies a token and returns its claims, or `None` if the token is invalid.
    pub(super) fn verify(&self, token: &str) -> Option<Claims> {
        self.reload_changed_keys(Instant::now());
        let (text, signature) = token.rsplit_once('.')?;
        let (head, claims) = text.split_once('.')?;
        if decode(head)?.get("alg")?.as_str()? != self.method.name() {
            return None;
        }
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        if !self.key.read().verify(text.as_bytes(), &signature) {
            return None;
        }
        let claims = decode(claims)?;
        let now = unix_seconds() as f64;
        let time_claim = |name| match claims.get(name) {
            None => Some(None),
            Some(time_claim) => time_claim.as_f64().map(Some),
        };
        if time_claim("exp")?.is_some_and(|expires_at| now >= expires_at) {
            return None;
        }
        if time_claim("nbf")?.is_some_and(|not_before| now < not_before) {
            return None;
        }
        Claims::from_json(&claims)
    }

    /// Whether the key files have changed and cannot be loaded.
    pub(crate) fn has_unusable_files(&self) -> bool {
        self.reload_changed_keys(Instant::now());
        self.key_files.lock().value.failure.is_some()
    }

    /// Reads the keys again when their files have changed.
    fn reload_changed_keys(&self, now: Instant) {
        let mut key_files = self.key_files.lock();
        if now.saturating_duration_since(key_files.value.checked_at) < RELOAD_INTERVAL {
            return;
        }
        key_files.value.checked_at = now;
        let method = self.method;
        let options = self.options.clone();
        let key = Arc::clone(&self.key);
        key_files.update(move |files| files.reload(method, &options, &key));
    }
}

impl KeyFiles {
    fn reload(&mut self, method: &'static Method, options: &JwtOptions, in_use: &RwLock<Key>) {
        let files = stamps(options);
        if files == self.files {
            self.failure = None;
            return;
        }
        match read_key(method, options) {
            Ok(key) => {
                *in_use.write() = key;
                self.files = files;
                self.failure = None;
                tracing::info!("read the changed keys of auth tokens");
            }
            Err(error) => {
                let reason = error.to_string();
                if self.failure.as_ref() != Some(&reason) {
                    tracing::error!(
                        reason,
                        "the changed keys of auth tokens are no good; the old ones stay"
                    );
                }
                self.failure = Some(reason);
            }
        }
    }
}

fn decode(part: &str) -> Option<Value> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

fn unix_seconds() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64
}

fn stamps(options: &JwtOptions) -> [Option<FileStamp>; 2] {
    [&options.private_key, &options.public_key].map(|path| {
        let file = fs::metadata(path.as_ref()?).ok()?;
        Some((file.modified().ok()?, file.len()))
    })
}

fn read_key(method: &'static Method, options: &JwtOptions) -> Result<Key, KeyError> {
    let read = |path: &Option<PathBuf>| path.as_deref().map(read_file).transpose();
    let private = read(&options.private_key)?;
    let public = read(&options.public_key)?;
    Key::new(method, private.as_deref(), public.as_deref())
}

fn read_file(path: &Path) -> Result<Vec<u8>, KeyError> {
    fs::read(path).map_err(|error| KeyError::Unreadable { path: path.to_owned(), error })
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Jwt {
        fn caller(&self, token: &str) -> Option<Caller> {
            self.verify(token).map(|claims| claims.caller)
        }
    }

    fn options(method: &str, private: Option<&str>, public: Option<&str>) -> JwtOptions {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/test_keys");
        let path = |name: &str| directory.join(name);
        JwtOptions {
            sign_method: method.to_owned(),
            private_key: private.map(path),
            public_key: public.map(path),
            ttl: Duration::from_secs(60),
        }
    }

    fn jwt(method: &str, private: Option<&str>, public: Option<&str>) -> Jwt {
        Jwt::new(options(method, private, public))
            .unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    fn refused(method: &str, private: Option<&str>, public: Option<&str>) -> String {
        Jwt::new(options(method, private, public))
            .err()
            .expect("the options are rejected")
            .to_string()
    }

    #[test]
    fn every_sign_method_and_key_format_signs_and_verifies() {
        let rows = [
            ("HS256", "rsa.pem", None),
            ("HS384", "rsa.pem", None),
            ("HS512", "rsa.pem", None),
            ("RS256", "rsa.pem", Some("rsa.pub.pem")),
            ("RS384", "rsa.pkcs8.pem", Some("rsa.cert.pem")),
            ("RS512", "rsa.pem", Some("rsa.pkcs1.pub.pem")),
            ("PS256", "rsa.pem", Some("rsa.pub.pem")),
            ("PS384", "rsa.pem", Some("rsa.pub.pem")),
            ("PS512", "rsa.pem", Some("rsa.pub.pem")),
            ("ES256", "ec.pem", Some("ec.pub.pem")),
            ("ES256", "ec.pkcs8.pem", Some("ec.pub.pem")),
            ("ES384", "ec384.pem", None),
            ("ES512", "ec521.pem", None),
            ("EdDSA", "ed.pem", Some("ed.pub.pem")),
        ];
        for (method, private, public) in rows {
            let signing = jwt(method, Some(private), public);
            let token = signing
                .sign("alice", 7, b"hash", Issuer::default())
                .expect("the token can be signed");
            let alice = Some(Caller { username: "alice".to_owned(), revision: 7 });
            assert_eq!(signing.caller(&token), alice, "{method} with {private}");
            if public.is_some() {
                let verifying = jwt(method, None, public);
                assert_eq!(verifying.caller(&token), alice, "{method} with {public:?}");
                assert_eq!(
                    verifying.sign("alice", 7, b"hash", Issuer::default()),
                    Err(Error::VerifyOnly)
                );
            }
        }
    }

    #[test]
    fn tampered_or_wrongly_signed_token_is_rejected() {
        let rsa = jwt("RS256", Some("rsa.pem"), None);
        let token = rsa.sign("alice", 7, b"hash", Issuer::default()).unwrap();
        let parts: Vec<&str> = token.split('.').collect();
        let claims = URL_SAFE_NO_PAD.encode(r#"{"revision":7,"username":"root"}"#);
        let alg_none_header = URL_SAFE_NO_PAD.encode(r#"{"alg":"none","typ":"JWT"}"#);
        let hmac = jwt("HS256", Some("rsa.pub.pem"), None)
            .sign("root", 7, b"hash", Issuer::default())
            .unwrap();
        let other = jwt("RS256", Some("other.pem"), None)
            .sign("root", 7, b"hash", Issuer::default())
            .unwrap();
        let pss = jwt("PS256", Some("rsa.pem"), None)
            .sign("root", 7, b"hash", Issuer::default())
            .unwrap();
        for invalid in [
            format!("{}.{claims}.{}", parts[0], parts[2]),
            format!("{alg_none_header}.{}.{}", parts[1], parts[2]),
            format!("{alg_none_header}.{claims}."),
            format!("{}.{}.", parts[0], parts[1]),
            format!("{}.{}", parts[0], parts[1]),
            format!("{token}="),
            format!("x.{token}"),
            hmac,
            other,
            pss,
            String::new(),
            "..".to_owned(),
        ] {
            assert_eq!(rsa.caller(&invalid), None, "{invalid}");
        }
    }

    #[test]
    fn token_needs_valid_times_and_all_required_claims() {
        let jwt = jwt("HS256", Some("ec.pem"), None);
        let read = |claims: Value| jwt.caller(&jwt.token(&claims).unwrap());
        let past = unix_seconds() - 5;
        let future = unix_seconds() + 60;
        let root = Some(Caller { username: "root".to_owned(), revision: 3 });
        assert_eq!(read(json!({"username": "root", "revision": 3, "exp": future})), root);
        assert_eq!(
            read(json!({"username": "root", "revision": 3.0})),
            root,
            "a token without an expiry is accepted"
        );
        for claims in [
            json!({"username": "root", "revision": 3, "exp": past}),
            json!({"username": "root", "revision": 3, "nbf": future}),
            json!({"username": "root", "revision": 3, "exp": "soon"}),
            json!({"username": "root", "revision": "3"}),
            json!({"username": 1, "revision": 3}),
            json!({"username": "root"}),
            json!({"revision": 3}),
            json!(["root", 3]),
        ] {
            assert_eq!(read(claims.clone()), None, "{claims}");
        }
    }

    #[test]
    fn unusable_keys_are_rejected_at_startup() {
        let missing = "auth: missing key data";
        assert_eq!(refused("RS256", None, None), missing);
        assert_eq!(refused("HS256", None, Some("rsa.pub.pem")), missing);
        assert!(refused("ES257", Some("ec.pem"), None).starts_with("auth: invalid auth options"));
        assert!(refused("none", None, None).starts_with("auth: invalid auth options"));
        let file = refused("RS256", Some("gone.pem"), None);
        assert!(file.starts_with("auth: invalid auth options: open "), "{file}");
        let mismatch = "auth: public and private keys don't match";
        assert_eq!(refused("RS256", Some("other.pem"), Some("rsa.pub.pem")), mismatch);
        for (method, private) in [("RS256", "ec.pem"), ("ES256", "rsa.pem"), ("ES256", "ec384.pem")]
        {
            assert!(!refused(method, Some(private), None).is_empty());
        }
        assert!(refused("ES256", None, Some("rsa.pub.pem")).contains("no key for this method"));
        assert!(refused("RS256", None, Some("ed.pub.pem")).contains("no key for this method"));
    }

    /// Waits for a background reload to finish. A slow reload continues after its caller has returned, and new jobs are
    /// dropped until it finishes.
    fn wait_for_reload(jwt: &Jwt) {
        loop {
            let (done, ran) = std::sync::mpsc::channel();
            jwt.key_files.lock().update(move |_| done.send(()).unwrap());
            if ran.recv().is_ok() {
                return;
            }
            std::thread::yield_now();
        }
    }

    #[test]
    fn changed_keys_are_reloaded_and_invalid_ones_are_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        fs::write(&path, "first").unwrap();
        let options = JwtOptions {
            sign_method: "HS256".to_owned(),
            private_key: Some(path.clone()),
            public_key: None,
            ttl: Duration::from_secs(60),
        };
        let jwt = Jwt::new(options).unwrap();
        let token = jwt.sign("alice", 7, b"hash", Issuer::default()).unwrap();
        fs::write(&path, "another").unwrap();
        jwt.reload_changed_keys(Instant::now() + RELOAD_INTERVAL);
        wait_for_reload(&jwt);
        assert_eq!(jwt.caller(&token), None);
        let token = jwt.sign("alice", 7, b"hash", Issuer::default()).unwrap();
        fs::write(&path, "").unwrap();
        jwt.reload_changed_keys(Instant::now() + 2 * RELOAD_INTERVAL);
        wait_for_reload(&jwt);
        assert!(jwt.caller(&token).is_some(), "the old key stays");
        // Opening a pipe without a writer blocks, as opening a file on a hung mount does.
        fs::remove_file(&path).unwrap();
        assert!(std::process::Command::new("mkfifo").arg(path).status().unwrap().success());
        jwt.reload_changed_keys(Instant::now() + 3 * RELOAD_INTERVAL);
        assert!(jwt.caller(&token).is_some(), "the old key stays while its file hangs");
    }

    /// Tokens are untrusted input. Each input is also tried with a valid signature, to exercise the code after
    /// signature verification.
    #[test]
    fn fuzzed_tokens_are_nobodys_unless_signed() {
        // The good token must not expire during a long run.
        let ttl = Duration::from_hours(24 * 365);
        let jwt = Jwt::new(JwtOptions { ttl, ..options("HS256", Some("ec.pem"), None) }).unwrap();
        let valid = jwt.sign("alice", 7, b"hash", Issuer::default()).unwrap();
        let claims = valid.split('.').nth(1).and_then(|part| URL_SAFE_NO_PAD.decode(part).ok());
        let seeds = [valid.clone().into_bytes(), claims.unwrap()];
        let words =
            ["\"exp\":", "\"nbf\":", "\"revision\":", "\"username\":", "1e400", "-1", "null", "."];
        let target = etched_fuzz::Target::new(env!("CARGO_MANIFEST_DIR"), "jwt");
        target.seeds(seeds).dictionary(&words).bytes_max(1024).memory(64 << 10, 64).run(|input| {
            let token = String::from_utf8_lossy(input);
            assert!(Claims::unverified(&token).is_some() || token != *valid);
            assert_eq!(jwt.caller(&token).is_some(), token == *valid, "{token}");
            let head = URL_SAFE_NO_PAD.encode(json!({ "alg": "HS256" }).to_string());
            let text = format!("{head}.{}", URL_SAFE_NO_PAD.encode(input));
            let signature = jwt.key.read().sign(text.as_bytes()).unwrap();
            let signed = format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature));
            jwt.caller(&signed)
                .map_or(0, |caller| etched_fuzz::shape(&[1, caller.revision as usize]))
        });
    }

    /// The first byte selects the method and the file. The rest is the contents of the file.
    #[test]
    fn fuzzed_key_files_hold_a_key_or_are_refused() {
        let files =
            ["rsa.pem", "rsa.pub.pem", "rsa.cert.pem", "rsa.pkcs8.pem", "rsa.pkcs1.pub.pem"];
        let files = files.iter().zip([3, 131, 131, 3, 131]);
        let small = ["ec.pem", "ec.pub.pem", "ec.pkcs8.pem", "ed.pem", "ed.pub.pem"];
        let small = small.iter().zip([9, 137, 9, 12, 140]);
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/test_keys");
        let seeds = files.chain(small).map(|(name, selector)| {
            [vec![selector], fs::read(directory.join(name)).unwrap()].concat()
        });
        let target = etched_fuzz::Target::new(env!("CARGO_MANIFEST_DIR"), "key-files");
        target.seeds(seeds).memory(64 << 10, 64).run(|input| {
            let Some((selector, file)) = input.split_first() else { return 0 };
            let method = &super::super::key::METHODS[usize::from(selector & 0x7f) % 13];
            let (private, public) =
                if selector & 0x80 == 0 { (Some(file), None) } else { (None, Some(file)) };
            match Key::new(method, private, public) {
                Ok(key) => {
                    let verifies =
                        key.sign(b"text").is_none_or(|signature| key.verify(b"text", &signature));
                    assert!(verifies, "a key verifies its own signatures");
                    etched_fuzz::shape(&[1, usize::from(selector % 13)])
                }
                Err(reason) => etched_fuzz::outcome(&reason.to_string()),
            }
        });
    }
}
