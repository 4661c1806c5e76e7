//! Checks that a peer's certificate is valid for the address that it connects from.
//!
//! ```text
//! address in the certificate, or already confirmed? ─no──┬─> resolve the certificate's names ─┬─> first match confirms
//!                                                        └─> reverse lookup of the address ───┘
//! ```
//!
//! A confirmation is a cached successful lookup. It stays valid while a connection with the same certificate names and
//! address is open. Such a caller already has access, so repeating the lookup would add no security. Peers with open
//! raft streams can therefore reconnect without a name server. The certificate's chain, validity period and revocation
//! status are still checked at each handshake.

mod system;
mod threads;

use std::collections::HashMap;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_tls::{Identity, check_remote};
use parking_lot::Mutex;

use system::{Source, SystemResolver};
use threads::LookupPool;

/// How long a confirmation stays valid while no connection uses it. This helps a caller that gives up during a slow
/// lookup and then retries.
const CONFIRMATION_TTL: Duration = Duration::from_secs(15);
/// Maximum number of cached confirmations. Once the cache is full, other callers need a DNS lookup for each connection.
const CONFIRMED_MAX: usize = 256;
/// After this time, the remaining names of a certificate are not looked up.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Verifies that a certificate matches the remote address. Clients and peers have separate instances.
#[derive(Default)]
pub(crate) struct AddressVerifier {
    forward: LookupPool,
    reverse: LookupPool,
    confirmed: Arc<ConfirmationCache>,
}

/// The time at which a lookup confirmed a caller. Each of the caller's connections holds a reference.
pub(crate) type Confirmation = Arc<Instant>;

/// An address, and the host names of a certificate.
type Caller = (IpAddr, Vec<String>);

#[derive(Default)]
struct ConfirmationCache(Mutex<HashMap<Caller, Confirmation>>);

impl ConfirmationCache {
    fn get(&self, caller: &Caller, now: Instant) -> Option<Confirmation> {
        let mut cache = self.0.lock();
        cache.retain(|_, at| Arc::strong_count(at) > 1 || now < **at + CONFIRMATION_TTL);
        cache.get(caller).cloned()
    }

    fn insert(&self, caller: Caller, now: Instant) -> Confirmation {
        let mut cache = self.0.lock();
        if cache.len() >= CONFIRMED_MAX {
            return Arc::new(now);
        }
        Arc::clone(cache.entry(caller).or_insert_with(|| Arc::new(now)))
    }
}

impl AddressVerifier {
    /// Checks a caller's certificate against its address. Returns a confirmation if the result depends on host names.
    ///
    /// # Errors
    /// The certificate is not valid for the address.
    pub(crate) async fn check(
        &self,
        identity: &Identity,
        remote: IpAddr,
    ) -> Result<Option<Confirmation>, String> {
        let remote = remote.to_canonical();
        let offline = SystemResolver { source: Source::Addresses, is_wanted: &|| false };
        let checked = check_remote(identity, remote, &offline);
        if checked.is_ok() || identity.dns_names.is_empty() {
            return checked.map(|()| None).map_err(|error| error.to_string());
        }
        let cached = self.confirmed.get(&(remote, identity.dns_names.clone()), Instant::now());
        if cached.is_some() {
            return Ok(cached);
        }
        let look_up = |lookups, sources| self.look_up(lookups, sources, identity.clone(), remote);
        let mut forward = pin!(look_up(&self.forward, &[Source::Addresses]));
        let mut reverse = pin!(look_up(&self.reverse, &[Source::AllNames, Source::FirstName]));
        let (forward, reverse) = tokio::select! {
            found = &mut forward => match found {
                Ok(confirmation) => return Ok(Some(confirmation)),
                failed => (failed, reverse.await),
            },
            found = &mut reverse => match found {
                Ok(confirmation) => return Ok(Some(confirmation)),
                failed => (forward.await, failed),
            },
        };
        // A wildcard name resolves to no address, so the error of the reverse lookup is more useful.
        let has_only_wildcards = identity.dns_names.iter().all(|name| name.starts_with("*."));
        if has_only_wildcards { forward.or(reverse) } else { reverse.or(forward) }.map(Some)
    }

    /// Queries the sources in order, until one confirms that the certificate matches the remote address.
    async fn look_up(
        &self,
        lookups: &LookupPool,
        sources: &'static [Source],
        identity: Identity,
        remote: IpAddr,
    ) -> Result<Confirmation, String> {
        let confirmed = Arc::clone(&self.confirmed);
        let search = move || {
            let caller = (remote, identity.dns_names.clone());
            let started_at = Instant::now();
            let cached = || confirmed.get(&caller, Instant::now());
            let is_wanted = &|| cached().is_none() && started_at.elapsed() < SEARCH_TIMEOUT;
            let mut failure = String::new();
            for &source in sources {
                match check_remote(&identity, remote, &SystemResolver { source, is_wanted }) {
                    Ok(()) => return Ok(confirmed.insert(caller, Instant::now())),
                    Err(error) => failure = error.to_string(),
                }
            }
            cached().ok_or(failure)
        };
        lookups.run(remote, search).await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(last: u8, name: &str) -> Caller {
        (IpAddr::from([192, 0, 2, last]), vec![name.to_owned()])
    }

    #[test]
    fn cached_confirmation_expires_only_after_the_last_connection_closes() {
        let confirmed = ConfirmationCache::default();
        let now = Instant::now();
        drop(confirmed.insert(caller(1, "a"), now));
        assert!(confirmed.get(&caller(2, "a"), now).is_none());
        assert!(confirmed.get(&caller(1, "b"), now).is_none());
        let connection = confirmed.get(&caller(1, "a"), now + CONFIRMATION_TTL / 2);
        assert!(confirmed.get(&caller(1, "a"), now + 100 * CONFIRMATION_TTL).is_some());
        drop(connection);
        assert!(confirmed.get(&caller(1, "a"), now + 100 * CONFIRMATION_TTL).is_none());
    }
}
