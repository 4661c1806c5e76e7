//! Metrics that etcd does not have. Their names begin with `etched_`.

use std::fmt::Display;
use std::sync::atomic::Ordering::Relaxed;
use std::time::SystemTime;

use etched_conditions::Condition;
use etched_member::auth::root_user;
use etched_member::cluster::setting_warnings;
use etched_member::repair::evidence::repair_state::{metrics, render_free_space};
use etched_member::state::clock;
use etched_prometheus::Family;
use etched_proto::keys;
use etched_settings::{AutoCompaction, Gate};

use crate::state::Api;

pub(super) fn render(text: &mut String, api: &Api) {
    let repairs = &api.member.repair.past_repairs;
    text.push_str(&metrics(repairs, false));
    let connected_since = |id| api.member.peers.active_since(id);
    let repairing = api.member.repair.peers_under_repair(connected_since).into_iter();
    let repairing = repairing.map(|id| (format!("peer=\"{id:x}\""), 1));
    let help = "1 for each peer that has asked this member to help with a repair.";
    family(text, "peer_repair_in_progress", "gauge", help, repairing);
    let waiting = api.member.repair.peers_waiting(&api.member.config, connected_since).into_iter();
    let waiting = waiting.map(|(id, reason)| (format!("peer=\"{id:x}\",reason=\"{reason}\""), 1));
    family(
        text,
        "peer_waiting",
        "gauge",
        "1 for each peer that is waiting in standby. A label gives the reason.",
        waiting,
    );
    api.member.metrics.wal_latency.render(text, clock::now());
    let delay = api.member.metrics.tick_delays.median(clock::now()).unwrap_or_default();
    let help = "Median delay of the most recent raft ticks.";
    Family::new(text, "etched_recent_tick_delay_seconds", "gauge", help)
        .sample("", delay.as_secs_f64());
    let auto_compacts = api.member.config.auto_compaction != AutoCompaction::Off
        || api.member.config.has(Gate::CompactNearQuota);
    let help = "1 if this member is configured to compact the history automatically, otherwise 0.";
    Family::new(text, "etched_auto_compaction_enabled", "gauge", help)
        .sample("", u8::from(auto_compacts));
    let flags = setting_warnings::flags(&api.member);
    let flags = flags.map(|flag| (format!("setting=\"{flag}\""), 1));
    let help = "1 for each setting of this member that is unsafe or does not match the cluster.";
    family(text, "setting_warning", "gauge", help, flags);
    let kept = api.member.store.kept_files(api.member.config.paths()).into_iter();
    let kept = kept.map(|file| (format!("file=\"{}\"", file.name), file.bytes));
    let help = "Size of each file that a conversion or a repair has kept.";
    family(text, "kept_file_bytes", "gauge", help, kept);
    render_free_space(text, api.member.space.recent_available_bytes());
    api.member.lifecycle.phase().render(text);
    let help = "Bytes of data that count towards the storage quota.";
    Family::new(text, "etched_quota_used_bytes", "gauge", help)
        .sample("", api.member.store.live_bytes());
    api.member.metrics.events.render(text, clock::now(), SystemTime::now());
    api.member.metrics.peer_starts.render(text, clock::now());
    conditions(text, api);
    certificates(text, api);
    clients(text, api);
    quotas(text, api);
    let counts = api.member.audit.as_ref().map(etched_audit::Audit::counts);
    let help = "Lines written to the audit log.";
    family(
        text,
        "audit_lines_total",
        "counter",
        help,
        counts.map(|counts| (String::new(), counts.written)),
    );
    let help = "Lines that the audit log has dropped.";
    let dropped = counts.map(|counts| (String::new(), counts.dropped));
    family(text, "audit_dropped_lines_total", "counter", help, dropped);
}

/// Exports the conditions that no other metric reveals.
fn conditions(text: &mut String, api: &Api) {
    let member = &api.member;
    let metrics = &member.metrics;
    let is_forced = member.config.force_new_cluster || metrics.has_force_flag.load(Relaxed);
    let is_single_member = member.cluster.members().len() < 2;
    let has_removed_quorum = metrics.forced_start.has_removed_quorum(member.member_id);
    let states = [
        (Condition::AuthDisabled, root_user::is_unprotected(&member.config, &member.auth)),
        (Condition::DirectoryGone, member.store.lacks_directory()),
        (Condition::FileGone, member.store.lacks_file()),
        (Condition::ForceNewCluster, is_forced && !is_single_member),
        (Condition::MembersForcedOut, has_removed_quorum && is_single_member),
        (Condition::MemoryLow, metrics.is_memory_low.load(Relaxed)),
        (Condition::TokenKeysUnusable, member.auth.has_unusable_key_files()),
        (Condition::WalCannotGrow, metrics.is_wal_blocked.load(Relaxed)),
    ];
    let help = "1 while this member has the condition, otherwise 0. The label is the ID of the finding in etchedutl status.";
    let mut family = Family::new(text, etched_conditions::METRIC, "gauge", help);
    for (condition, is_true) in states {
        let severity = condition.severity().name();
        let labels = format!("condition=\"{}\",severity=\"{severity}\"", condition.id());
        family.sample(&labels, u8::from(is_true));
    }
}

fn certificates(text: &mut String, api: &Api) {
    let mut expiries = Vec::new();
    let mut warnings = Vec::new();
    let mut invalid_authorities = Vec::new();
    let mut reload_failures = Vec::new();
    for certificates in api.certificate_expiries() {
        let port = format!("port=\"{}\"", certificates.port);
        expiries.extend(certificates.own.map(|time| (port.clone(), time)));
        for (kind, name, time) in certificates.others {
            expiries.push((format!("kind=\"{kind}\",name=\"{name}\",{port}"), time));
        }
        warnings.push((port.clone(), u8::from(certificates.expires_soon)));
        invalid_authorities.push((port.clone(), u8::from(certificates.lacks_valid_authority)));
        reload_failures.push((port, u8::from(certificates.has_refused_files)));
    }
    let help = "Unix time at which a certificate expires. The member's own certificate has no kind or name label.";
    family(text, "certificate_expiry_timestamp_seconds", "gauge", help, expiries);
    let help = "1 if the member's own certificate is due for renewal, considering its lifetime.";
    family(text, "certificate_expires_soon", "gauge", help, warnings);
    let help = "1 if no certificate in the CA file is valid now.";
    family(text, "certificate_authorities_invalid", "gauge", help, invalid_authorities);
    let help = "1 if a changed TLS file is unusable, so that its previous contents remain in use.";
    family(text, "certificate_reload_failed", "gauge", help, reload_failures);
}

fn clients(text: &mut String, api: &Api) {
    let loads = api.clients.loads();
    let labeled = || loads.iter().map(|load| (format!("client=\"{}\"", load.client), load));
    let help = "gRPC requests, by client address.";
    family(
        text,
        "client_requests_total",
        "counter",
        help,
        labeled().map(|(labels, load)| (labels, load.requests)),
    );
    let help = "Bytes of requests from each client, excluding watches and lease renewals.";
    let received = labeled().map(|(labels, load)| (labels, load.received_bytes));
    family(text, "client_received_bytes_total", "counter", help, received);
    let help = "Bytes of responses and watch events sent to each client.";
    let sent = labeled().map(|(labels, load)| (labels, load.sent_bytes));
    family(text, "client_sent_bytes_total", "counter", help, sent);
    let backlogs = || labeled().filter_map(|(labels, load)| Some((labels, load.backlog?)));
    let help = "Watchers of each client that have fallen behind the current revision.";
    let slow = backlogs().map(|(labels, backlog)| (labels, backlog.slow_watchers));
    family(text, "client_slow_watchers", "gauge", help, slow);
    let help = "Revisions by which the slowest watcher of each client lags.";
    let behind = backlogs().map(|(labels, backlog)| (labels, backlog.revisions));
    family(text, "client_watch_lag_revisions", "gauge", help, behind);
    let help = "Watch events that are queued for each client.";
    let pending = backlogs().map(|(labels, backlog)| (labels, backlog.pending_events));
    family(text, "client_pending_events", "gauge", help, pending);
}

fn quotas(text: &mut String, api: &Api) {
    let quotas = api.member.quotas.usage(|_| true);
    let labeled = || {
        quotas.iter().filter_map(|quota| {
            let used = quota.used.as_ref()?;
            let prefix = keys::display(&used.name).replace('\\', r"\\").replace('"', "\\\"");
            Some((format!("prefix=\"{prefix}\""), quota.limit_bytes, used))
        })
    };
    let limits = labeled().map(|(labels, limit, _)| (labels, limit));
    family(text, "prefix_quota_bytes", "gauge", "The quota of a prefix.", limits);
    let help = "Bytes of current data and history that count towards the quota of a prefix.";
    let used = labeled().map(|(labels, _, used)| (labels, used.current_bytes + used.history_bytes));
    family(text, "prefix_quota_used_bytes", "gauge", help, used);
}

/// Writes a metric family from pairs of labels and values. A family without samples is omitted.
fn family(
    text: &mut String,
    name: &str,
    kind: &str,
    help: &str,
    lines: impl IntoIterator<Item = (String, impl Display)>,
) {
    let mut family = Family::new(text, format!("etched_{name}"), kind, help);
    for (labels, value) in lines {
        family.sample(&labels, value);
    }
}
