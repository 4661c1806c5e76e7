//! etcd's v3 discovery: the members of a new cluster find each other through another etcd cluster.
//!
//! ```text
//! /_etcd/registry/<token>/_config/size         size of the new cluster, written by an operator in advance
//! /_etcd/registry/<token>/members/<id, hex>    name=peer-URL,... of one member, written by that member
//! ```
//! A member registers itself and waits until enough members have registered. The members whose keys have the lowest
//! create revisions form the cluster. If the discovery service does not respond, the member retries indefinitely with
//! exponential backoff.
//!
//! The member writes nothing to its data directory until discovery has finished. If the member is stopped before then,
//! only its key in the discovery service remains, and the next start reuses that key.

use std::collections::BTreeMap;
use std::time::Duration;

use etched_cluster::initial::InitialMember;
use etched_datadir::error::StartError;
use tokio::time::sleep;

use crate::service::DiscoveryService;

mod registry;
mod service;

pub use registry::Registry;
use service::KeyValue;

/// The key prefix for all clusters.
const PREFIX: &str = "/_etcd/registry";
/// Interval between polls of the member list. etcd uses a watch instead.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of times that the retry delay doubles, as in etcd.
const BACKOFF_EXPONENT_MAX: u32 = 8;

/// The reason why a member cannot join, in etcd's words.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum JoinError {
    #[error("discovery: invalid peer URL")]
    InvalidUrl,
    #[error("discovery: size key is bad")]
    BadSizeKey,
    #[error("discovery: size key not found")]
    SizeNotFound,
    #[error("discovery: cluster is full")]
    FullCluster,
}

/// What a member has learned from the discovery service.
#[derive(Debug)]
pub struct Discovered {
    /// All members, in the form of `--initial-cluster`.
    pub cluster: String,
    /// Whether this member was already registered by an earlier run. If not, it cannot have served in this cluster.
    pub was_registered: bool,
}

/// Registers a member and waits for the others. `token` identifies the new cluster.
///
/// # Errors
/// [`StartError::Discovery`], with etcd's message.
pub async fn join(
    token: &str,
    member_id: u64,
    member: &InitialMember,
    registry: Registry,
) -> Result<Discovered, StartError> {
    tracing::info!("Bootstrapping cluster using v3 discovery.");
    let urls = member.peer_urls.iter();
    let contents: Vec<String> = urls.map(|url| format!("{}={url}", member.name)).collect();
    let keys = RegistryKeys::new(token, member_id);
    let mut registration = Registration { keys, service: registry, retries: 0 };
    let discovered = registration.join(&contents.join(",")).await.map_err(|refused| {
        let error = StartError::Discovery { reason: refused.to_string() };
        tracing::warn!(
            error = %error,
            "failed to bootstrap; discovery token was already used"
        );
        tracing::warn!("do not reuse discovery token; generate a new one to bootstrap a cluster");
        error
    })?;
    tracing::info!(cluster = discovered.cluster, "discovery joined cluster successfully");
    Ok(discovered)
}

/// Parses `name=url,name=url`, where a name may occur several times. Returns None if a URL is invalid.
pub fn read_members(text: &str) -> Option<Vec<InitialMember>> {
    let mut members: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for item in text.split(',').filter(|item| !item.is_empty()) {
        let (name, url) = item.split_once('=').unwrap_or((item, ""));
        members.entry(name).or_default().push(url.to_owned());
    }
    let member = |(name, urls): (&str, Vec<String>)| {
        let peer_urls = etched_transport::peer_urls(&urls)?;
        Some(InitialMember { name: name.to_owned(), peer_urls })
    };
    members.into_iter().map(member).collect()
}

/// The keys of a new cluster in the discovery service, and the key of this member.
#[derive(Debug, PartialEq, Eq)]
struct RegistryKeys {
    size: String,
    members: String,
    own_key: String,
}

impl RegistryKeys {
    fn new(token: &str, member_id: u64) -> Self {
        let keys = clean_path(&format!("{PREFIX}/{token}"));
        let members = format!("{keys}/members");
        let own_key = format!("{members}/{member_id:x}");
        Self { size: format!("{keys}/_config/size"), members, own_key }
    }
}

/// Returns the part of a key that may be logged. The rest contains the token.
fn last_part(key: &str) -> &str {
    key.rsplit('/').next().unwrap_or_default()
}

/// Normalizes a path like Go's `path.Clean`. etcd applies this to the token.
fn clean_path(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

/// A member's entry in the discovery service.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RegisteredMember {
    key: String,
    contents: String,
    create_revision: i64,
}

/// The registered members, in the order of their registration.
#[derive(Debug, Default, PartialEq, Eq)]
struct Members(Vec<RegisteredMember>);

impl Members {
    /// Adds new members. Logs and ignores invalid ones.
    fn add(&mut self, pairs: Vec<KeyValue>) {
        for KeyValue { key, value, create_revision } in pairs {
            let key = key.trim().to_owned();
            let contents = value.trim().to_owned();
            if self.0.iter().any(|member| member.key == key) {
                continue;
            }
            if !contents.contains('=') {
                let reason = "invalid peer info returned from discovery service";
                tracing::warn!("memberKey" = last_part(&key), "memberInfo" = contents, "{reason}");
                continue;
            }
            tracing::info!(
                "memberKey" = last_part(&key),
                "memberInfo" = contents,
                "found peer from discovery service"
            );
            self.0.push(RegisteredMember { key, contents, create_revision });
        }
        self.0.sort_by_key(|member| member.create_revision);
    }

    /// Returns whether at least `size` other members registered before the member with the key `own_key`.
    fn is_full(&self, own_key: &str, size: usize) -> bool {
        let ahead = self.0.iter().take_while(|member| member.key != own_key).count();
        ahead >= size
    }

    /// The first `size` members, in the form of `--initial-cluster`.
    fn cluster(&self, size: usize) -> Result<String, JoinError> {
        let first: Vec<&str> = self.0.iter().take(size).map(|member| &*member.contents).collect();
        let cluster = first.join(",");
        if read_members(&cluster).is_none() {
            return Err(JoinError::InvalidUrl);
        }
        Ok(cluster)
    }
}

/// The registration of this member.
struct Registration<S> {
    keys: RegistryKeys,
    service: S,
    /// Number of consecutive failed requests.
    retries: u32,
}

impl<S: DiscoveryService> Registration<S> {
    async fn join(&mut self, contents: &str) -> Result<Discovered, JoinError> {
        let (before, _) = self.check().await?;
        let was_registered = before.0.iter().any(|member| member.key == self.keys.own_key);
        while let Err(error) = self.service.put(&self.keys.own_key, contents).await {
            tracing::warn!(
                "memberKey" = last_part(&self.keys.own_key),
                error = %error,
                "failed to register members itself to the discovery service"
            );
            self.back_off("register member itself").await;
        }
        self.retries = 0;
        tracing::info!(
            "memberKey" = last_part(&self.keys.own_key),
            "memberInfo" = contents,
            "register member itself successfully"
        );
        let (mut members, size) = self.check().await?;
        if members.0.len() < size {
            tracing::info!(
                "clusterSize" = size,
                "found-peers" = members.0.len(),
                "waiting for peers from discovery service"
            );
        }
        while members.0.len() < size {
            sleep(POLL_INTERVAL).await;
            members.add(self.get_with_retry("cluster status check", true).await);
        }
        tracing::info!(
            "clusterSize" = size,
            "found-peers" = members.0.len(),
            "found all needed peers from discovery service"
        );
        Ok(Discovered { cluster: members.cluster(size)?, was_registered })
    }

    /// Returns the registered members and the cluster size. Fails if other members have already filled the cluster.
    async fn check(&mut self) -> Result<(Members, usize), JoinError> {
        let size = self.get_with_retry("cluster status check", false).await;
        let size = size.first().ok_or(JoinError::SizeNotFound)?;
        let size: isize = size.value.parse().map_err(|_| JoinError::BadSizeKey)?;
        let size = usize::try_from(size).ok().filter(|size| *size > 0);
        let size = size.ok_or(JoinError::BadSizeKey)?;
        let mut members = Members::default();
        members.add(self.get_with_retry("cluster status check", true).await);
        if members.is_full(&self.keys.own_key, size) {
            return Err(JoinError::FullCluster);
        }
        Ok((members, size))
    }

    /// Reads the member keys if `members` is set, and otherwise the size key. Retries until the service responds.
    async fn get_with_retry(&mut self, step: &'static str, members: bool) -> Vec<KeyValue> {
        let key = if members { &self.keys.members } else { &self.keys.size }.clone();
        loop {
            match self.service.get(&key, members).await {
                Ok(pairs) => {
                    self.retries = 0;
                    return pairs;
                }
                Err(error) => {
                    tracing::warn!(key = last_part(&key), error = %error, "failed to read from discovery service");
                    self.back_off(step).await;
                }
            }
        }
    }

    async fn back_off(&mut self, reason: &'static str) {
        self.retries += 1;
        let pause = Duration::from_secs(1 << self.retries.min(BACKOFF_EXPONENT_MAX));
        tracing::warn!(reason, backoff = ?pause, "retry connecting to discovery service");
        sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::rc::Rc;

    use tokio::time::Instant;

    use super::service::ServiceError;
    use super::*;

    /// A store shared by several members. It fails the next `failures` requests.
    #[derive(Default)]
    struct FakeStore {
        pairs: Vec<KeyValue>,
        failures: u32,
    }

    impl FakeStore {
        fn with(size: &str) -> Rc<RefCell<Self>> {
            let mut store = Self::default();
            store.put("/_etcd/registry/t/_config/size", size);
            Rc::new(RefCell::new(store))
        }

        fn put(&mut self, key: &str, value: &str) {
            let create_revision = self.pairs.len() as i64 + 1;
            let key = key.to_owned();
            let value = value.to_owned();
            match self.pairs.iter_mut().find(|pair| pair.key == key) {
                Some(pair) => pair.value = value,
                None => self.pairs.push(KeyValue { key, value, create_revision }),
            }
        }

        fn fail(&mut self) -> Result<(), ServiceError> {
            if self.failures == 0 {
                return Ok(());
            }
            self.failures -= 1;
            Err(ServiceError("gone".to_owned()))
        }
    }

    impl DiscoveryService for Rc<RefCell<FakeStore>> {
        async fn get(&mut self, key: &str, prefix: bool) -> Result<Vec<KeyValue>, ServiceError> {
            self.borrow_mut().fail()?;
            let is_match =
                |pair: &&KeyValue| pair.key == key || prefix && pair.key.starts_with(key);
            // Sort by key, not by insertion order.
            let mut pairs: Vec<KeyValue> =
                self.borrow().pairs.iter().filter(is_match).cloned().collect();
            pairs.sort_by(|left, right| left.key.cmp(&right.key));
            Ok(pairs)
        }

        async fn put(&mut self, key: &str, value: &str) -> Result<(), ServiceError> {
            self.borrow_mut().fail()?;
            FakeStore::put(&mut self.borrow_mut(), key, value);
            Ok(())
        }
    }

    async fn joined(store: &Rc<RefCell<FakeStore>>, id: u64) -> Result<String, JoinError> {
        discover(store, id).await.map(|discovered| discovered.cluster)
    }

    async fn discover(store: &Rc<RefCell<FakeStore>>, id: u64) -> Result<Discovered, JoinError> {
        let keys = RegistryKeys::new("t", id);
        let mut registration = Registration { keys, service: Rc::clone(store), retries: 0 };
        registration.join(&format!("m{id}=http://127.0.0.1:{id}")).await
    }

    fn run<T>(work: impl Future<Output = T>) -> T {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.expect("the runtime builds").block_on(work)
    }

    #[test]
    fn members_wait_for_a_full_cluster_ordered_by_registration() {
        let store = FakeStore::with("3");
        let late = async {
            sleep(Duration::from_secs(600)).await;
            joined(&store, 1).await
        };
        let results = run(async { tokio::join!(joined(&store, 9), joined(&store, 5), late) });
        let cluster = "m9=http://127.0.0.1:9,m5=http://127.0.0.1:5,m1=http://127.0.0.1:1";
        for result in [results.0, results.1, results.2] {
            assert_eq!(result.as_deref(), Ok(cluster));
        }
        assert_eq!(run(joined(&store, 7)), Err(JoinError::FullCluster));
        assert_eq!(
            run(joined(&store, 5)).as_deref(),
            Ok(cluster),
            "a member that has no data yet gets the cluster again"
        );
    }

    #[test]
    fn discovery_reports_whether_the_member_was_already_registered() {
        let store = FakeStore::with("2");
        store.borrow_mut().put("/_etcd/registry/t/members/2", "m2=http://127.0.0.1:2");
        for expected in [false, true] {
            assert_eq!(run(discover(&store, 1)).map(|found| found.was_registered), Ok(expected));
        }
    }

    #[test]
    fn invalid_or_missing_cluster_size_is_rejected() {
        for (size, refused) in [
            ("0", JoinError::BadSizeKey),
            ("-1", JoinError::BadSizeKey),
            ("x", JoinError::BadSizeKey),
        ] {
            assert_eq!(run(joined(&FakeStore::with(size), 1)), Err(refused), "{size}");
        }
        assert_eq!(run(joined(&Rc::default(), 1)), Err(JoinError::SizeNotFound));
    }

    #[test]
    fn failed_requests_are_retried_with_exponential_backoff() {
        run(async {
            let store = FakeStore::with("1");
            let started_at = Instant::now();
            store.borrow_mut().failures = 3;
            assert!(joined(&store, 1).await.is_ok());
            assert_eq!(started_at.elapsed(), Duration::from_secs(2 + 4 + 8));
        });
    }

    #[test]
    fn invalid_member_entries_are_skipped_or_rejected() {
        let store = FakeStore::with("2");
        store.borrow_mut().put("/_etcd/registry/t/members/a", "no member");
        store.borrow_mut().put("/_etcd/registry/t/members/b", "name=no-url");
        assert_eq!(run(joined(&store, 1)), Err(JoinError::InvalidUrl));
    }

    #[test]
    fn registry_keys_match_etcd() {
        let keys = RegistryKeys::new("/a//b/../c/./", 0xab);
        assert_eq!(keys.size, "/_etcd/registry/a/c/_config/size");
        assert_eq!(keys.own_key, "/_etcd/registry/a/c/members/ab");
    }
}
