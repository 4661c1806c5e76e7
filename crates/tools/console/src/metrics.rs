//! The member metrics that the page shows.
//!
//! etcd has no metrics for individual clients, so that field is empty for etcd.

use std::collections::BTreeMap;

use etched_status::{Sample, Scrape};
use serde::Serialize;

#[derive(Debug, Default, PartialEq, Serialize)]
pub(crate) struct Metrics {
    is_etched: bool,
    /// The cumulative WAL fsync histogram, as upper bounds in seconds with their counts. The last bucket counts all
    /// fsyncs.
    syncs: Vec<(String, f64)>,
    /// The number of calls of each method.
    calls: BTreeMap<String, f64>,
    slow_watchers: f64,
    /// Keyed by client address.
    clients: BTreeMap<String, Client>,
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
    pub(crate) fn from_scrape(scrape: &Scrape) -> Self {
        let mut metrics = Self { is_etched: scrape.is_etched(), ..Self::default() };
        scrape.samples.iter().for_each(|sample| metrics.add(sample));
        metrics
    }

    fn add(&mut self, sample: &Sample) {
        let name = &*sample.name;
        let value = sample.value;
        let label = |name: &str| sample.label(name).to_owned();
        match name {
            "etcd_disk_wal_fsync_duration_seconds_bucket" => self.syncs.push((label("le"), value)),
            "grpc_server_started_total" if value > 0.0 => {
                *self.calls.entry(label("grpc_method")).or_default() += value;
            }
            "etcd_debugging_mvcc_slow_watcher_total" => self.slow_watchers = value,
            _ => {
                if let Some(name) = name.strip_prefix("etched_client_") {
                    self.add_client_sample(label("client"), name, value);
                }
            }
        }
    }

    fn add_client_sample(&mut self, address: String, name: &str, value: f64) {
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
    fn wal_fsync_histogram_is_parsed_from_metrics() {
        let page = "# TYPE etcd_disk_wal_fsync_duration_seconds histogram\n\
                    etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"} 5\n\
                    etcd_disk_wal_fsync_duration_seconds_bucket{le=\"+Inf\"} 1.2e+06\n\
                    etcd_disk_wal_fsync_duration_seconds_sum 0.01\n";
        let syncs = vec![("0.001".to_owned(), 5.0), ("+Inf".to_owned(), 1.2e6)];
        assert_eq!(
            Metrics::from_scrape(&Scrape::parse(page)),
            Metrics { syncs, ..Metrics::default() }
        );
    }
}
