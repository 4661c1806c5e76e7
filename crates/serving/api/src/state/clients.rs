//! Counts the requests, bytes and slow watchers of each client, so that an operator can find the source of the load.
//!
//! Clients are identified by IP address. Each connection holds a handle to its client's counters, so counting a request
//! costs only a few additions. At most [`CLIENTS_MAX`] clients are tracked, because clients in containers keep getting
//! new addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use etched_watch::{Backlog, Stream};
use parking_lot::Mutex;

/// Maximum number of clients that are tracked. At the limit, clients without a connection are evicted. If all tracked
/// clients are connected, a new client is counted under the label `other`.
const CLIENTS_MAX: usize = 200;

/// The counters of one client.
#[derive(Debug, Clone, Default)]
pub struct ClientCounters(Arc<Counters>);

#[derive(Debug, Default)]
struct Counters {
    requests: AtomicU64,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    /// The client's watch streams. Closed streams are removed before the list grows.
    streams: Mutex<Vec<Weak<Stream>>>,
}

/// The load caused by one client.
#[derive(Debug)]
pub(crate) struct ClientLoad {
    pub(crate) client: String,
    pub(crate) requests: u64,
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
    /// The combined backlog of the client's watch streams, or None if it has none.
    pub(crate) backlog: Option<Backlog>,
}

impl ClientCounters {
    /// Counts one request from the client.
    pub(crate) fn add_request(&self) {
        self.0.requests.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn add_received(&self, bytes: usize) {
        self.0.received_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn add_sent(&self, bytes: usize) {
        self.0.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn add_stream(&self, stream: &Arc<Stream>) {
        let mut streams = self.0.streams.lock();
        if streams.len() == streams.capacity() {
            streams.retain(|stream| stream.strong_count() > 0);
        }
        streams.push(Arc::downgrade(stream));
    }

    fn load(&self, client: String) -> ClientLoad {
        let streams = self.0.streams.lock().clone();
        let backlogs = streams.iter().filter_map(|stream| Some(stream.upgrade()?.backlog()));
        ClientLoad {
            client,
            requests: self.0.requests.load(Ordering::Relaxed),
            received_bytes: self.0.received_bytes.load(Ordering::Relaxed),
            sent_bytes: self.0.sent_bytes.load(Ordering::Relaxed),
            backlog: backlogs.reduce(|sum, backlog| Backlog {
                slow_watchers: sum.slow_watchers + backlog.slow_watchers,
                revisions: sum.revisions.max(backlog.revisions),
                pending_events: sum.pending_events + backlog.pending_events,
            }),
        }
    }

    fn has_connections(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

/// The counters of all clients.
#[derive(Debug, Default)]
pub struct Clients {
    by_address: Mutex<BTreeMap<IpAddr, ClientCounters>>,
    /// Shared by clients beyond the limit and clients on unix sockets.
    other: ClientCounters,
}

impl Clients {
    /// The counter for a new connection from this address.
    pub fn counters_for(&self, address: Option<IpAddr>) -> ClientCounters {
        let Some(address) = address else { return self.other.clone() };
        let mut by_address = self.by_address.lock();
        if by_address.len() >= CLIENTS_MAX && !by_address.contains_key(&address) {
            by_address.retain(|_, counters| counters.has_connections());
            if by_address.len() >= CLIENTS_MAX {
                return self.other.clone();
            }
        }
        by_address.entry(address).or_default().clone()
    }

    /// Returns the load of each client that has sent a request.
    pub(crate) fn loads(&self) -> Vec<ClientLoad> {
        let by_address = self.by_address.lock().clone();
        let named = by_address.iter().map(|(address, counters)| (address.to_string(), counters));
        named
            .chain([("other".to_owned(), &self.other)])
            .map(|(client, counters)| counters.load(client))
            .filter(|load| load.requests > 0)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Clients {
        fn counts(&self) -> Vec<(String, u64)> {
            self.loads().into_iter().map(|load| (load.client, load.requests)).collect()
        }
    }

    fn address(number: usize) -> Option<IpAddr> {
        Some(IpAddr::from([10, 0, (number >> 8) as u8, number as u8]))
    }

    #[test]
    fn connections_from_one_address_share_counters() {
        let clients = Clients::default();
        let connections =
            [address(1), address(1), address(2), None].map(|a| clients.counters_for(a));
        connections.iter().for_each(ClientCounters::add_request);
        let expected = [("10.0.0.1", 2), ("10.0.0.2", 1), ("other", 1)];
        assert_eq!(
            clients.counts(),
            expected.map(|(client, requests)| (client.to_owned(), requests))
        );
    }

    #[test]
    fn disconnected_clients_are_evicted_at_the_limit() {
        let clients = Clients::default();
        let mut connections: Vec<_> =
            (0..CLIENTS_MAX).map(|number| clients.counters_for(address(number))).collect();
        connections.iter().for_each(ClientCounters::add_request);
        let newest = || clients.counters_for(address(CLIENTS_MAX));
        newest().add_request();
        assert_eq!(clients.counts().last(), Some(&("other".to_owned(), 1)));
        connections.pop();
        newest().add_request();
        assert_eq!(clients.counts().len(), CLIENTS_MAX + 1);
        assert_eq!(
            clients.counts().last(),
            Some(&("other".to_owned(), 1)),
            "the new client has its own counters"
        );
    }
}
