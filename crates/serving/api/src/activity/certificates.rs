//! Lists the certificates of open connections that expire soon, or that the current CAs would refuse.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use etched_proto::etchedpb::{ClientCertificate, SampleResponse};
use etched_tls::Presented;
use parking_lot::Mutex;

use super::party::{Certified, host};
use super::view::View;

/// Maximum number of certificates in a sample. The least urgent are only counted.
const LISTED_MAX: usize = 100;
/// Maximum number of addresses that are listed for one certificate.
const ADDRESSES_MAX: usize = 8;

/// The open connections with a client certificate. Closed connections are removed before the list grows.
#[derive(Default)]
pub(crate) struct Certificates(Mutex<Vec<Weak<Certified>>>);

/// The connections with one certificate.
struct Usage {
    certificate: Arc<Presented>,
    connections: u64,
    addresses: BTreeSet<Option<IpAddr>>,
}

impl Certificates {
    pub(crate) fn add(&self, connection: &Arc<Certified>) {
        let mut connections = self.0.lock();
        if connections.len() == connections.capacity() {
            connections.retain(|connection| connection.strong_count() > 0);
            let open = connections.len();
            connections.reserve(open);
        }
        connections.push(Arc::downgrade(connection));
    }

    /// May verify signatures, so this must not run on a network thread.
    pub(crate) fn report(&self, view: &View, response: &mut SampleResponse) {
        let connections = self.0.lock().clone();
        let mut usages = HashMap::new();
        for connection in connections.iter().filter_map(Weak::upgrade) {
            let party = Arc::clone(&connection.party.lock());
            if view.shows(&party) {
                let usage =
                    usages.entry(Arc::as_ptr(&connection.certificate)).or_insert_with(|| {
                        let certificate = Arc::clone(&connection.certificate);
                        Usage { certificate, connections: 0, addresses: BTreeSet::new() }
                    });
                usage.connections += 1;
                usage.addresses.insert(party.address.map(|address| address.ip()));
            }
        }
        let mut rows: Vec<_> = usages.into_values().filter_map(Usage::into_warning).collect();
        rows.sort_by_key(|row| (row.refusal.is_empty(), row.expires_at));
        response.certificate_count = rows.len() as u64;
        rows.truncate(LISTED_MAX);
        response.certificates = rows;
    }
}

impl Usage {
    fn into_warning(self) -> Option<ClientCertificate> {
        let expiry = &self.certificate.expiry;
        let expires_soon = expiry.is_near();
        let refusal = self.certificate.refusal();
        (expires_soon || refusal.is_some()).then(|| ClientCertificate {
            name: expiry.name.clone(),
            expires_at: expiry.time,
            expires_soon,
            refusal: refusal.unwrap_or_default(),
            connections: self.connections,
            addresses: self.addresses.into_iter().take(ADDRESSES_MAX).map(host).collect(),
        })
    }
}
