//! Per-peer network metrics. The server exports them under etcd's names (`etcd_network_...`).
//!
//! etcd exports a series only after its first sample, so counters at zero and unset gauges are omitted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

/// Maximum number of peer ids with separate metrics, including unverified ids that senders claim. Further ids share one
/// set of metrics, which is not exported.
const IDS_MAX: usize = 256;
/// Maximum number of addresses whose bad requests are counted. Further addresses are ignored.
const ADDRESSES_MAX: usize = 256;

/// Bucket bounds of [`PeerMetrics::round_trips`] in seconds: 16 buckets, doubling from 0.1 ms.
pub const ROUND_TRIP_BUCKETS: [f64; 16] = exponential_buckets(0.0001);
/// Bucket bounds of [`SnapshotMetrics::seconds`]: 10 buckets, doubling from 0.1 s.
pub const SNAPSHOT_BUCKETS: [f64; 10] = exponential_buckets(0.1);

const fn exponential_buckets<const N: usize>(first: f64) -> [f64; N] {
    let mut bounds = [first; N];
    let mut at = 1;
    while at < N {
        bounds[at] = bounds[at - 1] * 2.0;
        at += 1;
    }
    bounds
}

/// All transport metrics.
#[derive(Debug, Default)]
pub struct Metrics {
    peers: Mutex<BTreeMap<u64, Arc<PeerMetrics>>>,
    overflow: Arc<PeerMetrics>,
    bad_requests: Mutex<BTreeMap<String, u64>>,
    /// Number of snapshots rejected before their sender was known. Exported as `snapshot_receive_failures` for
    /// `UNKNOWN_SNAPSHOT_SENDER`.
    pub unknown_snapshots: Counter,
}

impl Metrics {
    /// Returns the metrics of peer `id`. Link heartbeats are counted as received from id 0.
    pub fn peer(&self, id: u64) -> Arc<PeerMetrics> {
        let mut peers = self.peers.lock();
        if peers.len() >= IDS_MAX && !peers.contains_key(&id) {
            return Arc::clone(&self.overflow);
        }
        Arc::clone(peers.entry(id).or_default())
    }

    /// The metrics of all tracked peers, by id.
    pub fn peers(&self) -> Vec<(u64, Arc<PeerMetrics>)> {
        self.peers.lock().iter().map(|(id, peer)| (*id, Arc::clone(peer))).collect()
    }

    /// Returns the number of bad requests per source address, for `peer_received_failures_total`.
    pub fn bad_requests(&self) -> Vec<(String, u64)> {
        let counted = self.bad_requests.lock();
        counted.iter().map(|(address, count)| (address.clone(), *count)).collect()
    }

    pub(crate) fn count_bad_request(&self, address: &str) {
        let mut counted = self.bad_requests.lock();
        if let Some(count) = counted.get_mut(address) {
            *count += 1;
        } else if counted.len() < ADDRESSES_MAX {
            counted.insert(address.to_owned(), 1);
        }
    }
}

/// The metrics of one peer.
#[derive(Debug, Default)]
pub struct PeerMetrics {
    /// `peer_sent_bytes_total`.
    pub sent_bytes: Counter,
    /// `peer_sent_failures_total`.
    pub sent_failures: Counter,
    /// Number of TCP data segments sent on the streams to this peer.
    pub sent_segments: Counter,
    /// The number of segments counted in `sent_segments` that were lost.
    pub lost_segments: Counter,
    /// `peer_received_bytes_total`.
    pub received_bytes: Counter,
    /// `peer_received_failures_total`: messages that were dropped.
    pub received_failures: Counter,
    /// `active_peers`, with this member as `Local`.
    pub active: Gauge,
    /// Why the last attempt to open the stream from this peer has failed. None while the stream is open.
    pub stream_failure: Mutex<Option<&'static str>>,
    /// `disconnected_peers_total`.
    pub disconnected: Counter,
    /// `peer_round_trip_time_seconds`, smoothed before it is observed, as in etcd.
    pub round_trips: Histogram<16>,
    /// `snapshot_send_...`.
    pub snapshot_send: SnapshotMetrics,
    /// `snapshot_receive_...`.
    pub snapshot_receive: SnapshotMetrics,
}

impl PeerMetrics {
    pub(crate) fn observe_round_trip(&self, time: Duration) {
        self.round_trips.observe(time, &ROUND_TRIP_BUCKETS);
    }
}

/// Snapshot metrics for one direction.
#[derive(Debug, Default)]
pub struct SnapshotMetrics {
    /// `..._success`.
    pub success: Counter,
    /// `..._failures`.
    pub failures: Counter,
    /// `..._inflights_total`.
    pub inflight: Gauge,
    /// `..._total_duration_seconds`.
    pub seconds: Histogram<10>,
}

impl SnapshotMetrics {
    pub(crate) fn succeeded(&self, time: Duration) {
        self.success.add(1);
        self.seconds.observe(time, &SNAPSHOT_BUCKETS);
    }
}

/// A monotonic counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, count: usize) {
        self.0.fetch_add(count as u64, Ordering::Relaxed);
    }

    /// The sum so far.
    pub fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A gauge that may be unset.
#[derive(Debug)]
pub struct Gauge(AtomicI64);

/// The value of a gauge that was never set.
const UNSET: i64 = i64::MIN;

impl Default for Gauge {
    fn default() -> Self {
        Self(AtomicI64::new(UNSET))
    }
}

impl Gauge {
    pub(crate) fn set(&self, value: i64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Increments the gauge until the returned guard is dropped.
    pub(crate) fn track_in_flight(&self) -> impl Drop + use<'_> {
        let _ = self.0.compare_exchange(UNSET, 0, Ordering::Relaxed, Ordering::Relaxed);
        self.0.fetch_add(1, Ordering::Relaxed);
        GaugeGuard(self)
    }

    /// The current value; None if it was never set.
    pub fn value(&self) -> Option<i64> {
        Some(self.0.load(Ordering::Relaxed)).filter(|value| *value != UNSET)
    }
}

struct GaugeGuard<'a>(&'a Gauge);

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A histogram with `N` buckets.
#[derive(Debug)]
pub struct Histogram<const N: usize> {
    /// Non-cumulative counts. An observation goes into the first bucket whose bound it does not exceed.
    counts: [AtomicU64; N],
    above: AtomicU64,
    nanoseconds: AtomicU64,
}

impl<const N: usize> Default for Histogram<N> {
    fn default() -> Self {
        let counts = std::array::from_fn(|_| AtomicU64::new(0));
        Self { counts, above: AtomicU64::new(0), nanoseconds: AtomicU64::new(0) }
    }
}

/// The values of a histogram at one moment.
#[derive(Debug, Clone, PartialEq)]
pub struct HistogramSnapshot<const N: usize> {
    /// Observations at or below each bound.
    pub cumulative: [u64; N],
    /// The total number of observations.
    pub count: u64,
    /// The sum of all observations, in seconds.
    pub sum: f64,
}

impl<const N: usize> Histogram<N> {
    fn observe(&self, time: Duration, bounds: &[f64; N]) {
        let seconds = time.as_secs_f64();
        let bucket = bounds.iter().position(|bound| seconds <= *bound);
        let count = bucket.map_or(&self.above, |bucket| &self.counts[bucket]);
        count.fetch_add(1, Ordering::Relaxed);
        let nanoseconds = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.nanoseconds.fetch_add(nanoseconds, Ordering::Relaxed);
    }

    /// Returns the current values.
    pub fn snapshot(&self) -> HistogramSnapshot<N> {
        let mut sum = 0;
        let cumulative = std::array::from_fn(|bucket| {
            sum += self.counts[bucket].load(Ordering::Relaxed);
            sum
        });
        HistogramSnapshot {
            cumulative,
            count: sum + self.above.load(Ordering::Relaxed),
            sum: Duration::from_nanos(self.nanoseconds.load(Ordering::Relaxed)).as_secs_f64(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_histogram_counts_what_is_at_or_below_each_bound() {
        let peer = PeerMetrics::default();
        for microseconds in [50, 100, 150, 4_000_000] {
            peer.observe_round_trip(Duration::from_micros(microseconds));
        }
        let observed = peer.round_trips.snapshot();
        assert_eq!(observed.cumulative[..3], [2, 3, 3]);
        assert_eq!((observed.cumulative[15], observed.count), (3, 4));
        assert!((observed.sum - 4.0003).abs() < 1e-9);
        assert!((ROUND_TRIP_BUCKETS[15] - 3.2768).abs() < 1e-9);
    }

    #[test]
    fn ids_and_addresses_that_are_made_up_cost_bounded_memory() {
        let metrics = Metrics::default();
        for number in 0..1000 {
            metrics.peer(number).sent_bytes.add(1);
            metrics.count_bad_request(&number.to_string());
        }
        assert_eq!((metrics.peers().len(), metrics.bad_requests().len()), (IDS_MAX, ADDRESSES_MAX));
        assert_eq!(metrics.peer(0).sent_bytes.value(), 1);
    }

    #[test]
    fn a_gauge_is_there_from_its_first_value_on() {
        let gauge = Gauge::default();
        assert_eq!(gauge.value(), None);
        let one = gauge.track_in_flight();
        assert_eq!(gauge.value(), Some(1));
        drop(one);
        assert_eq!(gauge.value(), Some(0));
    }
}
