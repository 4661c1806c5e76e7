//! Metrics that etcd does not have. Their names begin with `etched_`.

use std::fmt::Display;

use etched_exposition::Family;
use etched_member::cluster::setting_warnings;
use etched_member::repair::evidence::repair_state::{metrics, render_free_space};
use etched_member::state::clock;
use etched_member::state::config::AutoCompaction;
use etched_member::state::gate::Gate;

use crate::state::Api;

pub(super) fn render(text: &mut String, api: &Api) {
    let repairs = &api.member.repair.past_repairs;
    text.push_str(&metrics(repairs, false));
    let others = api.member.peers_under_repair().into_iter();
    let others = others.map(|id| (format!("peer=\"{id:x}\""), 1));
    let help = "Another member that has asked this one for help with its repair.";
    family(text, "peer_repair_in_progress", "gauge", help, others);
    let waiting = api.member.peers_waiting().into_iter();
    let waiting = waiting.map(|(id, reason)| (format!("peer=\"{id:x}\",reason=\"{reason}\""), 1));
    family(
        text,
        "peer_waiting",
        "gauge",
        "Another member that waits in standby, and why.",
        waiting,
    );
    api.member.metrics.log_times.render(text, clock::now());
    let delay = api.member.metrics.tick_delays.median(clock::now()).unwrap_or_default();
    let help = "The median delay of the last ticks of raft.";
    Family::new(text, "etched_recent_tick_delay_seconds", "gauge", help)
        .sample("", delay.as_secs_f64());
    let compacts = api.member.config.auto_compaction != AutoCompaction::Off
        || api.member.config.has(Gate::CompactNearQuota);
    let help = "Whether the settings of this member compact the history.";
    Family::new(text, "etched_auto_compaction_enabled", "gauge", help)
        .sample("", u8::from(compacts));
    let flags = setting_warnings::flags(&api.member);
    let flags = flags.map(|flag| (format!("setting=\"{flag}\""), 1));
    let help = "A flag of this member that is unsafe, or does not fit its cluster.";
    family(text, "setting_warning", "gauge", help, flags);
    render_free_space(text, api.member.recent_available_bytes());
    api.member.lifecycle.phase().render(text);
    let help = "The bytes of the store that count for its quota.";
    Family::new(text, "etched_quota_used_bytes", "gauge", help)
        .sample("", api.member.store.live_bytes());
    certificates(text, api);
    clients(text, api);
    let counts = api.member.audit.as_ref().map(etched_audit::Audit::counts);
    let help = "The total number of lines that were written to the audit log.";
    family(
        text,
        "audit_lines_total",
        "counter",
        help,
        counts.map(|of| (String::new(), of.written)),
    );
    let help = "The total number of lines that the audit log has dropped.";
    let dropped = counts.map(|counts| (String::new(), counts.dropped));
    family(text, "audit_dropped_lines_total", "counter", help, dropped);
}

fn certificates(text: &mut String, api: &Api) {
    let mut expiries = Vec::new();
    let mut refusals = Vec::new();
    for side in api.certificate_expiries() {
        let port = format!("port=\"{}\"", side.port);
        expiries.extend(side.own.map(|time| (port.clone(), time)));
        for (kind, name, time) in side.others {
            expiries.push((format!("kind=\"{kind}\",name=\"{name}\",{port}"), time));
        }
        refusals.push((port, u8::from(side.has_refused_files)));
    }
    let help = "When a certificate expires, in seconds since 1970. The member's own has no kind and no name.";
    family(text, "certificate_expiry_timestamp_seconds", "gauge", help, expiries);
    let help = "Whether a changed TLS file cannot work, so that its former contents stay in use.";
    family(text, "certificate_reload_failed", "gauge", help, refusals);
}

fn clients(text: &mut String, api: &Api) {
    let loads = api.clients.loads();
    let all = || loads.iter().map(|load| (format!("client=\"{}\"", load.client), load));
    let help = "The total number of gRPC requests from each client, by its address.";
    family(text, "client_requests_total", "counter", help, all().map(|(at, of)| (at, of.requests)));
    let help =
        "The total number of bytes in the requests of each client, without watches and renewals.";
    let received = all().map(|(labels, load)| (labels, load.received_bytes));
    family(text, "client_received_bytes_total", "counter", help, received);
    let help = "The total number of bytes in the answers and events for each client.";
    let sent = all().map(|(labels, load)| (labels, load.sent_bytes));
    family(text, "client_sent_bytes_total", "counter", help, sent);
    let backlogs = || all().filter_map(|(labels, load)| Some((labels, load.backlog?)));
    let help = "The number of watchers of each client that are behind.";
    let slow = backlogs().map(|(labels, backlog)| (labels, backlog.slow_watchers));
    family(text, "client_slow_watchers", "gauge", help, slow);
    let help = "The number of revisions that the slowest watcher of each client is behind.";
    let behind = backlogs().map(|(labels, backlog)| (labels, backlog.revisions));
    family(text, "client_watch_lag_revisions", "gauge", help, behind);
    let help = "The number of events that wait for each client to read them.";
    let pending = backlogs().map(|(labels, backlog)| (labels, backlog.pending_events));
    family(text, "client_pending_events", "gauge", help, pending);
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
