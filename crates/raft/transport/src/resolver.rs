//! Resolves the host names in peer URLs.
//!
//! ```text
//! dial ──> lookup of this name in flight? no: start one in the pool
//!            └──> its result, or after FALLBACK_TIMEOUT the last known addresses
//! ```
//! A lookup can take arbitrarily long, and can outlive the connection attempt. The runtime has few blocking threads,
//! and those threads also serve large reads. Lookups therefore have their own pool, with a thread for each name and at
//! most one lookup in flight per name.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

use etched_proto::url::split_host_port;
use etched_system::pool::{Pool, Task};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// If a lookup takes longer than this, a dial falls back to the cached addresses. The time counts from the start of the
/// lookup, so later dials do not wait for it again.
const FALLBACK_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of cached names. When the cache is full, a new name evicts all names that have no lookup in flight.
/// If every name has a lookup in flight, the new name is rejected.
const NAMES_MAX: usize = 256;

/// The addresses of a name, or the reason why it has none.
type LookupResult = Result<Vec<SocketAddr>, Arc<io::Error>>;
/// The function that resolves a name. Tests replace the system resolver with a fake.
type LookupFn = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// Resolves host names and caches their addresses.
pub(crate) struct Resolver {
    cache: Mutex<HashMap<String, CacheEntry>>,
    look_up: Box<LookupFn>,
    threads: Arc<Pool>,
}

#[derive(Default)]
struct CacheEntry {
    /// The addresses from the last successful lookup.
    addresses: Vec<SocketAddr>,
    in_flight: Option<PendingLookup>,
}

/// A lookup in flight.
#[derive(Clone)]
struct PendingLookup {
    started_at: Instant,
    response: watch::Receiver<Option<LookupResult>>,
    /// The pool skips a task that nothing refers to.
    _task: Arc<dyn Send + Sync>,
}

impl PendingLookup {
    /// Waits for the lookup, and adds `port` to its addresses. Returns `None` if the lookup has panicked.
    async fn result(mut self, port: u16) -> Option<LookupResult> {
        let found = self.response.wait_for(Option::is_some).await.ok()?.clone()?;
        Some(found.map(|addresses| with_port(addresses, port)))
    }
}

fn with_port(mut addresses: Vec<SocketAddr>, port: u16) -> Vec<SocketAddr> {
    addresses.iter_mut().for_each(|address| address.set_port(port));
    addresses
}

impl Drop for Resolver {
    fn drop(&mut self) {
        self.threads.stop(Duration::ZERO);
    }
}

impl Default for Resolver {
    /// Uses the DNS and the hosts file of the system.
    fn default() -> Self {
        Self::new(|host| Ok((host, 0).to_socket_addrs()?.collect()))
    }
}

impl Resolver {
    pub(crate) fn new(
        look_up: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Self {
        let threads = Pool::new("peer-names", NAMES_MAX);
        Self { cache: Mutex::default(), look_up: Box::new(look_up), threads }
    }

    /// Returns the addresses of `host`, which is a name or an IP address.
    ///
    /// # Errors
    /// Neither this lookup nor an earlier one found an address.
    pub(crate) async fn resolve(
        self: &Arc<Self>,
        host: &str,
        port: u16,
    ) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = host.parse() {
            return Ok(vec![SocketAddr::new(address, port)]);
        }
        let (cached, lookup) = self.start_lookup(host);
        let response = match lookup {
            Err(error) => Some(Err(Arc::new(error))),
            Ok(lookup) if cached.is_empty() => lookup.result(port).await,
            Ok(lookup) => {
                let deadline = lookup.started_at + FALLBACK_TIMEOUT;
                timeout_at(deadline, lookup.result(port)).await.ok().flatten()
            }
        };
        match response {
            Some(Ok(found)) => Ok(found),
            _ if !cached.is_empty() => Ok(with_port(cached, port)),
            Some(Err(error)) => Err(io::Error::other(error)),
            None => Err(io::Error::other("the host name lookup failed")),
        }
    }

    /// Resolves `host:port` without using cached results. If no thread can be spawned, the lookup blocks the caller.
    pub(crate) async fn resolve_now(
        self: &Arc<Self>,
        address: &str,
    ) -> io::Result<Vec<SocketAddr>> {
        if address.parse::<SocketAddr>().is_err()
            && let Some((host, port)) = split_host_port(address)
            && let Ok(port) = port.parse::<u16>()
            && let (_, Ok(lookup)) = self.start_lookup(host)
            && let Some(found) = lookup.result(port).await
        {
            return found.map_err(|error| io::Error::new(error.kind(), error));
        }
        Ok(address.to_socket_addrs()?.collect())
    }

    /// Whether `host` currently resolves to `address`. Unlike [`Self::resolve`], this never uses cached addresses.
    /// Always true if `host` is an IP address.
    pub(crate) async fn resolves_to(self: &Arc<Self>, host: &str, address: IpAddr) -> bool {
        if host.parse::<IpAddr>().is_ok() {
            return true;
        }
        let (_, Ok(lookup)) = self.start_lookup(host) else { return false };
        let response = lookup.result(0).await;
        matches!(response, Some(Ok(found)) if found.iter().any(|found| found.ip() == address))
    }

    /// Starts a lookup for `host`, or joins the one in flight. Also returns the cached addresses.
    fn start_lookup(self: &Arc<Self>, host: &str) -> (Vec<SocketAddr>, io::Result<PendingLookup>) {
        let mut cache = self.cache.lock();
        if cache.len() >= NAMES_MAX && !cache.contains_key(host) {
            cache.retain(|_, name| name.in_flight.is_some());
            if cache.len() >= NAMES_MAX {
                return (Vec::new(), Err(io::Error::other("too many names are being looked up")));
            }
        }
        let name = cache.entry(host.to_owned()).or_default();
        if let Some(pending) = &name.in_flight {
            return (name.addresses.clone(), Ok(pending.clone()));
        }
        let (sender, response) = watch::channel(None);
        let resolver = Arc::clone(self);
        let host = host.to_owned();
        let task = Task::new(move || {
            let found = (resolver.look_up)(&host);
            resolver.finish_lookup(&host, &found);
            // There may be no receiver any more: a dial that timed out has dropped it.
            let _ = sender.send(Some(found.map_err(Arc::new)));
        });
        let lookup = self.threads.submit(&task).map(|()| {
            let pending = PendingLookup { started_at: Instant::now(), response, _task: task };
            name.in_flight.insert(pending).clone()
        });
        (name.addresses.clone(), lookup)
    }

    /// Marks the lookup as finished, and caches its addresses as a fallback for later lookups.
    fn finish_lookup(&self, host: &str, found: &io::Result<Vec<SocketAddr>>) {
        if let Some(name) = self.cache.lock().get_mut(host) {
            name.in_flight = None;
            if let Ok(found) = found {
                name.addresses.clone_from(found);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::net::TcpListener;

    use crate::connect::Dialer;
    use crate::url::PeerUrl;

    use super::*;

    /// Longer than any dial here takes.
    const WAIT: Duration = Duration::from_secs(60);

    /// A resolver that takes each response from a queue, and waits while the queue is empty.
    fn with_queued_responses()
    -> (mpsc::Sender<io::Result<Vec<SocketAddr>>>, mpsc::Receiver<()>, Resolver) {
        let (response, responses) = mpsc::channel();
        let (start_sender, starts) = mpsc::channel();
        let responses = Mutex::new(responses);
        let resolver = Resolver::new(move |_| {
            // The test may have ended.
            let _ = start_sender.send(());
            responses.lock().recv().unwrap_or_else(|_| Err(io::Error::other("the test is over")))
        });
        (response, starts, resolver)
    }

    fn run<T>(work: impl Future<Output = T>) -> T {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().max_blocking_threads(1).build().unwrap().block_on(work)
    }

    #[test]
    fn hanging_dns_lookup_blocks_neither_dials_nor_other_work() {
        run(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let url = PeerUrl::parse(&format!("http://peer.test:{}", address.port())).unwrap();
            let (response, starts, resolver) = with_queued_responses();
            let dialer = Dialer { resolver: Arc::new(resolver), ..Dialer::new(WAIT, None) };
            response.send(Ok(vec![address])).unwrap();
            for _ in 0..10 {
                // Only the first look-up is answered.
                assert!(dialer.dial(&url, WAIT).await.is_ok());
            }
            assert_eq!(tokio::task::spawn_blocking(|| 7).await.unwrap(), 7);
            // The channel closes when the threads of all look-ups have ended.
            drop((response, dialer));
            assert_eq!(starts.iter().count(), 2, "only one lookup per name runs at a time");
        });
    }

    #[test]
    fn name_is_resolved_per_dial_with_cached_addresses_as_fallback() {
        run(async {
            tokio::time::pause();
            // While a blocking task runs, a paused clock does not jump to `FALLBACK_TIMEOUT`.
            let (_running, ended) = mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || ended.recv());
            let (response, _begun, resolver) = with_queued_responses();
            let resolver = Arc::new(resolver);
            let at = |last: u8| SocketAddr::from(([10, 0, 0, last], 0));
            let not_found = || Err(io::Error::other("no such name"));
            response.send(not_found()).unwrap();
            let refused = resolver.resolve("peer.test", 1).await.unwrap_err();
            assert_eq!(refused.to_string(), "no such name");
            for (sender, found) in [(Ok(vec![at(1)]), 1), (Ok(vec![at(2)]), 2), (not_found(), 2)] {
                response.send(sender).unwrap();
                let expected = SocketAddr::from(([10, 0, 0, found], 5));
                assert_eq!(resolver.resolve("peer.test", 5).await.unwrap(), [expected]);
            }
            assert_eq!(resolver.resolve("::1", 5).await.unwrap(), ["[::1]:5".parse().unwrap()]);
        });
    }
}
