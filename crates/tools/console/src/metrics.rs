//! The member metrics that the page shows.

use std::collections::BTreeMap;

use etched_status::{Sample, Scrape};
use serde::Serialize;

#[derive(Debug, Default, PartialEq, Serialize)]
pub(crate) struct Metrics {
    /// The cumulative WAL fsync histogram, as upper bounds in seconds with their counts. The last bucket counts all
    /// fsyncs.
    syncs: Vec<(String, f64)>,
    /// The number of calls of each method.
    calls: BTreeMap<String, f64>,
    slow_watchers: f64,
}

impl Metrics {
    pub(crate) fn from_scrape(scrape: &Scrape) -> Self {
        let mut metrics = Self::default();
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
