//! Tests the rules that use the answers of etched's own services.

use etched_proto::etchedpb as pb;

use crate::details::{Answer, Details};
use crate::probe::Probe;
use crate::tests::{finding_ids, report, serving, with_third};
use crate::{Health, Report};

fn with(id: u64, metrics: &str, change: impl FnOnce(&mut Details)) -> Probe {
    let mut probe = serving(id, metrics);
    change(&mut probe.details);
    probe
}

fn older(id: u64, metrics: &str) -> Probe {
    with(id, metrics, |details| {
        details.description = Answer::Unsupported;
        details.quotas = Answer::Unsupported;
        details.clients = Answer::Unsupported;
    })
}

fn described(id: u64, settings: &[(&str, &str)]) -> Probe {
    let setting = |(name, value): &(&str, &str)| pb::Setting {
        name: name.to_string(),
        value: value.to_string(),
    };
    let settings = settings.iter().map(setting).collect();
    let description = pb::DescribeResponse { release: format!("0.{id}.0"), settings };
    with(id, "", |details| details.description = Answer::Received(description))
}

fn size(name: &'static str, current_bytes: u64, history_bytes: u64) -> pb::Size {
    let is_prefix = name.ends_with('/');
    pb::Size { name: name.into(), is_prefix, keys: 1, current_bytes, history_bytes }
}

/// A member at `revision`, with a quota of 100 bytes.
fn limited(id: u64, revision: i64, used: pb::Size) -> Probe {
    let header = etched_proto::etcdserverpb::ResponseHeader { revision, ..Default::default() };
    let quotas = vec![pb::QuotaUsage { used: Some(used), limit_bytes: 100 }];
    let answer = pb::QuotasResponse { header: Some(header), quotas, is_unreadable: false };
    with(id, "", |details| details.quotas = Answer::Received(answer))
}

/// Requires exactly these findings, which do not block `--wait`, and returns the evidence of the first one.
fn expect<'r>(report: &'r Report, ids: &str) -> &'r str {
    assert_eq!(finding_ids(report), ids);
    assert_eq!(report.health == Health::Healthy, ids.is_empty());
    assert!(report.is_settled);
    report.findings.first().map_or("", |finding| &finding.evidence)
}

#[test]
fn settings_are_compared_among_the_members_that_report_them() {
    let quota = ("quota-backend-bytes", "100");
    let beside = |third| report("m", [described(1, &[quota]), described(2, &[quota]), third]);
    let newer = beside(described(3, &[quota, ("new-flag", "1")]));
    expect(&newer, "");
    assert_eq!(newer.members[2].release.as_deref(), Some("0.3.0"));
    expect(&beside(older(3, "")), "");
    expect(&beside(older(3, "etcd_server_quota_backend_bytes 1e2")), "");
    for third in [described(3, &[(quota.0, "50")]), older(3, "etcd_server_quota_backend_bytes 50")]
    {
        let evidence = "quota-backend-bytes is 100 at m1, m2; 50 at m3.";
        assert_eq!(expect(&beside(third), "settings-differ -"), evidence);
    }
}

#[test]
fn missing_details_are_unseen_and_essential_only_if_the_member_should_have_answered() {
    let says = |report: &Report, text| report.unseen.iter().any(|item| item.text.contains(text));
    assert!(says(&with_third(older(3, "")), "release, settings"));
    let restricted = pb::SampleResponse { only_user: "web".to_owned(), ..Default::default() };
    let restricted =
        with_third(with(3, "", |details| details.clients = Answer::Received(restricted)));
    expect(&restricted, "");
    assert!(says(&restricted, "root role") && !says(&with_third(serving(3, "")), "root role"));
    for answer in [Answer::Awaited, Answer::Failed("busy".to_owned())] {
        let report = with_third(with(3, "", |details| details.quotas = answer));
        assert_eq!((report.health, report.is_settled), (Health::Unknown, true));
    }
}

#[test]
fn prefix_is_reported_from_80_percent_by_the_newest_member() {
    expect(&with_third(limited(3, 1, size("/a/", 39, 40))), "");
    let full = || limited(3, 1, size("/a\n/", 39, 41));
    let evidence = "A quota of 100 B limits the prefix /a\\n/ with 80 B, mostly history.";
    assert_eq!(expect(&with_third(full()), "prefix-quota-near -"), evidence);
    expect(&report("m", [serving(1, ""), limited(2, 2, size("/a/", 0, 0)), full()]), "");
}

#[test]
fn member_without_enforcement_is_named_only_if_quotas_exist() {
    expect(&with_third(older(3, "")), "");
    let mixed = report("m", [limited(1, 1, size("/a/", 0, 0)), older(2, ""), serving(3, "")]);
    expect(&mixed, "prefix-quotas-unenforced -");
    assert!(mixed.findings[0].summary.ends_with("by m2."));
}

#[test]
fn unreadable_quotas_are_a_warning() {
    let answer = pb::QuotasResponse { is_unreadable: true, ..Default::default() };
    let report = with_third(with(3, "", |details| details.quotas = Answer::Received(answer)));
    expect(&report, "prefix-quotas-unreadable -");
}

#[test]
fn nearly_full_database_is_explained_by_its_largest_prefix() {
    let full = |usage| {
        let metrics = "etcd_server_quota_backend_bytes 100\netched_quota_used_bytes 90";
        with_third(with(3, metrics, |details| details.usage = usage)).findings.remove(0)
    };
    let usage = |largest: Vec<pb::Size>| {
        let total = largest.first().cloned();
        Answer::Received(pb::UsageResponse { total, largest, ..Default::default() })
    };
    let history =
        full(usage(vec![size("/a/", 9, 70), size("/a/b/", 2, 70), size("/a/b/c", 1, 70)]));
    let end = "the prefix /a/ with 79 B, mostly history. It contains the key /a/b/c with 71 B, mostly history.";
    assert!(history.evidence.ends_with(end), "{}", history.evidence);
    assert!(history.advice.contains("etchedutl du") && history.command.contains("compact"));
    let current = full(usage(vec![size("/a/", 80, 1)]));
    assert!(current.evidence.ends_with("mostly current data.") && current.command.ends_with(" du"));
    assert!(full(Answer::Denied).advice.contains("du as a user who may read all keys"));
    assert!(!full(Answer::Unsupported).advice.contains("etchedutl du"));
}

#[test]
fn client_is_named_once_for_all_members_and_refused_ones_come_first() {
    let member = |id, clients: &[(&str, &str)]| {
        let certificate = |(name, refusal): &(&str, &str)| pb::ClientCertificate {
            name: name.to_string(),
            refusal: refusal.to_string(),
            addresses: vec![format!("192.0.2.{id}")],
            ..Default::default()
        };
        let certificates = clients.iter().map(certificate).collect();
        let sample = pb::SampleResponse { certificates, ..Default::default() };
        with(id, "", |details| details.clients = Answer::Received(sample))
    };
    let old = ("web", "unknown CA");
    let report = report("m", [member(1, &[("cron", ""), old]), member(2, &[old]), member(3, &[])]);
    assert_eq!(
        expect(&report, "client-lockout -"),
        "The certificate of \"web\" (192.0.2.1, 192.0.2.2, at m1, m2) would be refused now: unknown CA. \
         The certificate of \"cron\" (192.0.2.1, at m1) is valid only until 1970-01-01T00:00:00Z."
    );
}
