//! Tests that findings state only what was observed, and that suggested commands reach only the observed cluster.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use etched_client::ClientConfig;
use etched_proto::etcdserverpb as pb;
use etched_tls::TlsInfo;
use jiff::{SignedDuration, Timestamp};

use crate::probe::{Failure, Probe};
use crate::scrape::ClockOffset;
use crate::tests::{finding_ids, list, report, serving, with_third};
use crate::{Cluster, Health, Report, Shell, diagnose};

pub(crate) fn as_endpoint(probe: Probe) -> Probe {
    Probe { is_given: true, ..probe }
}

pub(crate) fn refused(id: u64) -> Probe {
    Probe { url: format!("http://m{id}:1"), failure: Some(Failure::Refused), ..Probe::default() }
}

/// Returns the probe of an etcd member, which exports none of etched's metrics.
pub(crate) fn etcd(id: u64, version: &str, metrics: &str) -> Probe {
    let mut probe = serving(id, metrics);
    for scrape in probe.scrapes.iter_mut().flatten() {
        Arc::get_mut(scrape).unwrap().samples.retain(|sample| !sample.name.starts_with("etched_"));
    }
    probe.status.as_mut().unwrap().version = version.to_owned();
    probe
}

pub(crate) fn notes(report: &Report) -> Vec<&str> {
    report.notes.iter().map(|note| note.id).collect()
}

#[test]
fn suggested_command_quotes_options_and_omits_password() {
    let access = ClientConfig {
        tls: TlsInfo { trusted_ca_file: Some("it's $(a) ca".into()), ..TlsInfo::default() },
        user: Some(("a b;c".to_owned(), "secret".to_owned())),
        ..ClientConfig::default()
    };
    let ca = std::env::current_dir().unwrap().join("it's $(a) ca");
    let shell = Shell::new(&access);
    for command in
        [shell.command("https://[::1]:1", "env"), shell.script("https://[::1]:1", "true && env")]
    {
        let other = [("ETCDCTL_ENDPOINTS", "other:1"), ("ETCDCTL_DISCOVERY_SRV", "other")];
        let output = Command::new("sh").args(["-c", &command]).envs(other).output().unwrap();
        let variables = String::from_utf8_lossy(&output.stdout);
        for expected in [
            "ETCDCTL_ENDPOINTS=https://[::1]:1\n",
            "ETCDCTL_DISCOVERY_SRV=\n",
            "ETCDCTL_USER=a b;c\n",
            &format!("ETCDCTL_CACERT={}\n", ca.display()),
        ] {
            assert!(variables.contains(expected), "{command}: {expected}");
        }
        assert!(!command.contains("secret"));
    }
}

#[test]
fn suggested_compaction_excludes_endpoints_of_other_clusters() {
    let full = "etcd_server_quota_backend_bytes 100\netched_quota_used_bytes 99";
    let mut other = as_endpoint(serving(9, ""));
    other.status.as_mut().unwrap().header.as_mut().unwrap().cluster_id = 7;
    let probes = vec![as_endpoint(serving(1, "")), serving(2, ""), serving(3, full), other];
    let report = diagnose(&Cluster::new(Some(&list("m", &[1, 2, 3])), probes));
    assert_eq!(finding_ids(&report), "quota-near m3, endpoint-not-member -");
    assert!(report.findings[0].command.starts_with("ETCDCTL_ENDPOINTS=http://m1:1 "));
    assert!(report.findings[0].advice.contains("discards"));
}

#[test]
fn advice_for_a_full_etcd_includes_compaction_only_if_needed() {
    let full = "etcd_server_quota_backend_bytes 100\netcd_mvcc_db_total_size_in_bytes 99";
    for (in_use, alarms, expected) in [
        (10, &["NOSPACE"][..], "; etcdctl defrag; etcdctl alarm disarm)"),
        (99, &["NOSPACE"], " 1000 && etcdctl defrag; etcdctl alarm disarm)"),
        (10, &["NOSPACE", "CORRUPT"], "; etcdctl defrag)"),
    ] {
        let probes = [1, 2, 3].map(|id| {
            let mut probe = etcd(id, "3.7.0", full);
            let status = probe.status.as_mut().unwrap();
            status.db_size_in_use = in_use;
            status.errors =
                alarms.iter().map(|alarm| format!("memberID:1 alarm:{alarm}")).collect();
            probe
        });
        let report = report("m", probes);
        let command =
            &report.findings.iter().find(|finding| finding.id == "alarm-nospace").unwrap().command;
        assert!(command.ends_with(expected), "{command}");
    }
}

#[test]
fn etcd_is_reported_after_a_day_without_compaction() {
    for (age, expected) in [(60, ""), (90_000, "no-compaction -")] {
        let metrics = format!(
            "etcd_server_quota_backend_bytes 100\netcd_mvcc_db_total_size_in_bytes 30\n\
             etcd_debugging_mvcc_keys_total 1\nprocess_start_time_seconds {}",
            Timestamp::now().as_second() - age
        );
        let report = report("m", [1, 2, 3].map(|id| etcd(id, "3.7.0", &metrics)));
        assert_eq!(finding_ids(&report), expected);
        assert!(report.findings.iter().all(|finding| !finding.command.contains("compact")));
    }
}

#[test]
fn starting_the_service_is_suggested_only_on_a_host_without_other_members() {
    let refused_metric = "etched_peer_stream_failed{cause=\"refused\",peer=\"3\"} 1";
    for (host, expected) in [
        (
            "m3",
            "ssh m3 'for unit in etched etcd; do systemctl -q is-enabled $unit && exec systemctl start $unit; done'",
        ),
        ("m2", "ssh m2 journalctl -u etched -u etcd -n 50"),
        ("127.0.0.1", "journalctl -u etched -u etcd -n 50"),
        ("-oX=$(y)", "ssh MEMBER_HOST journalctl -u etched -u etcd -n 50"),
    ] {
        let mut list = list("m", &[1, 2, 3]);
        let url = format!("http://{host}:1");
        list.members[2].peer_urls = vec![format!("http://{host}:2")];
        list.members[2].client_urls = vec![url.clone()];
        let probes = vec![
            serving(1, refused_metric),
            serving(2, refused_metric),
            Probe { url, ..refused(3) },
        ];
        let report = diagnose(&Cluster::new(Some(&list), probes));
        assert_eq!(finding_ids(&report), "member-down m3");
        assert_eq!(report.findings[0].command, expected);
    }
}

#[test]
fn suggested_start_command_uses_the_enabled_unit() {
    const MACHINE: &str = r#"
        echo '#!/bin/sh
            if [ "$2" = is-enabled ]; then [ "$3" = "$ENABLED" ]; else echo "$*"; fi' > systemctl
        chmod +x systemctl
        PATH=$PWD
        ssh() { shift; /bin/sh -c "$*"; }
        eval "$0""#;
    let refused_metric = "etched_peer_stream_failed{cause=\"refused\",peer=\"3\"} 1";
    let report = report("m", [serving(1, refused_metric), serving(2, refused_metric), refused(3)]);
    let directory = tempfile::tempdir().unwrap();
    for (enabled, expected) in [("etched", "start etched\n"), ("etcd", "start etcd\n"), ("", "")] {
        let mut shell = Command::new("sh");
        shell.args(["-c", MACHINE, &report.findings[0].command]).env("ENABLED", enabled);
        let output = shell.current_dir(&directory).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
        assert_eq!(output.status.success(), !expected.is_empty());
    }
}

#[test]
fn starting_the_service_is_not_suggested_for_a_member_that_never_joined() {
    let mut list = list("m", &[1, 2, 4]);
    list.members[2].client_urls.clear();
    let report = diagnose(&Cluster::new(Some(&list), vec![serving(1, ""), serving(2, "")]));
    assert_eq!(finding_ids(&report), "member-not-started m4");
    assert!(report.findings[0].evidence.contains("http://m4:2"));
    assert_eq!(report.findings[0].command, "ssh m4 journalctl -u etched -u etcd -n 50");
}

#[test]
fn compaction_is_not_suggested_for_member_with_smaller_quota() {
    let used =
        |quota| format!("etcd_server_quota_backend_bytes {quota}\netched_quota_used_bytes 99");
    for (quota, compacts) in [(1000, false), (101, true), (100, true)] {
        let probes = [serving(1, &used(quota)), serving(2, &used(quota)), serving(3, &used(100))];
        let report = report("m", probes);
        assert_eq!(finding_ids(&report), "quota-near m3");
        assert_eq!(report.findings[0].command.contains("compact"), compacts, "{quota}");
    }
}

#[test]
fn suggested_hashkv_uses_revision_common_to_all_members() {
    let probes = [(1, 1000), (2, 998), (3, 999)].map(|(id, revision)| {
        let mut probe = serving(id, "");
        let status = probe.status.as_mut().unwrap();
        status.header.as_mut().unwrap().revision = revision;
        status.errors = vec!["memberID:3 alarm:CORRUPT".to_owned()];
        probe
    });
    let report = report("m", probes);
    assert!(report.findings[0].command.ends_with("etcdctl endpoint hashkv --rev 998)"));
}

#[test]
fn lagging_member_is_not_diagnosed_as_disk_fault() {
    let report =
        with_third(serving(3, "etched_member_state{reason=\"behind\",state=\"impaired\"} 1"));
    assert_eq!(finding_ids(&report), "member-stalled m3");
    assert!(report.findings[0].advice.starts_with("The cause cannot be seen"));
    assert_eq!(report.findings[0].command, "ssh m3 journalctl -u etched -n 50");
}

#[test]
fn broken_link_advice_mentions_changed_peer_url() {
    let failed = "etched_peer_stream_failed{cause=\"timeout\",peer=\"3\"} 1";
    let url_warning = "etched_setting_warning{setting=\"initial-advertise-peer-urls\"} 1";
    for metrics in [url_warning, ""] {
        let report = report("m", [serving(1, failed), serving(2, failed), serving(3, metrics)]);
        assert_eq!(finding_ids(&report), "link-broken m3, link-broken m3");
        assert_eq!(
            report.findings[0].advice.contains("update the stored URL"),
            metrics == url_warning
        );
        assert_eq!(report.findings[0].advice.contains("DNS"), metrics != url_warning);
    }
}

#[test]
fn member_without_metrics_is_never_healthy_or_settled() {
    let report = with_third(Probe { scrapes: None, ..serving(3, "") });
    assert_eq!((report.health, report.is_settled), (Health::Unknown, false));
    assert!(report.unseen[0].text.contains("--listen-client-http-urls"));
}

#[test]
fn unreachable_members_are_unknown_not_faulty() {
    let needs_tls = |id| Probe { failure: Some(Failure::Tls(String::new())), ..refused(id) };
    for probes in [
        [as_endpoint(serving(1, "")), refused(2), refused(3)],
        [as_endpoint(Probe { scrapes: None, ..serving(1, "") }), refused(2), refused(3)],
        [as_endpoint(serving(1, "")), needs_tls(2), needs_tls(3)],
    ] {
        let report = report("m", probes);
        assert_eq!(finding_ids(&report), "");
        assert_eq!(
            (report.health, report.takes_writes, report.can_lose),
            (Health::Unknown, Some(true), None)
        );
    }
}

#[test]
fn http_only_member_is_diagnosed_from_metrics() {
    for (metrics, expected) in [
        (
            "etcd_server_has_leader 1\netched_member_state{reason=\"\",state=\"catching_up\"} 1",
            "member-catching-up m3",
        ),
        ("etcd_server_has_leader 0", "member-cut-off m3"),
    ] {
        for failure in [None, Some(Failure::Other("closed".to_owned()))] {
            let scrapes =
                serving(3, &format!("etcd_server_id{{server_id=\"3\"}} 1\n{metrics}")).scrapes;
            assert_eq!(
                finding_ids(&with_third(Probe { scrapes, failure, ..refused(3) })),
                expected
            );
        }
    }
}

#[test]
fn unresponsive_client_port_is_not_reported_as_catching_up() {
    let silent = Probe { failure: None, is_connected: true, age: serving(3, "").age, ..refused(3) };
    assert_eq!(finding_ids(&with_third(silent)), "client-port-silent m3");
}

#[test]
fn link_failure_cause_comes_from_peer_metrics() {
    for (cause, expected) in [
        ("other_cluster", "cluster-id-mismatch m3"),
        ("version", "version-incompatible m3"),
        ("tls", "peer-certificate m3"),
        ("timeout", "member-down m3"),
    ] {
        let failed = format!(
            "etched_peer_stream_failed{{cause=\"{cause}\",peer=\"3\"}} 1\n\
             etcd_network_peer_received_bytes_total{{From=\"3\"}} 0"
        );
        let unheard = |id| {
            let mut probe = serving(id, &failed);
            let latest = Arc::get_mut(&mut probe.scrapes.as_mut().unwrap()[1]).unwrap();
            latest.samples.retain(|sample| sample.label("From") != "3");
            probe
        };
        assert_eq!(finding_ids(&report("m", [unheard(1), unheard(2), refused(3)])), expected);
    }
}

#[test]
fn clock_drift_is_reported_only_when_clearly_off_from_majority() {
    let date: Timestamp = "2027-01-01T10:00:00Z".parse().unwrap();
    for (offsets, round_trip, expected) in [
        ([0, 0, 3600], 0, "clock-drift m3"),
        ([-3, 0, 0], 0, "clock-drift m1"),
        ([3600, 0, 3600], 0, "clock-drift m2"),
        // No drift is reported for a wrong local clock, rounding in the `Date` header, or slow responses.
        ([3600, 3600, 3600], 0, ""),
        ([0, 1, 0], 0, ""),
        ([0, 0, 4], 4, ""),
    ] {
        let probes = [1_u8, 2, 3].map(|id| {
            let sent = date - SignedDuration::from_secs(offsets[usize::from(id) - 1]);
            let received = sent + SignedDuration::from_secs(round_trip);
            let clock = ClockOffset::from_date("Fri, 01 Jan 2027 10:00:00 GMT", sent, received);
            Probe { clock, ..serving(id.into(), "") }
        });
        assert_eq!(finding_ids(&report("m", probes)), expected, "{offsets:?}");
    }
}

#[test]
fn member_limits_and_setting_warnings_are_reported() {
    let setting = |name| format!("etched_setting_warning{{setting=\"{name}\"}} 1");
    for (metrics, finding, note) in [
        ("process_open_fds 40\nprocess_max_fds 100", "open-files-low m3", None),
        ("process_open_fds 40000\nprocess_max_fds 65536", "", None),
        ("etched_audit_dropped_lines_total +5", "audit-lines-dropped m3", None),
        ("etched_audit_dropped_lines_total 5", "", None),
        (
            "grpc_server_handled_total{grpc_code=\"ResourceExhausted\"} +5",
            "",
            Some("requests-refused"),
        ),
        ("etcd_debugging_mvcc_slow_watcher_total 2", "", Some("watchers-behind")),
        (
            "etched_member_state{reason=\"defragmenting\",state=\"impaired\"} 1",
            "member-defragmenting m3",
            None,
        ),
        (&setting("initial-cluster"), "", Some("setting-ignored")),
        (&setting("initial-advertise-peer-urls"), "", Some("setting-ignored")),
        (&setting("unsafe-no-fsync"), "", Some("fsync-disabled")),
        (&setting("listen-peer-urls"), "", None),
    ] {
        let report = with_third(serving(3, metrics));
        assert_eq!(finding_ids(&report), finding, "{metrics}");
        assert_eq!(notes(&report), Vec::from_iter(note), "{metrics}");
    }
    let report = with_third(serving(3, &setting("initial-advertise-peer-urls")));
    assert!(report.notes[0].advice.contains("etcdctl member update"));
}

#[test]
fn etcd_pauses_are_attributed_to_slow_fsync() {
    let slow = "etcd_disk_wal_fsync_duration_seconds_sum +2\n\
                etcd_disk_wal_fsync_duration_seconds_count +5";
    for (metrics, expected) in [(slow, "disk-slow m3"), ("", "member-slow m3")] {
        let mut third = etcd(3, "3.7.0", metrics);
        third.local.times = [1, 400, 400, 400, 400].map(Duration::from_millis).to_vec();
        let report = report("m", [etcd(1, "3.7.0", ""), etcd(2, "3.7.0", ""), third]);
        assert_eq!(finding_ids(&report), expected);
        assert!(report.findings[0].evidence.contains("disk"));
    }
}

#[test]
fn three_voters_with_a_learner_are_healthy() {
    let linked = "etcd_network_active_peers{Remote=\"4\"} 1\n\
                  etcd_network_peer_received_bytes_total{From=\"4\"} +9";
    let mut list = list("m", &[1, 2, 3, 4]);
    list.members[3].is_learner = true;
    let probes = (1..=4).map(|id| serving(id, linked)).collect();
    let report = diagnose(&Cluster::new(Some(&list), probes));
    assert_eq!(report.health, Health::Healthy);
    assert_eq!(notes(&report), ["learner"]);
}

#[test]
fn etcd_member_data_integrity_is_listed_as_unchecked() {
    let report = with_third(etcd(3, "3.5.33", ""));
    assert_eq!(report.health, Health::Healthy);
    assert!(
        report.unseen.iter().any(|unseen| unseen.text.starts_with("Damage to the data of m3:"))
    );
}

#[test]
fn old_etcd_release_is_unsafe_only_in_cluster_with_etched() {
    let old = || etcd(3, "3.5.16", "");
    assert_eq!(finding_ids(&with_third(old())), "version-unsafe m3");
    assert_eq!(finding_ids(&with_third(etcd(3, "3.5.33", ""))), "");
    let mut first = etcd(1, "3.6.0", "");
    first.status.as_mut().unwrap().downgrade_info =
        Some(pb::DowngradeInfo { enabled: true, target_version: "3.5.0".to_owned() });
    let downgrading = report("m", [first, etcd(2, "3.6.0", ""), old()]);
    assert_eq!(downgrading.health, Health::Healthy);
    assert_eq!(notes(&downgrading), ["versions-differ", "downgrade-enabled"]);
}
