//! Per-peer network metrics, under etcd's names (`etcd_network_...`).
//!
//! etcd exports a series only after its first sample, so each series is created on first use. Senders can claim any id
//! and use many addresses, so the number of label values is limited.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use etched_proto::MemberId;
use parking_lot::Mutex;
use prometheus::core::{Collector, MetricVec, MetricVecBuilder};
use prometheus::proto::MetricFamily;
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts,
    Registry, exponential_buckets,
};

/// Maximum number of peer ids with separate metrics, including unverified ids that senders claim. Further ids share one
/// set of metrics, which is not exported.
const IDS_MAX: usize = 256;
/// Maximum number of addresses whose bad requests are counted. Further addresses are ignored.
const ADDRESSES_MAX: usize = 256;
/// The label for a snapshot that was rejected before its sender was known.
const UNKNOWN_SENDER: &str = "UNKNOWN_SNAPSHOT_SENDER";

/// One series of a metric. It is exported from the first time that it is dereferenced.
type Series<M> = LazyLock<M, Box<dyn FnOnce() -> M + Send>>;

fn series<T: MetricVecBuilder + 'static>(family: &MetricVec<T>, label: &str) -> Series<T::M> {
    let family = family.clone();
    let label = label.to_owned();
    LazyLock::new(Box::new(move || family.with_label_values(&[label])))
}

/// All transport metrics.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    families: Families,
    peers: Mutex<BTreeMap<u64, Arc<PeerMetrics>>>,
    overflow: Arc<PeerMetrics>,
    /// The addresses whose bad requests are counted.
    addresses: Mutex<BTreeSet<String>>,
}

impl Metrics {
    pub(crate) fn new(local_id: MemberId) -> Self {
        let registry = Registry::new();
        let unexported = Families::register(&Registry::new(), local_id);
        Self {
            families: Families::register(&registry, local_id),
            registry,
            peers: Mutex::default(),
            overflow: Arc::new(PeerMetrics::new(&unexported, 0)),
            addresses: Mutex::default(),
        }
    }

    /// Returns the current values of all metrics that have a series.
    pub fn gather(&self) -> Vec<MetricFamily> {
        self.registry.gather()
    }

    /// Returns the metrics of peer `id`. Link heartbeats are counted as received from id 0.
    pub(crate) fn peer(&self, id: u64) -> Arc<PeerMetrics> {
        let mut peers = self.peers.lock();
        if peers.len() >= IDS_MAX && !peers.contains_key(&id) {
            return Arc::clone(&self.overflow);
        }
        let create = || Arc::new(PeerMetrics::new(&self.families, id));
        Arc::clone(peers.entry(id).or_insert_with(create))
    }

    /// Counts a request that cannot be decoded. Its sender is unknown, so the label is its source address.
    pub(crate) fn count_bad_request(&self, address: &str) {
        let mut addresses = self.addresses.lock();
        if addresses.len() < ADDRESSES_MAX {
            addresses.insert(address.to_owned());
        }
        if addresses.contains(address) {
            self.families.received_failures.with_label_values(&[address]).inc();
        }
    }

    /// Counts a snapshot that was rejected before its sender was known.
    pub(crate) fn count_unknown_snapshot(&self) {
        self.families.snapshot_receive.failures.with_label_values(&[UNKNOWN_SENDER]).inc();
    }

    /// Counts a request that was rejected because it carries the id of another cluster.
    pub(crate) fn count_other_cluster_request(&self) {
        self.families.other_cluster_requests.with_label_values::<&str>(&[]).inc();
    }
}

/// The metrics of one peer.
#[derive(Debug)]
pub(crate) struct PeerMetrics {
    pub(crate) active: Series<IntGauge>,
    pub(crate) disconnected: Series<IntCounter>,
    pub(crate) sent_bytes: Series<IntCounter>,
    pub(crate) sent_failures: Series<IntCounter>,
    pub(crate) received_bytes: Series<IntCounter>,
    pub(crate) received_failures: Series<IntCounter>,
    pub(crate) round_trips: Series<Histogram>,
    pub(crate) snapshot_send: SnapshotMetrics,
    pub(crate) snapshot_receive: SnapshotMetrics,
    sent_segments: Series<IntCounter>,
    lost_segments: Series<IntCounter>,
    stream_failures: IntGaugeVec,
    /// The cause in this peer's series of `stream_failures`, if it has one.
    stream_failure: Mutex<Option<&'static str>>,
    /// The peer's id as a label value.
    label: String,
}

impl PeerMetrics {
    fn new(families: &Families, id: u64) -> Self {
        let label = format!("{id:x}");
        Self {
            active: series(&families.active, &label),
            disconnected: series(&families.disconnected, &label),
            sent_bytes: series(&families.sent_bytes, &label),
            sent_failures: series(&families.sent_failures, &label),
            received_bytes: series(&families.received_bytes, &label),
            received_failures: series(&families.received_failures, &label),
            round_trips: series(&families.round_trips, &label),
            snapshot_send: SnapshotMetrics::new(&families.snapshot_send, &label),
            snapshot_receive: SnapshotMetrics::new(&families.snapshot_receive, &label),
            sent_segments: series(&families.sent_segments, &label),
            lost_segments: series(&families.lost_segments, &label),
            stream_failures: families.stream_failures.clone(),
            stream_failure: Mutex::default(),
            label,
        }
    }

    /// Counts bytes sent to the peer. A count of 0 does not create the series.
    pub(crate) fn count_sent_bytes(&self, bytes: usize) {
        if bytes > 0 {
            self.sent_bytes.inc_by(bytes as u64);
        }
    }

    /// Counts bytes received from the peer. A count of 0 does not create the series.
    pub(crate) fn count_received_bytes(&self, bytes: usize) {
        if bytes > 0 {
            self.received_bytes.inc_by(bytes as u64);
        }
    }

    /// Counts sent and lost TCP segments. The loss counter appears with the first segment, even if it is 0, so that a
    /// rate query includes the first loss.
    pub(crate) fn count_segments(&self, sent: usize, lost: usize) {
        if sent > 0 || lost > 0 {
            self.sent_segments.inc_by(sent as u64);
            self.lost_segments.inc_by(lost as u64);
        }
    }

    /// Records why the last attempt to open the stream from this peer failed. `None` removes the series.
    pub(crate) fn set_stream_failure(&self, cause: Option<&'static str>) {
        let mut current = self.stream_failure.lock();
        if *current == cause {
            return;
        }
        if let Some(cause) = cause {
            self.stream_failures.with_label_values(&[cause, &self.label]).set(1);
        }
        if let Some(previous) = std::mem::replace(&mut *current, cause) {
            // This fails only if the series is already absent.
            let _ = self.stream_failures.remove_label_values(&[previous, &self.label]);
        }
    }
}

/// The snapshot metrics of one peer, for one direction.
#[derive(Debug)]
pub(crate) struct SnapshotMetrics {
    pub(crate) success: Series<IntCounter>,
    pub(crate) failures: Series<IntCounter>,
    pub(crate) inflight: Series<IntGauge>,
    pub(crate) seconds: Series<Histogram>,
}

impl SnapshotMetrics {
    fn new(families: &SnapshotFamilies, label: &str) -> Self {
        Self {
            success: series(&families.success, label),
            failures: series(&families.failures, label),
            inflight: series(&families.inflight, label),
            seconds: series(&families.seconds, label),
        }
    }

    /// Counts a snapshot as in flight until the returned guard is dropped.
    pub(crate) fn track_in_flight(&self) -> impl Drop + use<'_> {
        self.inflight.inc();
        InFlightGuard(&self.inflight)
    }

    pub(crate) fn succeeded(&self, duration: Duration) {
        self.success.inc();
        self.seconds.observe(duration.as_secs_f64());
    }
}

struct InFlightGuard<'a>(&'a IntGauge);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// The metrics. Most have a label for the peer.
#[derive(Debug)]
struct Families {
    active: IntGaugeVec,
    disconnected: IntCounterVec,
    sent_bytes: IntCounterVec,
    sent_failures: IntCounterVec,
    received_bytes: IntCounterVec,
    received_failures: IntCounterVec,
    round_trips: HistogramVec,
    snapshot_send: SnapshotFamilies,
    snapshot_receive: SnapshotFamilies,
    sent_segments: IntCounterVec,
    lost_segments: IntCounterVec,
    stream_failures: IntGaugeVec,
    /// Has no label, because a sender can claim any cluster id.
    other_cluster_requests: IntCounterVec,
}

#[derive(Debug)]
struct SnapshotFamilies {
    success: IntCounterVec,
    failures: IntCounterVec,
    inflight: IntGaugeVec,
    seconds: HistogramVec,
}

impl Families {
    #[rustfmt::skip]
    fn register(registry: &Registry, local_id: MemberId) -> Self {
        let counter = |label, opts| register(registry, IntCounterVec::new(opts, &[label]));
        let gauge = |label, opts| register(registry, IntGaugeVec::new(opts, &[label]));
        // Each bucket bound is twice the previous one.
        let histogram = |label, first_bound, count, opts| {
            let buckets = exponential_buckets(first_bound, 2.0, count).expect("the arguments are positive");
            register(registry, HistogramVec::new(HistogramOpts::from(opts).buckets(buckets), &[label]))
        };
        let network = |name, help| Opts::new(name, help).namespace("etcd").subsystem("network");
        let local = |name, help| network(name, help).const_label("Local", format!("{local_id:x}"));
        Self {
            active: gauge("Remote", local("active_peers",
                "1 while the connection to the peer is active, otherwise 0.")),
            disconnected: counter("Remote", local("disconnected_peers_total",
                "Times that the connection to each peer was lost.")),
            sent_bytes: counter("To", network("peer_sent_bytes_total",
                "Bytes of raft messages sent to each peer.")),
            sent_failures: counter("To", network("peer_sent_failures_total",
                "Raft messages that could not be sent to each peer.")),
            received_bytes: counter("From", network("peer_received_bytes_total",
                "Bytes of raft messages received from each peer.")),
            received_failures: counter("From", network("peer_received_failures_total",
                "Messages from each peer that were dropped or invalid.")),
            round_trips: histogram("To", 0.0001, 16, network("peer_round_trip_time_seconds",
                "Smoothed round-trip time to each peer.")),
            snapshot_send: SnapshotFamilies {
                success: counter("To", network("snapshot_send_success",
                    "Snapshots sent successfully to each peer.")),
                failures: counter("To", network("snapshot_send_failures",
                    "Failed attempts to send a snapshot to each peer.")),
                inflight: gauge("To", network("snapshot_send_inflights_total",
                    "Snapshots currently being sent to each peer.")),
                seconds: histogram("To", 0.1, 10, network("snapshot_send_total_duration_seconds",
                    "Time taken to send a snapshot to a peer.")),
            },
            snapshot_receive: SnapshotFamilies {
                success: counter("From", network("snapshot_receive_success",
                    "Snapshots received successfully from each peer.")),
                failures: counter("From", network("snapshot_receive_failures",
                    "Failed attempts to receive a snapshot from each peer.")),
                inflight: gauge("From", network("snapshot_receive_inflights_total",
                    "Snapshots currently being received from each peer.")),
                seconds: histogram("From", 0.1, 10, network("snapshot_receive_total_duration_seconds",
                    "Time taken to receive a snapshot from a peer.")),
            },
            sent_segments: counter("peer", Opts::new("etched_peer_sent_segments_total",
                "TCP segments with raft messages sent to each peer.")),
            lost_segments: counter("peer", Opts::new("etched_peer_lost_segments_total",
                "TCP segments that were lost on the way to each peer.")),
            stream_failures: register(registry, IntGaugeVec::new(Opts::new("etched_peer_stream_failed",
                "1 for each peer whose raft stream this member cannot open. A label gives the cause."),
                &["cause", "peer"])),
            other_cluster_requests: register(registry, IntCounterVec::new(Opts::new("etched_other_cluster_requests_total",
                "Raft requests that were rejected because they carry the ID of another cluster."), &[])),
        }
    }
}

fn register<C: Collector + Clone + 'static>(
    registry: &Registry,
    family: prometheus::Result<C>,
) -> C {
    let family = family.expect("the metric's name and labels are valid");
    registry.register(Box::new(family.clone())).expect("each metric is registered once");
    family
}

#[cfg(test)]
mod tests {
    use prometheus::TextEncoder;

    use super::*;

    fn metrics() -> Metrics {
        Metrics::new(MemberId::new(1).unwrap())
    }

    /// The exported lines that contain `part`, without comments.
    fn samples(metrics: &Metrics, part: &str) -> Vec<String> {
        let text = TextEncoder::new().encode_to_string(&metrics.gather()).unwrap();
        let lines = text.lines().filter(|line| !line.starts_with('#') && line.contains(part));
        lines.map(str::to_owned).collect()
    }

    #[test]
    fn histogram_buckets_are_cumulative_and_inclusive() {
        let metrics = metrics();
        for seconds in [0.00005, 0.0001, 0.00015, 4.0] {
            metrics.peer(0xa).round_trips.observe(seconds);
        }
        let buckets = samples(&metrics, "_bucket");
        let bucket = |bound: &str, count: u64| {
            let name = "etcd_network_peer_round_trip_time_seconds_bucket";
            format!("{name}{{To=\"a\",le=\"{bound}\"}} {count}")
        };
        assert_eq!(buckets[..2], [bucket("0.0001", 2), bucket("0.0002", 3)]);
        assert_eq!(buckets[15..], [bucket("3.2768", 3), bucket("+Inf", 4)]);
    }

    #[test]
    fn tracked_peer_ids_and_addresses_are_bounded() {
        let metrics = metrics();
        for number in 0..1000 {
            metrics.peer(number).count_sent_bytes(1);
            metrics.count_bad_request(&number.to_string());
        }
        assert_eq!(samples(&metrics, "sent_bytes").len(), IDS_MAX);
        assert_eq!(samples(&metrics, "received_failures").len(), ADDRESSES_MAX);
        assert_eq!(metrics.peer(0).sent_bytes.get(), 1);
    }

    #[test]
    fn gauge_has_no_value_until_first_used() {
        let metrics = metrics();
        let peer = metrics.peer(2);
        assert!(metrics.gather().is_empty());
        let guard = peer.snapshot_send.track_in_flight();
        assert_eq!(
            samples(&metrics, ""),
            ["etcd_network_snapshot_send_inflights_total{To=\"2\"} 1"]
        );
        drop(guard);
        assert_eq!(
            samples(&metrics, ""),
            ["etcd_network_snapshot_send_inflights_total{To=\"2\"} 0"]
        );
        peer.active.set(0);
        let active = "etcd_network_active_peers{Local=\"1\",Remote=\"2\"} 0";
        assert_eq!(samples(&metrics, "active"), [active]);
    }

    #[test]
    fn counters_appear_with_their_first_nonzero_count() {
        let metrics = metrics();
        let peer = metrics.peer(2);
        peer.count_sent_bytes(0);
        peer.count_received_bytes(0);
        peer.count_segments(0, 0);
        assert!(metrics.gather().is_empty());
        peer.count_segments(3, 0);
        let lost = "etched_peer_lost_segments_total{peer=\"2\"} 0";
        let sent = "etched_peer_sent_segments_total{peer=\"2\"} 3";
        assert_eq!(samples(&metrics, ""), [lost, sent]);
    }

    #[test]
    fn only_the_latest_stream_failure_is_exported() {
        let metrics = metrics();
        let peer = metrics.peer(2);
        for cause in ["dns", "tls", "tls"] {
            peer.set_stream_failure(Some(cause));
        }
        assert_eq!(
            samples(&metrics, ""),
            ["etched_peer_stream_failed{cause=\"tls\",peer=\"2\"} 1"]
        );
        peer.set_stream_failure(None);
        assert!(metrics.gather().is_empty());
    }
}
