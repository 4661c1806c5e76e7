//! Logs the startup line, which contains the etcd and etched versions and every setting.
//!
//! The line is etcd's `starting an etcd server`, with the same fields in the same order. Flags that etcd omits are
//! appended under their flag names. Secrets are never included.

use std::collections::BTreeSet;
use std::path::Path;

use serde::Serialize;
use tracing::info;

use crate::help::{ETCD_VERSION, ETCHED_VERSION, GIT_SHA, GO_VERSION, platform};
use etched_command_line::go_values::GoDuration;
use etched_command_line::secrets::HIDDEN;
use etched_command_line::urls::Url;
use etched_server::{AutoCompaction, Gate};
use etched_server_flags::flags::{self, Group};
use etched_server_flags::settings::Settings;
use etched_server_flags::values::{Allowed, Value, Values};

/// Flags that are logged under a different field name.
const RENAMED_FIELDS: [(&str, &str); 3] = [
    ("corrupt-check-time", "corrupt-check-time-interval"),
    ("compact-hash-check-time", "compact-check-time-interval"),
    ("downgrade-check-time", "downgrade-check-interval"),
];

/// Logs the startup line. `initialized` is true if the member already has a WAL.
pub(crate) fn report(settings: &Settings, values: &Values, initialized: bool) {
    let mut fields = Fields::default();
    fields.add_build_info();
    fields.add_member(settings, values, initialized);
    fields.add_cluster(settings, values, initialized);
    fields.add_checks(settings, values);
    fields.add_remaining_flags(values);
    info!(fields = fields.text, "starting an etcd server");
}

/// The fields, encoded as a JSON object without its braces, because a tracing event has at most 32 fields.
#[derive(Default)]
struct Fields {
    text: String,
    names: BTreeSet<&'static str>,
}

impl Fields {
    fn add(&mut self, name: &'static str, value: impl Serialize) {
        let value =
            serde_json::to_string(&value).expect("strings, numbers and lists always serialize");
        if !self.text.is_empty() {
            self.text.push(',');
        }
        self.text += &format!("\"{name}\":{value}");
        self.names.insert(name);
    }

    /// Adds each flag under its own name, or under the name that etcd logs it with.
    fn flags<const N: usize>(&mut self, values: &Values, names: [&'static str; N]) {
        for name in names {
            let renamed = RENAMED_FIELDS.iter().find(|(flag, _)| *flag == name);
            self.value(renamed.map_or(name, |(_, field)| field), values.value(name));
            self.names.insert(name);
        }
    }

    fn value(&mut self, name: &'static str, value: &Value) {
        match value {
            Value::Text(text) => self.add(name, text),
            Value::Bool(on) => self.add(name, on),
            Value::Unsigned(number) => self.add(name, number),
            Value::Signed(number) => self.add(name, number),
            Value::Duration(duration) => self.add(name, duration.to_string()),
            Value::Urls(urls) => self.add(name, texts(urls)),
            Value::Origins(Allowed::Any) => self.add(name, ["*"]),
            Value::Origins(Allowed::Only(names)) => self.add(name, names),
            Value::Texts(texts) => self.add(name, texts),
            Value::Gates(gates) => self.add(name, gates.to_string()),
            Value::Nothing => {}
        }
    }

    fn add_build_info(&mut self) {
        let (os, arch) = platform();
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        self.add("etcd-version", ETCD_VERSION);
        self.add("etched-version", ETCHED_VERSION);
        self.add("git-sha", GIT_SHA);
        self.add("go-version", GO_VERSION);
        self.add("go-os", os);
        self.add("go-arch", arch);
        self.add("max-cpu-set", cores);
        self.add("max-cpu-available", cores);
    }

    fn add_member(&mut self, settings: &Settings, values: &Values, initialized: bool) {
        let Settings { config, urls, .. } = settings;
        let text = |path: &Path| path.display().to_string();
        let wal_dir = config.wal_dir.as_deref().map(text).unwrap_or_default();
        self.add("member-initialized", initialized);
        self.add("name", &config.name);
        self.add("data-dir", text(&config.data_dir));
        self.add("wal-dir", &wal_dir);
        self.add("wal-dir-dedicated", &wal_dir);
        self.add("member-dir", text(&config.paths().member));
        self.flags(values, ["force-new-cluster"]);
        self.add("heartbeat-interval", format_go_duration(config.heartbeat_interval));
        // Raft counts the timeout in whole heartbeat intervals.
        let ticks = u32::try_from(config.election_ticks()).unwrap_or(u32::MAX);
        self.add("election-timeout", format_go_duration(config.heartbeat_interval * ticks));
        self.flags(
            values,
            [
                "initial-election-tick-advance",
                "snapshot-count",
                "max-wals",
                "max-snapshots",
                "snapshot-catchup-entries",
            ],
        );
        self.add("initial-advertise-peer-urls", texts(&settings.urls.advertise_peer));
        self.add("listen-peer-urls", texts(&urls.listen_peer));
        self.add("advertise-client-urls", texts(&settings.urls.advertise_client));
        self.add("listen-client-urls", texts(&urls.listen_client));
        self.flags(values, ["listen-metrics-urls"]);
        // The operating system chooses the source address of peer connections.
        self.add("local-address", "");
        self.flags(values, ["cors", "host-whitelist"]);
    }

    fn add_cluster(&mut self, settings: &Settings, values: &Values, initialized: bool) {
        // A member that has a WAL ignores the bootstrap settings.
        let if_new_member = |text: &str| if initialized { String::new() } else { text.to_owned() };
        let quota = settings.config.quota_bytes;
        self.add("initial-cluster", if_new_member(&settings.initial_cluster));
        self.flags(values, ["initial-cluster-state"]);
        self.add("initial-cluster-token", if_new_member(token(values, "initial-cluster-token")));
        self.add(
            "quota-backend-bytes",
            quota.map_or(-1, |quota| i64::try_from(quota).unwrap_or(i64::MAX)),
        );
        self.flags(
            values,
            ["max-request-bytes", "max-concurrent-streams", "pre-vote", "feature-gates"],
        );
    }

    fn add_checks(&mut self, settings: &Settings, values: &Values) {
        let gates = values.gates();
        let retention = match settings.config.auto_compaction {
            AutoCompaction::Off => "0s".to_owned(),
            AutoCompaction::Periodic(period) => format_go_duration(period),
            AutoCompaction::Revision(retention) => retention.to_string(),
        };
        self.add("initial-corrupt-check", gates.is_on(Gate::InitialCorruptCheck));
        self.flags(
            values,
            ["corrupt-check-time", "compact-hash-check-time", "auto-compaction-mode"],
        );
        self.add("auto-compaction-retention", &retention);
        self.add("auto-compaction-interval", &retention);
        self.add("discovery-token", token(values, "discovery-token"));
        self.add("discovery-endpoints", values.texts("discovery-endpoints").join(","));
        self.flags(
            values,
            [
                "discovery-dial-timeout",
                "discovery-request-timeout",
                "discovery-keepalive-time",
                "discovery-keepalive-timeout",
                "discovery-insecure-transport",
                "discovery-insecure-skip-tls-verify",
                "discovery-cert",
                "discovery-key",
                "discovery-cacert",
            ],
        );
        // The value may be `user:password`.
        let user = values.text("discovery-user").split(':').next();
        self.add("discovery-user", user.unwrap_or_default());
        self.flags(values, ["downgrade-check-time", "max-learners"]);
        // Log the v2 deprecation stage that is actually in effect, regardless of the flag.
        self.add("v2-deprecation", "write-only");
    }

    /// Adds the flags that etcd does not log.
    fn add_remaining_flags(&mut self, values: &Values) {
        for flag in flags::all() {
            let is_setting = !matches!(flag.group, Group::General | Group::Ignored);
            if is_setting && !flag.is_secret() && !self.names.contains(flag.name) {
                self.value(flag.name, values.value(flag.name));
            }
        }
    }
}

/// Returns a token for the log. The default and an empty token are not secret.
fn token<'v>(values: &'v Values, name: &str) -> &'v str {
    let text = values.text(name);
    let is_secret = !text.is_empty() && values.changed().any(|(flag, _)| flag.name == name);
    if is_secret { HIDDEN } else { text }
}

fn texts(urls: &[Url]) -> Vec<&str> {
    urls.iter().map(Url::as_str).collect()
}

fn format_go_duration(duration: std::time::Duration) -> String {
    GoDuration(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)).to_string()
}
