//! Tests the rules on observations that real processes cannot produce on demand. `compat-tests/clusters` covers the
//! rest.

use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_proto::etcdserverpb as pb;

use crate::details::{Answer, Details};
use crate::probe::{Calls, Failure, Probe};
use crate::{Cluster, Health, Report, Scrape, diagnose};

const SPAN: Duration = Duration::from_secs(3);

fn calls(millis: &[u64]) -> Calls {
    Calls { times: millis.iter().copied().map(Duration::from_millis).collect(), ..Calls::default() }
}

/// Returns the probe of a member that is serving under leader 1. `metrics` is prepended to the default metrics. A value
/// that starts with `+` is a counter that increases from 0 between the scrapes.
pub(crate) fn serving(id: u64, metrics: &str) -> Probe {
    let mut page = format!("{metrics}\netched_repair_in_progress 0\n");
    for peer in 1..=3 {
        page += &format!("etcd_network_active_peers{{Remote=\"{peer}\"}} 1\n");
        page += &format!("etcd_network_peer_received_bytes_total{{From=\"{peer}\"}} +9\n");
    }
    let gauges: Vec<_> = page.lines().filter(|line| !line.contains('+')).collect();
    let mut first = Scrape::parse(&gauges.join("\n"));
    let latest = Scrape::parse(&page);
    first.at = latest.at - SPAN;
    let header = Some(pb::ResponseHeader { member_id: id, revision: 1000, ..Default::default() });
    Probe {
        url: format!("http://m{id}:1"),
        age: SPAN,
        has_responded: true,
        status: Some(pb::StatusResponse { header, leader: 1, ..Default::default() }),
        details: Details {
            description: Answer::Received(Default::default()),
            quotas: Answer::Received(Default::default()),
            clients: Answer::Received(Default::default()),
            usage: Answer::Unsupported,
        },
        local: calls(&[1]),
        reads: calls(&[1]),
        scrapes: Some([first, latest].map(Arc::new)),
        ..Probe::default()
    }
}

pub(crate) fn list(name: &str, ids: &[u64]) -> pb::MemberListResponse {
    let member = |id: u64| pb::Member {
        id,
        name: format!("{name}{id}"),
        client_urls: vec![format!("http://m{id}:1")],
        peer_urls: vec![format!("http://m{id}:2")],
        ..Default::default()
    };
    pb::MemberListResponse { header: None, members: ids.iter().copied().map(member).collect() }
}

pub(crate) fn report(name: &str, probes: [Probe; 3]) -> Report {
    diagnose(&Cluster::new(Some(&list(name, &[1, 2, 3])), probes.into()))
}

pub(crate) fn with_third(third: Probe) -> Report {
    report("m", [serving(1, ""), serving(2, ""), third])
}

pub(crate) fn finding_ids(report: &Report) -> String {
    let all = report
        .findings
        .iter()
        .map(|finding| format!("{} {}", finding.id, finding.member.as_deref().unwrap_or("-")));
    all.collect::<Vec<_>>().join(", ")
}

#[test]
fn metrics_produce_findings_only_for_faults() {
    let used = |bytes, more| {
        format!("etcd_server_quota_backend_bytes 100\netched_quota_used_bytes {bytes}\n{more}")
    };
    let syncs = |sign| {
        format!(
            "etcd_disk_wal_fsync_duration_seconds_sum {sign}2\netcd_disk_wal_fsync_duration_seconds_count {sign}5"
        )
    };
    let busy = "etched_client_requests_total{client=\"a\"} +9000\netcd_server_proposals_applied_total +9000";
    for (metrics, expected) in [
        (&*used(79, ""), ""),
        (&used(99, ""), "quota-near m3"),
        (&used(30, "etcd_debugging_mvcc_keys_total 1"), "no-compaction -"),
        (&used(30, "etcd_debugging_mvcc_keys_total 900"), ""),
        (&used(30, "etcd_debugging_mvcc_keys_total 1\netched_auto_compaction_enabled 1"), ""),
        (&syncs("+"), "disk-slow m3"),
        (&syncs(""), ""),
        ("etched_wal_recent_sync_seconds 0.4", "disk-slow m3"),
        ("etched_recent_tick_delay_seconds 0.3", "member-slow m3"),
        ("etched_recent_tick_delay_seconds 0.02", ""),
        ("etched_disk_available_bytes 0", "disk-low m3"),
        ("etched_certificate_reload_failed{port=\"peer\"} 1", "certificate-refused m3"),
        ("etched_certificate_reload_failed{port=\"peer\"} 0", ""),
        ("etched_peer_stream_failed{cause=\"timeout\",peer=\"2\"} 1", "link-broken m3"),
        ("etched_member_state{reason=\"cut_off\",state=\"impaired\"} 1", "member-cut-off m3"),
        (busy, ""),
        (&format!("{busy}\netcd_server_proposals_pending 900"), "client-flood m3"),
    ] {
        let report = with_third(serving(3, metrics));
        assert_eq!(finding_ids(&report), expected, "{metrics}");
        assert_eq!(report.health == Health::Healthy, expected.is_empty());
    }
}

#[test]
fn failed_certificate_reload_blocks_restarts() {
    let refused = serving(3, "etched_certificate_reload_failed{port=\"peer\"} 1");
    assert!(!with_third(refused).is_settled);
}

#[test]
fn repeated_pauses_are_reported_but_steady_latency_and_single_pause_are_not() {
    const PAUSES: &[u64] = &[1, 400, 400, 400, 400];
    let timed = |id, local: &[u64], reads: &[u64]| Probe {
        local: calls(local),
        reads: calls(reads),
        ..serving(id, "")
    };
    assert_eq!(finding_ids(&with_third(timed(3, &[150; 20], &[450; 7]))), "");
    assert_eq!(finding_ids(&with_third(timed(3, &[1, 1900], &[1, 1900]))), "");
    assert_eq!(
        finding_ids(&with_third(Probe { own_delay: SPAN / 2, ..timed(3, PAUSES, PAUSES) })),
        ""
    );
    let late = |id| serving(id, "etched_recent_tick_delay_seconds 0.1");
    assert_eq!(finding_ids(&report("m", [1, 2, 3].map(late))), "");
    assert_eq!(finding_ids(&with_third(timed(3, PAUSES, PAUSES))), "member-slow m3");
    assert_eq!(finding_ids(&with_third(timed(3, &[1], PAUSES))), "link-slow m3");
    assert_eq!(
        finding_ids(&report("m", [1, 2, 3].map(|id| timed(id, &[1], PAUSES)))),
        "link-slow m1"
    );
}

#[test]
fn leader_link_is_blamed_if_reads_pause_only_on_followers() {
    let cases: [([&[u64]; 3], &str); 7] = [
        ([&[228, 210], &[233, 231, 238, 187], &[263, 228, 353, 241]], "link-slow m1"),
        ([&[], &[262, 249], &[241, 183]], "link-slow m1"),
        ([&[], &[1478], &[236, 303]], "link-slow m1"),
        // No finding for high load, an election, a defragmentation of each follower, or two pauses on one follower.
        ([&[200, 300, 250], &[240, 330, 290], &[260, 350, 270]], ""),
        ([&[1200], &[1200, 200], &[1300]], ""),
        ([&[], &[900], &[900]], ""),
        ([&[], &[], &[400, 400]], ""),
    ];
    for (pauses, expected) in cases {
        let probes = [1, 2, 3].map(|id: u8| Probe {
            reads: calls(&[&[1], pauses[usize::from(id) - 1]].concat()),
            ..serving(id.into(), "")
        });
        assert_eq!(finding_ids(&report("m", probes)), expected, "{pauses:?}");
    }
}

#[test]
fn packet_loss_blames_leader_only_if_all_its_links_are_lossy() {
    let counts = |peer, sent, lost| {
        format!(
            "etched_peer_sent_segments_total{{peer=\"{peer}\"}} +{sent}\n\
             etched_peer_lost_segments_total{{peer=\"{peer}\"}} {lost}\n"
        )
    };
    for (sent, [to_second, to_third, from_third], expected) in [
        (200, ["+20", "+9", "+9"], "link-slow m1"),
        (20, ["+2", "+1", "+1"], "link-slow m1"),
        (200, ["+1", "+20", "+20"], "link-slow m3"),
        (200, ["0", "0", "+20"], "link-slow m3"),
        // No finding for too few lost segments, a low loss rate, or losses before the observation.
        (20, ["0", "+3", "0"], ""),
        (9000, ["+50", "+50", "+50"], ""),
        (200, ["90", "90", "90"], ""),
    ] {
        let leader = serving(1, &(counts(2, sent, to_second) + &counts(3, sent, to_third)));
        let probes = vec![leader, serving(2, ""), serving(3, &counts(1, sent, from_third))];
        let cluster = Cluster::new(Some(&list("m", &[1, 2, 3])), probes);
        assert_eq!(
            finding_ids(&diagnose(&cluster)),
            expected,
            "{to_second} {to_third} {from_third}"
        );
        assert_eq!(crate::rules::is_calm(&cluster), to_second == "90");
    }
    let only_link = with_third(serving(3, &counts(1, 200, "+20")));
    assert!(format!("{:?}", only_link.findings).contains("can also be on the leader"));
}

#[test]
fn short_read_pause_extends_observation() {
    for (reads, expected) in [([1, 20], true), ([300, 320], true), ([1, 100], false)] {
        let third = Probe { reads: calls(&reads), ..serving(3, "") };
        let probes = vec![serving(1, ""), serving(2, ""), third];
        let cluster = Cluster::new(Some(&list("m", &[1, 2, 3])), probes);
        assert_eq!(crate::rules::is_calm(&cluster), expected, "{reads:?}");
    }
}

#[test]
fn unobserved_member_makes_health_unknown() {
    let unreachable = Probe { url: "http://m3:1".to_owned(), ..Probe::default() };
    let other_server = Probe { url: unreachable.url.clone(), ..serving(9, "") };
    let probed_late = Probe { is_connected: true, ..unreachable.clone() };
    let unproven = Probe { reads: Calls::default(), ..serving(3, "") };
    for third in [unreachable, other_server, unproven, probed_late] {
        let report = with_third(third);
        assert_eq!(
            (report.health, report.can_lose, report.is_settled),
            (Health::Unknown, None, false)
        );
    }
    let without_metrics = with_third(Probe { scrapes: None, ..serving(3, "") });
    assert_eq!((without_metrics.health, without_metrics.is_settled), (Health::Unknown, false));
    let behind_ingress = with_third(Probe { scrapes: None, is_balanced: true, ..serving(3, "") });
    assert_eq!((behind_ingress.health, behind_ingress.is_settled), (Health::Unknown, true));
}

#[test]
fn cluster_is_unavailable_if_a_majority_of_disks_hang() {
    let stalled = |id| serving(id, "etched_wal_write_pending_seconds 5");
    let report = report("m", [serving(1, ""), stalled(2), stalled(3)]);
    assert_eq!(finding_ids(&report), "no-quorum -, disk-hangs m2, disk-hangs m3");
    assert_eq!(report.health, Health::Unavailable);
}

#[test]
fn closed_client_port_is_diagnosed_from_peer_metrics() {
    let full = "etched_peer_waiting{peer=\"3\",reason=\"full_disk\"} 1";
    for (metrics, expected) in [
        ("", ""),
        ("etched_peer_repair_in_progress{peer=\"3\"} 1", "member-repairing m3"),
        (full, "disk-full m3"),
        (
            &format!("{full}\netched_peer_stream_failed{{cause=\"refused\",peer=\"3\"}} 1"),
            "member-down m3",
        ),
    ] {
        let closed = Probe {
            url: "http://m3:1".to_owned(),
            failure: Some(Failure::Refused),
            ..Probe::default()
        };
        assert_eq!(
            finding_ids(&report("m", [serving(1, metrics), serving(2, ""), closed])),
            expected
        );
    }
}

#[test]
fn control_characters_in_member_names_are_escaped() {
    let report = report(
        "ä\x1b[2J\n\u{9b}\u{202e}",
        [1, 2, 3].map(|id| serving(id, "etched_disk_available_bytes 0")),
    );
    let escaped = r"ä\u{1b}[2J\n\u{9b}\u{202e}1";
    assert_eq!(report.members[0].name, escaped);
    assert!(report.findings[0].summary.contains(escaped));
}

/// Whether `separate-clusters` is reported when the user specifies only the first member's endpoint.
fn are_separate(first: Probe, third: Probe) -> bool {
    let probes = [Probe { is_given: true, ..first }, serving(2, ""), third];
    finding_ids(&report("m", probes)).starts_with("separate-clusters")
}

#[test]
fn listed_member_in_other_cluster_is_reported_but_unrelated_server_is_not() {
    for (id, expected) in [(3, true), (9, false)] {
        let first = Probe { list: Some(list("m", &[1, 2, 3])), ..serving(1, "") };
        let mut third = Probe { list: Some(list("m", &[id])), ..serving(3, "") };
        third.status.as_mut().unwrap().header =
            Some(pb::ResponseHeader { cluster_id: 7, member_id: id, ..Default::default() });
        assert_eq!(are_separate(first, third), expected, "{id}");
    }
}

#[test]
fn split_brain_requires_simultaneously_different_member_lists() {
    const OLD: &[u64] = &[1, 2, 3];
    const NEW: &[u64] = &[3];
    let start = Instant::now();
    let with_leader = |id: u64, reads: [(u32, &[u64]); 2]| {
        let mut probe = serving(id, "");
        probe.status.as_mut().unwrap().leader = id;
        for (step, ids) in reads {
            probe.list = Some(list("m", ids));
            probe.confirm_list(start + SPAN * step, start + SPAN * (step + 1));
        }
        probe
    };
    for (case, reads, expected) in [
        ("two sides", [(1, NEW), (6, NEW)], true),
        ("an election", [(1, OLD), (6, OLD)], false),
        ("a change in flight", [(1, OLD), (6, NEW)], false),
        ("the first member lags", [(6, NEW), (9, NEW)], false),
    ] {
        let first = with_leader(1, [(0, OLD), (5, OLD)]);
        assert_eq!(are_separate(first, with_leader(3, reads)), expected, "{case}");
    }
}

#[test]
fn member_lists_are_reported_only_if_they_differ_at_the_same_time() {
    const ALL: &[u64] = &[1, 2, 3];
    const FEWER: &[u64] = &[1, 3];
    let start = Instant::now();
    let listing = |id: u64, version: &str, reads: &[(u32, &[u64])]| {
        let mut probe = Probe { list: Some(list("m", FEWER)), ..serving(id, "") };
        probe.status.as_mut().unwrap().version = version.into();
        for &(step, ids) in reads {
            probe.list = Some(list("m", ids));
            probe.confirm_list(start + SPAN * step, start + SPAN * (step + 1));
        }
        probe
    };
    for (case, version, reads, expected) in [
        ("for good", "3.7.0", vec![(3, FEWER), (8, FEWER)], "member-lists-differ -"),
        ("a change in flight", "3.7.0", vec![(3, ALL), (8, FEWER)], ""),
        ("it lags", "3.7.0", vec![(0, FEWER), (2, FEWER)], ""),
        ("it replays", "3.7.0", vec![], ""),
        ("its reads are local", "3.4.37", vec![(3, FEWER), (8, FEWER)], ""),
    ] {
        let first = listing(1, "3.7.0", &[(2, ALL), (7, ALL)]);
        let probes = [first, serving(2, ""), listing(3, version, &reads)];
        assert_eq!(finding_ids(&report("m", probes)), expected, "{case}");
    }
}
