//! Counters for each gRPC method. They are plain atomics, because every request changes them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use etched_prometheus::Family;
use tonic::Code;

use super::{METHODS, Method};

const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Upper bounds of the handling-time histogram buckets, in milliseconds. These are the Prometheus default buckets.
const HANDLING_BUCKETS_MS: [u64; 11] = [5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000];

/// Counters of one method.
#[derive(Default)]
struct Counters {
    started: AtomicU64,
    received: AtomicU64,
    sent: AtomicU64,
    handled: [AtomicU64; CODES.len()],
    /// Number of calls per bucket, not cumulative. The last bucket counts all slower calls.
    latency_buckets: [AtomicU64; HANDLING_BUCKETS_MS.len() + 1],
    handling_ns: AtomicU64,
}

/// Counters of all methods.
pub struct MethodCounters(Vec<Counters>);

impl Default for MethodCounters {
    fn default() -> Self {
        Self::new()
    }
}

impl MethodCounters {
    pub fn new() -> Self {
        Self(METHODS.iter().map(|_| Counters::default()).collect())
    }

    fn counters(&self, method: Method) -> &Counters {
        &self.0[method as usize]
    }

    pub fn started(&self, method: Method) {
        self.counters(method).started.fetch_add(1, Ordering::Relaxed);
    }

    /// Called at the end of a call. `elapsed` is known only with `--metrics=extensive`.
    pub fn handled(&self, method: Method, code: Code, elapsed: Option<Duration>) {
        let counters = self.counters(method);
        counters.handled[code as usize].fetch_add(1, Ordering::Relaxed);
        if let Some(elapsed) = elapsed {
            let is_within = |bound: &u64| elapsed <= Duration::from_millis(*bound);
            let bucket =
                HANDLING_BUCKETS_MS.iter().position(is_within).unwrap_or(HANDLING_BUCKETS_MS.len());
            counters.latency_buckets[bucket].fetch_add(1, Ordering::Relaxed);
            counters.handling_ns.fetch_add(elapsed.as_nanos() as u64, Ordering::Relaxed);
        }
    }

    pub fn received(&self, method: Method) {
        self.counters(method).received.fetch_add(1, Ordering::Relaxed);
    }

    pub fn sent(&self, method: Method, messages: u64) {
        self.counters(method).sent.fetch_add(messages, Ordering::Relaxed);
    }

    /// Writes all metrics. Handling times are included only if `extensive` is set.
    pub fn render(&self, text: &mut String, extensive: bool) {
        self.render_family(
            text,
            "started_total",
            "gRPC calls that have started, by method.",
            |c| &c.started,
        );
        self.render_family(
            text,
            "msg_received_total",
            "gRPC request messages received, by method.",
            |c| &c.received,
        );
        self.render_family(
            text,
            "msg_sent_total",
            "gRPC response messages sent, by method.",
            |c| &c.sent,
        );
        let help = "gRPC calls that have finished, by method and status code.";
        let mut handled = Family::new(text, "grpc_server_handled_total", "counter", help);
        for (counters, labels) in self.labelled() {
            for (code, count) in CODES.iter().zip(&counters.handled) {
                handled.sample(
                    &format!("grpc_code=\"{code}\",{labels}"),
                    count.load(Ordering::Relaxed),
                );
            }
        }
        if extensive {
            self.render_handling(text);
        }
    }

    fn render_family(
        &self,
        text: &mut String,
        name: &str,
        help: &str,
        select: fn(&Counters) -> &AtomicU64,
    ) {
        let mut family = Family::new(text, format!("grpc_server_{name}"), "counter", help);
        for (counters, labels) in self.labelled() {
            family.sample(&labels, select(counters).load(Ordering::Relaxed));
        }
    }

    fn render_handling(&self, text: &mut String) {
        let help = "Time from the start of a gRPC call to its end, by method.";
        let mut family = Family::new(text, "grpc_server_handling_seconds", "histogram", help);
        for (counters, labels) in self.labelled() {
            let mut count = 0;
            let cumulative = counters.latency_buckets.each_ref().map(|bucket| {
                count += bucket.load(Ordering::Relaxed);
                count
            });
            let bounds = HANDLING_BUCKETS_MS.map(|bound| bound as f64 / 1000.0);
            let sum = counters.handling_ns.load(Ordering::Relaxed) as f64 / 1e9;
            family.histogram(&labels, bounds.into_iter().zip(cumulative), sum, count);
        }
    }

    fn labelled(&self) -> impl Iterator<Item = (&Counters, String)> {
        // Dashboards and alerts for etcd sum over all methods, so the list stays etcd's.
        let of_etcd = self.0.iter().zip(METHODS).filter(|(_, (method, ..))| !method.is_extension());
        of_etcd.map(|(counters, (_, service, method, kind))| {
            let kind = kind.label();
            let labels =
                format!("grpc_method=\"{method}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"");
            (counters, labels)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handling_time_histogram_is_cumulative() {
        let methods = MethodCounters::new();
        methods.handled(Method::Put, Code::Ok, Some(Duration::from_millis(25)));
        methods.handled(Method::Put, Code::Ok, Some(Duration::from_secs(11)));
        let mut text = String::new();
        methods.render(&mut text, true);
        let labels = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
        for (bound, count) in [("0.01", 0), ("0.025", 1), ("10", 1), ("+Inf", 2)] {
            let line =
                format!("grpc_server_handling_seconds_bucket{{{labels},le=\"{bound}\"}} {count}\n");
            assert!(text.contains(&line), "{line}");
        }
        assert!(text.contains(&format!("grpc_server_handling_seconds_sum{{{labels}}} 11.025\n")));
    }

    #[test]
    fn handling_time_histogram_is_omitted_unless_enabled() {
        let mut text = String::new();
        MethodCounters::new().render(&mut text, false);
        assert!(text.contains("grpc_server_started_total{") && !text.contains("handling"));
    }
}
