//! Renders the metrics about peers, under etcd's names. As in etcd, a metric is omitted until it has a sample.

use etched_cluster::state::Cluster;
use etched_prometheus::Family;
use etched_proto::MemberId;
use etched_transport::metrics::Metrics;
use prometheus::TextEncoder;

/// Renders the current and removed members of the cluster.
pub fn render_known_peers(text: &mut String, local_id: MemberId, cluster: &Cluster) {
    let members = cluster.members.keys().map(|id| (id, 1));
    let removed = cluster.removed.iter().map(|id| (id, 0));
    let help = "1 for each current member of the cluster, and 0 for each removed member.";
    let mut family = Family::new(text, "etcd_network_known_peers", "gauge", help);
    for (id, known) in members.chain(removed) {
        family.sample(&format!("Local=\"{local_id:x}\",Remote=\"{id:x}\""), known);
    }
}

/// Renders the metrics of the peer transport.
pub fn render(text: &mut String, metrics: &Metrics) {
    let encoded = TextEncoder::new().encode_utf8(&metrics.gather(), text);
    encoded.expect("gathered metrics are well formed, and writing to a string cannot fail");
}
