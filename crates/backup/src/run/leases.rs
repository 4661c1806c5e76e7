//! Looks up the TTLs of leases, which a watch does not report.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use futures_util::StreamExt as _;
use tokio::time::{Instant, timeout};

use crate::follow::Session;
use crate::writer::Writer;

/// Maximum time by which TTL lookups may delay the storing of changes.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long TTLs are cached. They must expire, because a client may revoke a lease and grant another with the same ID.
const CACHE_TTL: Duration = Duration::from_secs(30);

/// Caches the granted TTLs of leases while a timeline is written.
#[derive(Default)]
pub(super) struct LeaseTtlCache {
    ttls: HashMap<i64, i64>,
    known_since: Option<Instant>,
    /// Leases of stored changes whose TTL lookup got no response. A later piece must include their TTLs.
    pub(super) pending: BTreeSet<i64>,
}

impl LeaseTtlCache {
    /// Looks up the TTLs of the leases in the buffered changes, and adds them to `writer`.
    pub(super) async fn add(&mut self, writer: &mut Writer, session: &Session) {
        if self.known_since.is_none_or(|since| since.elapsed() > CACHE_TTL) {
            self.ttls.clear();
            self.known_since = Some(Instant::now());
        }
        let mut requested = std::mem::take(&mut self.pending);
        requested.extend(writer.unknown_leases());
        let unknown: Vec<i64> =
            requested.iter().copied().filter(|id| !self.ttls.contains_key(id)).collect();
        let mut responses = session.granted_ttls(unknown);
        let collect_ttls = async {
            while let Some((id, ttl)) = responses.next().await {
                self.ttls.extend(ttl.ok().map(|ttl| (id, ttl)));
            }
        };
        let _ = timeout(RESPONSE_TIMEOUT, collect_ttls).await;
        for id in requested {
            match self.ttls.get(&id) {
                Some(&ttl) => writer.add_lease(id, ttl),
                None => drop(self.pending.insert(id)),
            }
        }
    }
}
