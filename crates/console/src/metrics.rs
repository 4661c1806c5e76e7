//! What the page needs from the metrics of a member.
//!
//! etcd has no metrics of single clients, and none of repairs. They stay empty then.

use std::collections::BTreeMap;

use serde::Serialize;

#[derive(Debug, Default, PartialEq, Serialize)]
pub(crate) struct Metrics {
    is_etched: bool,
    has_leader: Option<bool>,
    /// The ids of the members that it is connected to.
    peers: Vec<String>,
    is_repairing: bool,
    /// The ids of other members that are under repair. They serve no metrics at their own client URLs.
    #[serde(skip)]
    pub(crate) peers_under_repair: Vec<String>,
    /// The number of repairs of each kind.
    repairs: BTreeMap<String, f64>,
    /// Upper limits in seconds, and the number of syncs of the log up to each. The last one has all syncs.
    syncs: Vec<(String, f64)>,
    /// The number of calls of each method.
    calls: BTreeMap<String, f64>,
    slow_watchers: f64,
    /// By their address.
    clients: BTreeMap<String, Client>,
    certificates: Vec<Certificate>,
    /// The ports whose changed TLS files cannot work.
    failed_reloads: Vec<String>,
}

/// The member's own certificate has no kind and no name.
#[derive(Debug, PartialEq, Serialize)]
struct Certificate {
    port: String,
    kind: String,
    name: String,
    /// Seconds since 1970.
    expiry: f64,
}

#[derive(Debug, Default, PartialEq, Serialize)]
struct Client {
    requests: f64,
    received_bytes: f64,
    sent_bytes: f64,
    slow_watchers: f64,
    lag_revisions: f64,
    pending_events: f64,
}

impl Metrics {
    /// All that is known of a member under repair.
    pub(crate) fn under_repair() -> Self {
        Self { is_etched: true, is_repairing: true, ..Self::default() }
    }

    /// Reads the text format of Prometheus. Lines that it does not understand are passed over.
    pub(crate) fn of(page: &str) -> Self {
        let mut metrics = Self::default();
        for line in page.lines().filter(|line| !line.starts_with('#')) {
            let Some((series, value)) = line.rsplit_once(' ') else { continue };
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            if let Some(value) = value.parse().ok().filter(|value: &f64| value.is_finite()) {
                metrics.add(name, labels, value);
            }
        }
        metrics
    }

    fn add(&mut self, name: &str, labels: &str, value: f64) {
        let label = |name: &str| {
            let value =
                labels.split(',').find_map(|one| one.strip_prefix(name)?.strip_prefix("=\""));
            value.and_then(|value| value.split('"').next()).unwrap_or_default().to_owned()
        };
        self.is_etched |= name.starts_with("etched_");
        match name {
            "etcd_server_has_leader" => self.has_leader = Some(value > 0.0),
            "etcd_network_active_peers" if value > 0.0 => self.peers.push(label("Remote")),
            "etched_peer_repair_in_progress" => self.peers_under_repair.push(label("peer")),
            "etched_repairs_total" if value > 0.0 => _ = self.repairs.insert(label("kind"), value),
            "etcd_disk_wal_fsync_duration_seconds_bucket" => self.syncs.push((label("le"), value)),
            "grpc_server_started_total" if value > 0.0 => {
                *self.calls.entry(label("grpc_method")).or_default() += value;
            }
            "etcd_debugging_mvcc_slow_watcher_total" => self.slow_watchers = value,
            "etched_certificate_expiry_timestamp_seconds" => {
                let [port, kind, name] = ["port", "kind", "name"].map(label);
                self.certificates.push(Certificate { port, kind, name, expiry: value });
            }
            "etched_certificate_reload_failed" if value > 0.0 => {
                self.failed_reloads.push(label("port"));
            }
            _ => {
                if let Some(name) = name.strip_prefix("etched_client_") {
                    self.add_of_client(label("client"), name, value);
                }
            }
        }
    }

    fn add_of_client(&mut self, address: String, name: &str, value: f64) {
        if address.is_empty() {
            return;
        }
        let client = self.clients.entry(address).or_default();
        match name {
            "requests_total" => client.requests = value,
            "received_bytes_total" => client.received_bytes = value,
            "sent_bytes_total" => client.sent_bytes = value,
            "slow_watchers" => client.slow_watchers = value,
            "watch_lag_revisions" => client.lag_revisions = value,
            "pending_events" => client.pending_events = value,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_histogram_of_syncs_is_found_among_the_metrics() {
        let page = "# TYPE etcd_disk_wal_fsync_duration_seconds histogram\n\
                    etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"} 5\n\
                    etcd_disk_wal_fsync_duration_seconds_bucket{le=\"+Inf\"} 1.2e+06\n\
                    etcd_disk_wal_fsync_duration_seconds_sum 0.01\n";
        let syncs = vec![("0.001".to_owned(), 5.0), ("+Inf".to_owned(), 1.2e6)];
        assert_eq!(Metrics::of(page), Metrics { syncs, ..Metrics::default() });
    }

    #[test]
    fn certificates_are_found_with_their_names() {
        let page = "etched_certificate_expiry_timestamp_seconds{kind=\"ca\",name=\"a b\",port=\"peer\"} 7\n\
                    etched_certificate_reload_failed{port=\"client\"} 0\n\
                    etched_certificate_reload_failed{port=\"peer\"} 1\n";
        let [port, kind, name] = ["peer", "ca", "a b"].map(str::to_owned);
        let metrics = Metrics::of(page);
        assert_eq!(metrics.certificates, [Certificate { port, kind, name, expiry: 7.0 }]);
        assert_eq!(metrics.failed_reloads, ["peer"]);
    }

    #[test]
    fn repairs_are_found_by_their_kind() {
        let page = "etched_peer_repair_in_progress{peer=\"2f\"} 1\n\
                    etched_repairs_total{kind=\"store\"} 2\n\
                    etched_repairs_total{kind=\"member\"} 0\n";
        let repairs = [("store".to_owned(), 2.0)].into();
        let peers_under_repair = vec!["2f".to_owned()];
        let expected =
            Metrics { is_etched: true, peers_under_repair, repairs, ..Metrics::default() };
        assert_eq!(Metrics::of(page), expected);
    }
}
