//! Tests the conditions of members that are serving, and whether each of them stops a rolling restart.

use std::time::Duration;

use jiff::Timestamp;

use crate::evidence_tests::{as_endpoint, etcd, notes, refused};
use crate::probe::Probe;
use crate::rules::has_unexplained_delays;
use crate::tests::{finding_ids, list, report, serving, with_third};
use crate::{Cluster, Health, diagnose};

#[test]
fn exported_conditions_are_reported_even_if_unknown() {
    for (id, severity, expected, is_settled) in [
        ("directory-gone", "critical", "directory-gone m3", false),
        ("force-new-cluster", "warning", "force-new-cluster m3", false),
        ("file-gone", "critical", "file-gone m3", false),
        ("members-forced-out", "warning", "members-forced-out m3", false),
        ("token-keys-unusable", "warning", "token-keys-unusable m3", false),
        ("wal-cannot-grow", "warning", "wal-cannot-grow m3", false),
        ("memory-low", "warning", "memory-low m3", true),
        ("auth-disabled", "note", "", true),
        ("new", "critical", "unknown-condition m3", false),
        ("new", "warning", "unknown-condition m3", false),
        ("new", "note", "", true),
    ] {
        let series = format!("etched_condition{{condition=\"{id}\",severity=\"{severity}\"}}");
        let report = with_third(serving(3, &format!("{series} 1")));
        assert_eq!((&*finding_ids(&report), report.is_settled), (expected, is_settled));
        assert_eq!(report.notes.len(), usize::from(expected.is_empty()));
        assert_eq!(finding_ids(&with_third(serving(3, &format!("{series} 0")))), "");
    }
}

#[test]
fn repeated_crashes_cause_a_temporary_warning() {
    for (counts, leaders, age, expected) in [
        ([0, 0, 3], [1, 1, 1], 239, "crashes-repeated m3"),
        ([2, 1, 0], [1, 1, 1], 5, "crashes-repeated m1"),
        ([1, 1, 1], [3, 2, 1], 5, "crashes-repeated m1"),
        ([1, 1, 1], [1, 1, 1], 5, ""),
        ([1, 1, 1], [3, 3, 3], 5, ""),
        ([1, 1, 1], [3, 3, 1], 5, ""),
        ([0, 0, 2], [3, 2, 1], 5, ""),
        ([0, 0, 3], [1, 1, 1], 240, ""),
    ] {
        let probes = [1, 2, 3].map(|id: u8| {
            let count = counts[usize::from(id) - 1];
            let leaders = leaders[usize::from(id) - 1];
            let metrics = format!(
                "etched_recent_crashes {count}\netched_last_crash_age_seconds {age}\n\
                 etcd_server_leader_changes_seen_total {leaders}"
            );
            serving(id.into(), &metrics)
        });
        let report = report("m", probes);
        assert_eq!((&*finding_ids(&report), report.is_settled), (expected, expected.is_empty()));
        assert_eq!(notes(&report) == ["crashes-repeated"], age == 240);
    }
}

#[test]
fn four_process_restarts_produce_only_a_note() {
    for (ages, uptime, crashes, expected, has_note) in [
        (&[5, 60, 120, 180][..], 9, 0, "", true),
        (&[0, 0, 1, 1], 2, 0, "", true),
        (&[5, 60, 120], 9, 0, "", false),
        (&[5, 20, 40, 60, 180], 70, 0, "", false),
        (&[5, 60, 120, 180], 9, 4, "crashes-repeated m3", false),
        (&[295, 400, 500, 600], 300, 0, "", true),
    ] {
        let restart_metrics =
            ages.iter().map(|age| format!("etched_peer_restart_age_seconds{{peer=\"3\"}} {age}"));
        let first = serving(1, &restart_metrics.collect::<Vec<_>>().join("\n"));
        let start = Timestamp::now().as_second() - uptime;
        let crash_metrics =
            format!("etched_recent_crashes {crashes}\nprocess_start_time_seconds {start}");
        let mut cluster = Cluster::new(
            Some(&list("m", &[1, 2, 3])),
            vec![first, serving(2, ""), serving(3, &crash_metrics)],
        );
        cluster.now = start + uptime;
        let report = diagnose(&cluster);
        assert_eq!(
            (&*finding_ids(&report), report.is_settled),
            (expected, expected.is_empty()),
            "{ages:?}"
        );
        assert_eq!(notes(&report) == ["restarts-repeated"], has_note, "{ages:?}");
    }
}

#[test]
fn short_uptime_is_mentioned_without_crash_metric() {
    for (uptime, metric, expected) in
        [(9, "", true), (240, "", false), (9, "etched_recent_crashes 0", false)]
    {
        let start = Timestamp::now().as_second() - uptime;
        let report =
            with_third(serving(3, &format!("{metric}\nprocess_start_time_seconds {start}")));
        assert_eq!(
            report.unseen.iter().any(|unseen| unseen.text.starts_with("Recent crashes of m3")),
            expected
        );
        assert!(report.is_settled);
    }
}

#[test]
fn frequent_probes_are_needed_only_without_tick_delay_metric() {
    for (metrics, expected) in [("etched_recent_tick_delay_seconds 0", false), ("", true)] {
        let mut probe = serving(1, metrics);
        probe.local.times.push(Duration::from_millis(300));
        let cluster = Cluster::new(Some(&list("m", &[1])), vec![probe]);
        assert_eq!(has_unexplained_delays(&cluster), expected);
    }
}

#[test]
fn expired_peer_ca_blocks_restarts_only_without_another_valid_ca() {
    let time = Timestamp::now().as_second() - 1;
    for (is_last, is_secure) in [(true, true), (false, true), (true, false)] {
        let metrics = ["client", "peer"].map(|port| {
            format!(
                "etched_certificate_expiry_timestamp_seconds{{kind=\"ca\",name=\"old\",port=\"{port}\"}} {time}\n\
                 etched_certificate_authorities_invalid{{port=\"{port}\"}} {}\n",
                u8::from(is_last)
            )
        });
        let mut list = list("m", &[1, 2, 3]);
        list.members[0].peer_urls.extend(is_secure.then(|| "https://m1:3".to_owned()));
        let probes = Vec::from([1, 2, 3].map(|id| serving(id, &metrics.concat())));
        let report = diagnose(&Cluster::new(Some(&list), probes));
        assert!(finding_ids(&report).starts_with("certificate-expires m1"), "{report:?}");
        assert_eq!(report.is_settled, !(is_last && is_secure), "{report:?}");
    }
}

#[test]
fn certificate_blocks_rolling_restart_only_if_expired_and_in_use() {
    for (port, seconds_left, secure_url, is_settled) in [
        ("peer", 3600, "peer", true),
        ("peer", -1, "peer", false),
        ("peer", -1, "client", true),
        ("client", -1, "client", false),
        ("client", -1, "peer", true),
    ] {
        let time = Timestamp::now().as_second() + seconds_left;
        let metric =
            format!("etched_certificate_expiry_timestamp_seconds{{port=\"{port}\"}} {time}");
        let mut list = list("m", &[1, 2, 3]);
        match secure_url {
            "peer" => list.members[0].peer_urls.push("https://m1:3".to_owned()),
            _ => list.members[2].client_urls.push("https://m3:3".to_owned()),
        }
        let probes = vec![serving(1, ""), serving(2, ""), serving(3, &metric)];
        let report = diagnose(&Cluster::new(Some(&list), probes));
        assert_eq!(
            (&*finding_ids(&report), report.is_settled),
            ("certificate-expires m3", is_settled)
        );
    }
}

#[test]
fn fault_tolerance_is_unknown_while_peer_link_is_broken() {
    let broken = "etched_peer_stream_failed{cause=\"timeout\",peer=\"2\"} 1";
    assert_eq!(with_third(serving(3, "")).can_lose, Some(1));
    assert_eq!(with_third(serving(3, broken)).can_lose, None);
}

#[test]
fn broken_link_to_learner_does_not_affect_fault_tolerance() {
    let linked = "etcd_network_active_peers{Remote=\"4\"} 1\n\
                  etcd_network_peer_received_bytes_total{From=\"4\"} +9";
    let broken = "etched_peer_stream_failed{cause=\"timeout\",peer=\"2\"} 1";
    let mut list = list("m", &[1, 2, 3, 4]);
    list.members[3].is_learner = true;
    let probes = [1, 2, 3, 4].map(|id| serving(id, if id == 4 { broken } else { linked }));
    let report = diagnose(&Cluster::new(Some(&list), probes.into()));
    assert_eq!((&*finding_ids(&report), report.can_lose), ("link-broken m4", Some(1)));
}

#[test]
fn only_ongoing_requests_from_another_cluster_degrade_the_health() {
    for (value, expected, health) in
        [("+9", "contacted-by-other-cluster m1", Health::Degraded), ("9", "", Health::Healthy)]
    {
        let metric = format!("etched_other_cluster_requests_total {value}");
        let report = report("m", [1, 2, 3].map(|id| serving(id, &metric)));
        assert_eq!(finding_ids(&report), expected);
        assert_eq!((report.health, report.is_settled), (health, true));
    }
}

#[test]
fn cluster_id_mismatch_replaces_the_finding_about_another_cluster() {
    let metrics = "etched_other_cluster_requests_total +9\n\
                   etched_peer_stream_failed{cause=\"other_cluster\",peer=\"2\"} 1";
    let report = with_third(serving(3, metrics));
    assert_eq!(finding_ids(&report), "cluster-id-mismatch m3");
    assert!(report.notes.is_empty());
}

#[test]
fn shared_client_url_produces_note() {
    let mut list = list("m", &[1, 2, 3]);
    list.members[2].client_urls = vec!["http://m1:1".to_owned()];
    let report = diagnose(&Cluster::new(Some(&list), [1, 2, 3].map(|id| serving(id, "")).into()));
    assert_eq!(notes(&report), ["client-url-shared"]);
    assert_eq!(report.notes[0].evidence, "m1, m3 advertise http://m1:1.");
}

fn started(ago: i64) -> String {
    format!("process_start_time_seconds {}", Timestamp::now().as_second() - ago)
}

fn leader_metrics(uptime: i64, changes: u8, transfers: u8) -> String {
    format!(
        "etched_recent_leader_changes {changes}\netched_recent_leader_transfers {transfers}\n{}",
        started(uptime)
    )
}

#[test]
fn unrequested_leader_changes_cause_a_warning() {
    for (changes, transfers, expected) in
        [(4, 0, "leader-unstable -"), (3, 0, ""), (6, 1, ""), (7, 1, "leader-unstable -")]
    {
        let metrics = leader_metrics(9000, changes, transfers);
        let report = report("m", [1, 2, 3].map(|id| serving(id, &metrics)));
        assert_eq!(finding_ids(&report), expected, "{metrics}");
        assert!(report.notes.is_empty(), "{metrics}");
        assert!(report.members[0].uptime_seconds >= Some(9000));
    }
}

#[test]
fn recent_leader_changes_of_etcd_produce_only_a_note() {
    for (uptime, leaders, has_note) in [(100, 5, true), (100, 4, false), (9000, 50, false)] {
        let metrics =
            format!("etcd_server_leader_changes_seen_total {leaders}\n{}", started(uptime));
        let report = report("m", [1, 2, 3].map(|id| etcd(id, "3.7.5", &metrics)));
        assert_eq!(report.health, Health::Healthy, "{metrics}");
        assert_eq!(notes(&report) == ["leader-unstable"], has_note, "{metrics}");
    }
}

#[test]
fn leader_changes_produce_only_a_note_if_transfers_may_be_uncounted() {
    let metrics = leader_metrics(9000, 8, 0);
    for third in [serving(3, &started(9000)), serving(3, &leader_metrics(9, 0, 0))] {
        let report = report("m", [serving(1, &metrics), serving(2, &metrics), third]);
        assert_eq!((report.health, notes(&report)), (Health::Healthy, vec!["leader-unstable"]));
    }
}

#[test]
fn leader_changes_caused_by_restarts_are_not_reported() {
    for (changes, has_note) in [(5, false), (6, true)] {
        let first = serving(1, &leader_metrics(9000, changes, 0));
        let report = report("m", [first, serving(2, &started(60)), serving(3, &started(9))]);
        assert_eq!(finding_ids(&report), "");
        assert_eq!(notes(&report) == ["leader-unstable"], has_note);
    }
}

#[test]
fn member_older_than_cluster_version_is_reported() {
    let too_old = "version-too-old m3";
    for (cluster, expected) in [("3.5", ""), ("3.6", too_old), ("3.10", too_old)] {
        let first = serving(1, &format!("etcd_cluster_version{{cluster_version=\"{cluster}\"}} 1"));
        let report = report("m", [first, serving(2, ""), etcd(3, "3.5.33", "")]);
        assert_eq!((&*finding_ids(&report), report.is_settled), (expected, expected.is_empty()));
    }
}

#[test]
fn refused_client_url_is_reported_only_if_given_by_user() {
    assert_eq!(finding_ids(&with_third(as_endpoint(refused(3)))), "client-port-unreachable m3");
    assert_eq!(finding_ids(&with_third(refused(3))), "");
}

#[test]
fn failed_status_call_reports_server_error() {
    let status_error = Some("etcdserver: permission denied".to_owned());
    let report = with_third(Probe { status: None, status_error, ..serving(3, "") });
    assert!(report.unseen[0].text.ends_with("m3: etcdserver: permission denied."));
}

#[test]
fn large_fragmented_database_produces_note() {
    for (file, in_use, expected) in [(500, 200, true), (300, 200, false), (500, 50, false)] {
        let mut third = serving(3, "");
        let status = third.status.as_mut().unwrap();
        status.db_size = file << 20;
        status.db_size_in_use = in_use << 20;
        assert_eq!(notes(&with_third(third)) == ["database-fragmented"], expected);
    }
}
