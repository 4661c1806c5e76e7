//! Hashes and verifies passwords on dedicated threads. By design, each password takes about 50 ms of CPU time, which
//! must not delay other requests.

use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bcrypt::Version;
use etched_apply::error::Error;
use etched_permissions::Password;

use super::password_cache::PasswordCache;
use super::workers::WorkerPool;

/// How many bytes of a password bcrypt uses.
const PASSWORD_BYTES_MAX: usize = 72;
/// The costs that bcrypt allows.
const COSTS: std::ops::RangeInclusive<u64> = 4..=31;
const COST_DEFAULT: u32 = 10;
/// A hash that matches no password, without its cost prefix. Logins of unknown users are checked against this hash, so
/// that they take as long as logins of known users.
const DUMMY_HASH: &str = "abcdefghijklmnopqrstuuABCDEFGHIJKLMNOPQRSTUVWXYZ01232";

/// Hashes and checks passwords.
pub struct Passwords {
    cost: u32,
    workers: WorkerPool,
    cache: PasswordCache,
}

impl Passwords {
    /// Creates a hasher with the bcrypt cost `cost`. Uses the default cost if `cost` is outside bcrypt's range.
    pub(super) fn new(cost: u64) -> Self {
        let cost = match u32::try_from(cost) {
            Ok(cost_u32) if COSTS.contains(&cost) => cost_u32,
            _ => {
                tracing::warn!(
                    "min-cost" = COSTS.start(),
                    "max-cost" = COSTS.end(),
                    "default-cost" = COST_DEFAULT,
                    "given-cost" = cost,
                    "use default bcrypt cost instead of the invalid given cost"
                );
                COST_DEFAULT
            }
        };
        let cores = etched_system::cores();
        // Use one thread of normal priority for each of half of the cores. For each remaining core, use a thread of low
        // priority, which yields the CPU to requests.
        let threads = (cores / 2).max(1);
        let workers = WorkerPool::new("passwords", threads, cores - threads);
        Self { cost, workers, cache: PasswordCache::new() }
    }

    /// Makes callers hash passwords on their own thread. The simulation needs this, because its clock does not wait for
    /// other threads.
    pub fn hash_inline(&self) {
        self.workers.run_inline();
    }

    /// Checks that a password is short enough, without hashing it.
    ///
    /// # Errors
    /// [`Error::PasswordTooLong`].
    pub fn check_length(password: &str) -> Result<(), Error> {
        if password.len() > PASSWORD_BYTES_MAX { Err(Error::PasswordTooLong) } else { Ok(()) }
    }

    /// The hash of a password, as text.
    ///
    /// # Errors
    /// [`Error::PasswordTooLong`], [`Error::TooManyRequests`].
    pub async fn hash(&self, password: String) -> Result<String, Error> {
        Self::check_length(&password)?;
        let cost = self.cost;
        self.workers
            .run(move || {
                let mut salt = [0; 16];
                SystemRandom::new()
                    .fill(&mut salt)
                    .expect("the system's random number generator works");
                let hash = bcrypt::hash_with_salt(password, cost, salt)
                    .expect("the cost is in bcrypt's valid range");
                hash.format_for_version(Version::TwoA)
            })
            .await
    }

    /// Hashes a password and encodes the hash in base64, as raft requests require.
    ///
    /// # Errors
    /// Same as [`Self::hash`].
    pub async fn hash_for_request(&self, password: String) -> Result<String, Error> {
        Ok(STANDARD.encode(self.hash(password).await?))
    }

    /// Verifies `password` against the stored hash. If it matches, returns the auth store revision at which the hash
    /// was read. The stored hash may change while this login is queued behind other logins, so the callback `stored` is
    /// called each time the hash is needed.
    ///
    /// # Errors
    /// Any error from `stored`, or [`Error::TooManyRequests`].
    pub async fn check(
        &self,
        password: &str,
        stored: impl Fn() -> Result<Password, Error>,
    ) -> Result<Option<u64>, Error> {
        let truncated = &password.as_bytes()[..password.len().min(PASSWORD_BYTES_MAX)];
        let lookup = || {
            let Password { hash, revision } = stored()?;
            let digest = hash.as_ref().map(|hash| self.cache.digest(truncated, hash));
            let is_cached = digest.is_some_and(|digest| self.cache.contains(&digest, revision));
            Ok::<_, Error>((hash, revision, digest, is_cached))
        };
        if let (_, revision, _, true) = lookup()? {
            return Ok(Some(revision));
        }
        let permit = self.workers.acquire().await?;
        // Another login may have verified the same password while this one was queued.
        let (hash, revision, digest, is_cached) = lookup()?;
        if is_cached {
            return Ok(Some(revision));
        }
        let hash = hash.unwrap_or_else(|| format!("$2a${:02}${DUMMY_HASH}", self.cost).into());
        let password = password.to_owned();
        let matches = permit.run(move || {
            // An invalid hash, such as an empty one, matches no password.
            let hash = std::str::from_utf8(&hash).unwrap_or_default();
            bcrypt::verify(password, hash).unwrap_or(false)
        });
        match (matches.await?, digest) {
            (true, Some(digest)) => {
                self.cache.insert(digest, revision);
                Ok(Some(revision))
            }
            _ => Ok(None),
        }
    }

    /// Forgets all checked passwords, because the auth store has a new revision.
    pub(super) fn invalidate_cache(&self, revision: u64) {
        self.cache.invalidate(revision);
    }
}

impl Passwords {
    /// True if no password has been hashed or checked yet.
    pub fn are_unused(&self) -> bool {
        self.workers.started_jobs() == 0
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::pin::{Pin, pin};

    use super::*;
    use crate::workers::WAITING_MAX;

    const REVISION: u64 = 7;
    const ACCEPTED: Result<Option<u64>, Error> = Ok(Some(REVISION));

    /// Returns a user's stored password at [`REVISION`].
    fn stored(hash: Option<&str>) -> Result<Password, Error> {
        let hash = hash.map(|hash| hash.to_owned().into());
        Ok(Password { hash, revision: REVISION })
    }

    fn passwords() -> Passwords {
        Passwords::new(4)
    }

    #[tokio::test(flavor = "current_thread")]
    async fn hash_has_the_etcd_format_and_matches_only_its_password() {
        let passwords = passwords();
        let hash = passwords.hash("secret".to_owned()).await.expect("the password can be hashed");
        assert!(hash.starts_with("$2a$04$") && hash.len() == 60, "{hash}");
        let check = async |password| passwords.check(password, || stored(Some(&hash))).await;
        assert_eq!(check("secret").await, ACCEPTED);
        assert_eq!(check("Secret").await, Ok(None));
        assert_ne!(passwords.hash("secret".to_owned()).await.as_deref(), Ok(&hash[..]));
    }

    #[tokio::test(flavor = "current_thread")]
    async fn bcrypt_hash_from_another_implementation_is_verified() {
        let hash = "$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW";
        assert_eq!(passwords().check("U*U", || stored(Some(hash))).await, ACCEPTED);
    }

    #[tokio::test(flavor = "current_thread")]
    async fn missing_empty_or_malformed_hash_matches_no_password() {
        let passwords = passwords();
        for hash in [None, Some(""), Some("$2a$04$x"), Some("plain")] {
            assert_eq!(passwords.check("", || stored(hash)).await, Ok(None), "{hash:?}");
        }
        let dummy_hash = format!("$2a$04${DUMMY_HASH}");
        assert!(bcrypt::verify("x", &dummy_hash).is_ok(), "the dummy hash is a valid bcrypt hash");
    }

    #[tokio::test(flavor = "current_thread")]
    async fn empty_password_is_accepted_and_an_overlong_one_is_rejected() {
        let passwords = passwords();
        let hash = passwords.hash(String::new()).await.expect("the password can be hashed");
        assert_eq!(passwords.check("", || stored(Some(&hash))).await, ACCEPTED);
        assert!(passwords.hash("x".repeat(72)).await.is_ok());
        assert_eq!(passwords.hash("x".repeat(73)).await, Err(Error::PasswordTooLong));
    }

    #[tokio::test(flavor = "current_thread")]
    async fn concurrent_logins_with_the_same_password_share_a_cached_result() {
        let passwords = passwords();
        let hash = passwords.hash("secret".to_owned()).await.expect("the password can be hashed");
        let check = async |password| passwords.check(password, || stored(Some(&hash))).await;
        let busy = passwords.occupy(threads()).await;
        let mut waiting: Vec<_> = (0..100).map(|_| Box::pin(check("secret"))).collect();
        for login in &mut waiting {
            assert_eq!(poll_once(login.as_mut()).await, None, "all threads are busy");
        }
        let before = passwords.workers.started_jobs();
        busy.end().await;
        for login in waiting {
            assert_eq!(login.await, ACCEPTED);
        }
        let hashed = passwords.workers.started_jobs() - before;
        assert!((1..=threads()).contains(&hashed), "hashed {hashed} times");
        let _busy = passwords.occupy(threads()).await;
        assert_eq!(poll_once(pin!(check("secret"))).await, Some(ACCEPTED));
        assert_eq!(poll_once(pin!(check("Secret"))).await, None, "a wrong password is hashed");
        passwords.invalidate_cache(REVISION + 1);
        assert_eq!(poll_once(pin!(check("secret"))).await, None);
    }

    #[tokio::test(flavor = "current_thread")]
    async fn login_queue_is_bounded_and_cancelled_logins_free_their_slots() {
        let passwords = passwords();
        let busy = passwords.occupy(usize::MAX).await;
        assert_eq!(busy.waiting.len(), WAITING_MAX + threads());
        assert_eq!(passwords.hash("one more".to_owned()).await, Err(Error::TooManyRequests));
        drop(busy);
        assert!(passwords.hash("one more".to_owned()).await.is_ok());
    }

    async fn poll_once<T>(future: Pin<&mut (impl Future<Output = T> + ?Sized)>) -> Option<T> {
        let mut future = Some(future);
        std::future::poll_fn(move |cx| {
            let polled = future.take().expect("the future is polled only once").poll(cx);
            std::task::Poll::Ready(match polled {
                std::task::Poll::Ready(value) => Some(value),
                std::task::Poll::Pending => None,
            })
        })
        .await
    }

    type Running<'a> = Pin<Box<dyn Future<Output = Result<(), Error>> + 'a>>;

    /// Jobs that block worker threads. Each job ends when its sender in `gates` is dropped.
    pub(crate) struct Busy<'a> {
        gates: Vec<std::sync::mpsc::Sender<()>>,
        waiting: Vec<Running<'a>>,
    }

    impl Busy<'_> {
        async fn end(self) {
            drop(self.gates);
            for job in self.waiting {
                assert_eq!(job.await, Ok(()));
            }
        }
    }

    /// Returns the number of password threads, including the low-priority helper threads.
    pub(crate) fn threads() -> usize {
        std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
    }

    impl Passwords {
        /// Occupies the threads with `jobs` jobs, or with as many as the queue accepts.
        pub(crate) async fn occupy(&self, jobs: usize) -> Busy<'_> {
            let mut busy = Busy { gates: Vec::new(), waiting: Vec::new() };
            while busy.waiting.len() < jobs {
                let (gate, opened) = std::sync::mpsc::channel::<()>();
                busy.gates.push(gate);
                let mut job: Running<'_> = Box::pin(self.workers.run(move || {
                    let _ = opened.recv();
                }));
                match poll_once(job.as_mut()).await {
                    None => busy.waiting.push(job),
                    Some(refused) => {
                        assert_eq!(refused, Err(Error::TooManyRequests));
                        break;
                    }
                }
            }
            busy
        }
    }

    #[test]
    fn invalid_bcrypt_cost_falls_back_to_the_default() {
        assert_eq!(Passwords::new(3).cost, 10);
        assert_eq!(Passwords::new(4).cost, 4);
        assert_eq!(Passwords::new(31).cost, 31);
        assert_eq!(Passwords::new(32).cost, 10);
        assert_eq!(Passwords::new(u64::MAX).cost, 10);
    }
}
