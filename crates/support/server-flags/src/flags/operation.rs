//! Flags of the operational groups: auth, logging, monitoring, tracing, limits and unsafe options.

use super::{Flag, Group, Kind};

pub(super) const AUTH: &[Flag] = &[
    Flag::new(
        Group::Auth,
        "auth-token",
        Kind::Text,
        "simple",
        "Type of authentication token, simple or jwt, followed by its options.",
    )
    .yaml("auth-token"),
    Flag::new(
        Group::Auth,
        "bcrypt-cost",
        Kind::Unsigned,
        "10",
        "Work factor for hashing passwords with bcrypt, from 4 to 31.",
    )
    .yaml("bcrypt-cost"),
    Flag::new(
        Group::Auth,
        "auth-token-ttl",
        Kind::Unsigned,
        "300",
        "Number of seconds for which a simple token stays valid after its last use.",
    )
    .yaml("auth-token-ttl"),
];

pub(super) const MONITORING: &[Flag] = &[
    Flag::new(
        Group::Monitoring,
        "enable-pprof",
        Kind::Bool,
        "false",
        "Serve profiles at /debug/pprof/ on the client URLs.",
    )
    .yaml("enable-pprof"),
    Flag::new(
        Group::Monitoring,
        "metrics",
        Kind::Text,
        "basic",
        "Level of detail of the metrics: basic, or extensive to add histograms of gRPC latency.",
    )
    .yaml("metrics"),
    Flag::new(
        Group::Monitoring,
        "listen-metrics-urls",
        Kind::Urls,
        "",
        "Additional URLs that serve only /metrics and the health checks.",
    )
    .yaml("listen-metrics-urls"),
];

pub(super) const LOGGING: &[Flag] = &[
    Flag::new(Group::Logging, "logger", Kind::Text, "zap", "Logger to use. The only valid value is zap.").yaml("logger"),
    Flag::new(Group::Logging, "log-outputs", Kind::TextSet, "default", "Comma-separated log destinations: default (stderr), stderr, stdout, systemd/journal or file paths.").yaml("log-outputs"),
    Flag::new(Group::Logging, "log-level", Kind::Text, "info", "Lowest severity to log, from debug through info, warn, error and panic to fatal.").yaml("log-level"),
    Flag::new(Group::Logging, "log-format", Kind::Text, "json", "Log format: json or console. If this flag is not set, output to a terminal uses console.").yaml("log-format"),
    Flag::new(Group::Logging, "enable-log-rotation", Kind::Bool, "false", "Rotate the log file named in --log-outputs when it reaches its size limit.").yaml("enable-log-rotation"),
    Flag::new(Group::Logging, "log-rotation-config-json", Kind::Text, "{\"maxsize\": 100, \"maxage\": 0, \"maxbackups\": 0, \"localtime\": false, \"compress\": false}", "Log rotation settings, as a JSON object with the keys maxsize (MB), maxage (days), maxbackups, localtime and compress.").yaml("log-rotation-config-json"),
];

pub(super) const AUDIT: &[Flag] = &[
    Flag::new(Group::Audit, "audit-log-outputs", Kind::TextSet, "", "Comma-separated destinations for an audit log of all writes, denied requests and logins: stderr, stdout, systemd/journal or file paths. Empty disables the audit log.").yaml("audit-log-outputs"),
    Flag::new(Group::Audit, "audit-log-exclude-prefixes", Kind::TextSet, "", "Comma-separated key prefixes whose changes are omitted from the audit log, such as /registry/leases/.").yaml("audit-log-exclude-prefixes"),
    Flag::new(Group::Audit, "audit-log-rotation-config-json", Kind::Text, "{\"maxsize\": 100, \"maxbackups\": 10}", "Rotation settings for the audit log, in the format of --log-rotation-config-json.").yaml("audit-log-rotation-config-json"),
];

pub(super) const TRACING: &[Flag] = &[
    Flag::new(
        Group::Tracing,
        "enable-distributed-tracing",
        Kind::Bool,
        "false",
        "Send traces to an OpenTelemetry collector.",
    )
    .yaml("enable-distributed-tracing"),
    Flag::new(
        Group::Tracing,
        "distributed-tracing-address",
        Kind::Text,
        "localhost:4317",
        "Address of the collector, which receives OTLP over gRPC.",
    )
    .yaml("distributed-tracing-address"),
    Flag::new(
        Group::Tracing,
        "distributed-tracing-service-name",
        Kind::Text,
        "etcd",
        "Service name to report in traces.",
    )
    .yaml("distributed-tracing-service-name"),
    Flag::new(
        Group::Tracing,
        "distributed-tracing-instance-id",
        Kind::Text,
        "",
        "Instance ID that identifies this member in traces.",
    )
    .yaml("distributed-tracing-instance-id"),
    Flag::new(
        Group::Tracing,
        "distributed-tracing-sampling-rate",
        Kind::Signed,
        "0",
        "Number of requests per million to trace, unless the client has made the sampling decision.",
    )
    .yaml("distributed-tracing-sampling-rate"),
];

pub(super) const FEATURES: &[Flag] = &[
    Flag::new(
        Group::Features,
        "corrupt-check-time",
        Kind::Duration,
        "0s",
        "Interval at which the database hashes of all members are compared; 0 disables this check.",
    )
    .yaml("corrupt-check-time"),
    Flag::new(
        Group::Features,
        "compact-hash-check-time",
        Kind::Duration,
        "1m0s",
        "Interval at which the members' compaction hashes are compared.",
    )
    .yaml("compact-hash-check-time"),
    Flag::new(
        Group::Features,
        "compaction-batch-limit",
        Kind::Signed,
        "0",
        "Number of revisions that a compaction removes in one batch; 0 means 1000.",
    )
    .yaml("compaction-batch-limit"),
    Flag::new(
        Group::Features,
        "compaction-sleep-interval",
        Kind::Duration,
        "0s",
        "Pause between the batches of a compaction; 0 means 10ms.",
    )
    .yaml("compaction-sleep-interval"),
    Flag::new(
        Group::Features,
        "watch-progress-notify-interval",
        Kind::Duration,
        "0s",
        "Interval between progress notifications to watchers; 0 means 10m.",
    )
    .yaml("watch-progress-notify-interval"),
    Flag::new(
        Group::Features,
        "downgrade-check-time",
        Kind::Duration,
        "5s",
        "Interval between checks of whether a downgrade has finished; 0 disables them.",
    )
    .yaml("downgrade-check-time"),
    Flag::new(
        Group::Features,
        "warning-apply-duration",
        Kind::Duration,
        "100ms",
        "Log a warning if applying a request takes longer than this.",
    )
    .yaml("warning-apply-duration"),
    Flag::new(
        Group::Features,
        "warning-unary-request-duration",
        Kind::Duration,
        "300ms",
        "Log a warning if a unary request takes longer than this; 0 means 300ms.",
    )
    .yaml("warning-unary-request-duration"),
    Flag::new(
        Group::Features,
        "bootstrap-defrag-threshold-megabytes",
        Kind::Unsigned,
        "0",
        "Defragment at startup if that would free at least this many megabytes; 0 disables this.",
    )
    .yaml("bootstrap-defrag-threshold-megabytes"),
    Flag::new(Group::Features, "max-learners", Kind::Signed, "1", "Maximum number of learners in the cluster.")
        .yaml("max-learners"),
    Flag::new(
        Group::Features,
        "snapshot-catchup-entries",
        Kind::Unsigned,
        "5000",
        "Number of raft log entries to retain, so that a slow follower can catch up without a snapshot.",
    )
    .yaml("snapshot-catchup-entries"),
];

pub(super) const UNSAFE: &[Flag] = &[
    Flag::new(
        Group::Unsafe,
        "force-new-cluster",
        Kind::Bool,
        "false",
        "Turn the existing data into a new cluster that has only this member.",
    )
    .yaml("force-new-cluster"),
    Flag::new(
        Group::Unsafe,
        "unsafe-no-fsync",
        Kind::Bool,
        "false",
        "Never call fsync. A power failure can then lose acknowledged writes.",
    )
    .yaml("unsafe-no-fsync"),
];
