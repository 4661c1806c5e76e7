//! `/proxy/metrics`: the proxy's metrics, under etcd's names.

use std::sync::atomic::{AtomicU64, Ordering};

use etched_net::grpc::MethodCounters;
use etched_prometheus::{Family, Process};

#[derive(Debug, Default)]
pub(super) struct Metrics {
    /// Number of responses that the servers did not have to send, because the proxy shared watches among clients.
    coalesced_events: AtomicU64,
}

impl Metrics {
    /// Records that one response of a server was delivered to this many clients.
    pub(super) fn record_coalesced(&self, clients: usize) {
        self.coalesced_events.fetch_add(clients.saturating_sub(1) as u64, Ordering::Relaxed);
    }

    /// Renders all metrics in the Prometheus text format. `coalesced_watchers` is the number of watchers that share
    /// another watcher's watch.
    pub(super) fn render(&self, coalesced_watchers: usize, methods: &MethodCounters) -> String {
        let mut text = String::new();
        let saved = self.coalesced_events.load(Ordering::Relaxed) as f64;
        // There is no cache, so its counters stay 0.
        for (name, help, kind, value) in [
            ("cache_hits_total", "Always 0, because this proxy has no cache.", "gauge", 0.0),
            ("cache_keys_total", "Always 0, because this proxy has no cache.", "gauge", 0.0),
            ("cache_misses_total", "Always 0, because this proxy has no cache.", "gauge", 0.0),
            (
                "events_coalescing_total",
                "Watch responses that the cluster did not have to send, because clients share watches.",
                "counter",
                saved,
            ),
            (
                "watchers_coalescing_total",
                "Watchers that currently share another watcher's upstream watch.",
                "gauge",
                coalesced_watchers as f64,
            ),
        ] {
            Family::new(&mut text, format!("etcd_grpc_proxy_{name}"), kind, help).sample("", value);
        }
        methods.render(&mut text, false);
        Process::observe().render(&mut text);
        text
    }
}
