//! Renders the peer transport's metrics under etcd's names. As in etcd, a metric is omitted until it has a sample.

use std::sync::Arc;

use etched_cluster::state::Cluster;
use etched_exposition::Family;
use etched_transport::metrics::{
    Histogram, Metrics, PeerMetrics, ROUND_TRIP_BUCKETS, SNAPSHOT_BUCKETS, SnapshotMetrics,
};

/// The label for a snapshot that was rejected before its sender was known.
const UNKNOWN: &str = "UNKNOWN_SNAPSHOT_SENDER";

fn network_family<'t>(text: &'t mut String, name: &str, kind: &str, help: &str) -> Family<'t> {
    Family::new(text, format!("etcd_network_{name}"), kind, help)
}

/// Adds a counter sample, unless it is zero.
fn count(family: &mut Family<'_>, labels: &str, value: u64) {
    if value > 0 {
        family.sample(labels, value);
    }
}

fn histogram<const N: usize>(
    family: &mut Family<'_>,
    labels: &str,
    source: &Histogram<N>,
    bounds: [f64; N],
) {
    let observed = source.snapshot();
    if observed.count > 0 {
        family.histogram(
            labels,
            bounds.into_iter().zip(observed.cumulative),
            observed.sum,
            observed.count,
        );
    }
}

/// Renders the current and removed members of the cluster. `own` is the local member's ID.
pub fn render_known_peers(text: &mut String, own: u64, cluster: &Cluster) {
    let members = cluster.members.keys().map(|id| (id, 1));
    let removed = cluster.removed.iter().map(|id| (id, 0));
    let help = "1 for each current member of the cluster, and 0 for each removed member.";
    let mut family = network_family(text, "known_peers", "gauge", help);
    for (id, known) in members.chain(removed) {
        family.sample(&format!("Local=\"{own:x}\",Remote=\"{id:x}\""), known);
    }
}

type Pick = fn(&PeerMetrics) -> u64;

/// Renders the counts of sent and lost TCP segments. A peer's loss counter appears as soon as any segment has been
/// sent, even if it is 0, so that a rate query includes the first loss.
fn render_segments(text: &mut String, peers: &[(u64, Arc<PeerMetrics>)]) {
    let counters: [(&str, &str, Pick); 2] = [
        (
            "etched_peer_sent_segments_total",
            "TCP segments with raft messages sent to each peer.",
            |peer| peer.sent_segments.value(),
        ),
        (
            "etched_peer_lost_segments_total",
            "TCP segments that were lost on the way to each peer.",
            |peer| peer.lost_segments.value(),
        ),
    ];
    for (name, help, pick) in counters {
        let mut family = Family::new(text, name, "counter", help);
        for (id, peer) in peers.iter().filter(|(_, peer)| peer.sent_segments.value() > 0) {
            family.sample(&format!("peer=\"{id:x}\""), pick(peer));
        }
    }
}

/// Renders all peer metrics. `own` is the local member's ID.
pub fn render(text: &mut String, own: u64, metrics: &Metrics) {
    let peers = metrics.peers();
    let between = |id: u64| format!("Local=\"{own:x}\",Remote=\"{id:x}\"");
    let to = |id: u64| format!("To=\"{id:x}\"");
    let from = |id: u64| format!("From=\"{id:x}\"");
    let help = "1 while the connection to the peer is active, otherwise 0.";
    let mut family = network_family(text, "active_peers", "gauge", help);
    for (id, peer) in &peers {
        if let Some(active) = peer.active.value() {
            family.sample(&between(*id), active);
        }
    }
    let help =
        "1 for each peer whose raft stream this member cannot open. A label gives the cause.";
    let mut family = Family::new(text, "etched_peer_stream_failed", "gauge", help);
    for (id, peer) in &peers {
        if let Some(cause) = *peer.stream_failure.lock() {
            family.sample(&format!("cause=\"{cause}\",peer=\"{id:x}\""), 1);
        }
    }
    render_segments(text, &peers);
    let help = "Times that the connection to each peer was lost.";
    let mut family = network_family(text, "disconnected_peers_total", "counter", help);
    for (id, peer) in &peers {
        count(&mut family, &between(*id), peer.disconnected.value());
    }
    let counters: [(&str, &str, bool, Pick); 3] = [
        ("peer_sent_bytes_total", "Bytes of raft messages sent to each peer.", true, |peer| {
            peer.sent_bytes.value()
        }),
        (
            "peer_received_bytes_total",
            "Bytes of raft messages received from each peer.",
            false,
            |peer| peer.received_bytes.value(),
        ),
        (
            "peer_sent_failures_total",
            "Raft messages that could not be sent to each peer.",
            true,
            |peer| peer.sent_failures.value(),
        ),
    ];
    for (name, help, sent, pick) in counters {
        let mut family = network_family(text, name, "counter", help);
        for (id, peer) in &peers {
            count(&mut family, &if sent { to(*id) } else { from(*id) }, pick(peer));
        }
    }
    let help = "Messages from each peer that were dropped or invalid.";
    let mut family = network_family(text, "peer_received_failures_total", "counter", help);
    for (id, peer) in &peers {
        count(&mut family, &from(*id), peer.received_failures.value());
    }
    for (address, requests) in metrics.bad_requests() {
        count(&mut family, &format!("From=\"{address}\""), requests);
    }
    let help = "Smoothed round-trip time to each peer.";
    let mut family = network_family(text, "peer_round_trip_time_seconds", "histogram", help);
    for (id, peer) in &peers {
        histogram(&mut family, &to(*id), &peer.round_trips, ROUND_TRIP_BUCKETS);
    }
    let sends: Vec<_> = peers.iter().map(|(id, peer)| (to(*id), &peer.snapshot_send)).collect();
    render_snapshots(text, &SENT, &sends, None);
    let receives: Vec<_> =
        peers.iter().map(|(id, peer)| (from(*id), &peer.snapshot_receive)).collect();
    let unknown = (format!("From=\"{UNKNOWN}\""), metrics.unknown_snapshots.value());
    render_snapshots(text, &RECEIVED, &receives, Some(&unknown));
}

/// The names and help texts of the four snapshot metrics: successes, failures, snapshots in flight, and duration.
type Names = [(&'static str, &'static str); 4];

const SENT: Names = [
    ("snapshot_send_success", "Snapshots sent successfully to each peer."),
    ("snapshot_send_failures", "Failed attempts to send a snapshot to each peer."),
    ("snapshot_send_inflights_total", "Snapshots currently being sent to each peer."),
    ("snapshot_send_total_duration_seconds", "Time taken to send a snapshot to a peer."),
];

const RECEIVED: Names = [
    ("snapshot_receive_success", "Snapshots received successfully from each peer."),
    ("snapshot_receive_failures", "Failed attempts to receive a snapshot from each peer."),
    ("snapshot_receive_inflights_total", "Snapshots currently being received from each peer."),
    ("snapshot_receive_total_duration_seconds", "Time taken to receive a snapshot from a peer."),
];

fn render_snapshots(
    text: &mut String,
    names: &Names,
    source: &[(String, &SnapshotMetrics)],
    unknown: Option<&(String, u64)>,
) {
    let [success, failures, inflight, seconds] = names;
    let mut family = network_family(text, success.0, "counter", success.1);
    for (label, snapshots) in source {
        count(&mut family, label, snapshots.success.value());
    }
    let mut family = network_family(text, failures.0, "counter", failures.1);
    for (label, snapshots) in source {
        count(&mut family, label, snapshots.failures.value());
    }
    if let Some((label, refused)) = unknown {
        count(&mut family, label, *refused);
    }
    let mut family = network_family(text, inflight.0, "gauge", inflight.1);
    for (label, snapshots) in source {
        if let Some(count) = snapshots.inflight.value() {
            family.sample(label, count);
        }
    }
    let mut family = network_family(text, seconds.0, "histogram", seconds.1);
    for (label, snapshots) in source {
        histogram(&mut family, label, &snapshots.seconds, SNAPSHOT_BUCKETS);
    }
}
