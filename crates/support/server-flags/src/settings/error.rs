//! Errors for invalid settings. They use etcd's message where etcd has one.

use etched_command_line::go_values::{GoDuration, ValueError, quote};
use etched_command_line::urls::{Url, join};
use etched_logging::OutputError;

/// A setting, or a combination of settings, that prevents startup.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// `--logger` is not `zap`.
    #[error("unknown logger option {}", quote(.0))]
    Logger(String),
    /// `--log-level` is not a valid level.
    #[error("unrecognized level: {}", quote(.0))]
    LogLevel(String),
    /// `--log-format` is neither json nor console.
    #[error("unknown log format: {0}, supported values json, console")]
    LogFormat(String),
    /// The outputs in `--log-outputs` cannot be opened, or conflict with each other.
    #[error("{0}")]
    LogOutput(OutputError),
    /// Log rotation is enabled, but the outputs do not include exactly one file. The wrong flag name in the message
    /// matches etcd.
    #[error("--log-outputs requires a single file path when --log-rotate-config-json is defined")]
    RotationWithoutFile,
    /// `--log-rotation-config-json` is invalid.
    #[error("{0}")]
    Rotation(String),
    /// The audit log flags are invalid. Contains the reason.
    #[error("{0}")]
    Audit(String),
    /// A listen URL has a host name instead of an IP address.
    #[error("expected IP in URL for binding ({0})")]
    BindHost(Url),
    /// A URL to listen on has a port above 65535.
    #[error("listen tcp: address {0}: invalid port")]
    BindPort(Url),
    /// An advertised peer URL has no host. Contains the whole list and the invalid URL.
    #[error(
        "--initial-advertise-peer-urls {} must be \"host:port\" (unexpected empty host ({url}))",
        quote(&join(.0)), url = .1
    )]
    AdvertisePeerHost(Vec<Url>, Url),
    /// An advertised client URL has no host. Contains the whole list and the invalid URL.
    #[error(
        "--advertise-client-urls {} must be in the format \"host:port\", \"unix:/path/to/socket\" \
         or \"unixs:/path/to/socket\" (unexpected empty host ({url}))",
        quote(&join(.0)), url = .1
    )]
    AdvertiseClientHost(Vec<Url>, Url),
    /// More than one method of bootstrapping the cluster is configured.
    #[error(
        "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
         \"discovery-endpoints\" or \"discovery-srv\""
    )]
    ConflictingBootstrap,
    /// A discovery token without endpoints, or the other way round.
    #[error("both --discovery-token and --discovery-endpoints must be set")]
    DiscoveryIncomplete,
    /// An empty discovery endpoint.
    #[error("--discovery-endpoints must not contain empty endpoints")]
    DiscoveryEndpoint,
    /// `--heartbeat-interval` is zero.
    #[error("--heartbeat-interval must be >0 (set to 0ms)")]
    HeartbeatZero,
    /// `--election-timeout` is zero.
    #[error("--election-timeout must be >0 (set to 0ms)")]
    ElectionZero,
    /// The election timeout is shorter than five heartbeat intervals. Both values are in milliseconds.
    #[error(
        "--election-timeout[{election}ms] should be at least as 5 times as \
         --heartbeat-interval[{heartbeat}ms]"
    )]
    ElectionShort {
        /// Election timeout.
        election: u64,
        /// Heartbeat interval.
        heartbeat: u64,
    },
    /// The election timeout is longer than 50 s. Contains the timeout in milliseconds.
    #[error("--election-timeout[{0}ms] is too long, and should be set less than 50000ms")]
    ElectionLong(u64),
    /// `--listen-client-urls` is set without `--advertise-client-urls`.
    #[error("--advertise-client-urls is required when --listen-client-urls is set explicitly")]
    AdvertiseClientMissing,
    /// `--auto-compaction-mode` is empty.
    #[error("undefined auto-compaction-mode")]
    CompactionModeEmpty,
    /// `--auto-compaction-mode` is unknown.
    #[error("unknown auto-compaction-mode {}", quote(.0))]
    CompactionMode(String),
    /// `--auto-compaction-retention` is not a valid duration.
    #[error("error parsing CompactionRetention: {0}")]
    CompactionRetention(ValueError),
    /// `--auto-compaction-retention` is negative.
    #[error("--auto-compaction-retention must not be negative (set to {0})")]
    CompactionRetentionNegative(String),
    /// `--distributed-tracing-sampling-rate` is below 0 or above a million. The misspelt word is
    /// etcd's.
    #[error(
        "distributed tracing configurition is not valid: (tracing sampling rate must be {})",
        if *.0 < 0 { "positive" } else { "less than 1000000" }
    )]
    SamplingRate(i64),
    /// The `LeaseCheckpointPersist` gate is enabled without `LeaseCheckpoint`.
    #[error(
        "enabling feature gate LeaseCheckpointPersist requires enabling feature gate \
         LeaseCheckpoint"
    )]
    CheckpointPersist,
    /// `--compact-hash-check-time` is not positive.
    #[error("--compact-hash-check-time must be >0 (set to {0})")]
    CompactHashCheckTime(GoDuration),
    /// A TLS version that etcd does not know.
    #[error("unexpected TLS version {} (must be one of: TLS1.2, TLS1.3)", quote(.0))]
    TlsVersion(String),
    /// The smallest TLS version is above the largest.
    #[error("min version ({min}) is greater than max version ({max})")]
    TlsVersions {
        /// `--tls-min-version`.
        min: String,
        /// `--tls-max-version`.
        max: String,
    },
    /// Cipher suites are configured, but only TLS 1.3 is enabled.
    #[error("cipher suites cannot be configured when only TLS1.3 is enabled")]
    CipherSuites,
    /// A client URL uses TLS, but no certificate is configured.
    #[error(
        "TLS key/cert (--cert-file, --key-file) must be provided for client url {0} with HTTPS scheme"
    )]
    ClientCertificate(Url),
    /// A metrics URL uses TLS, but no certificate is configured.
    #[error(
        "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url"
    )]
    MetricsCertificate,
    /// The same URL is in both `--listen-client-urls` and `--listen-client-http-urls`.
    #[error(
        "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {0}"
    )]
    SameUrl(Url),
    /// A TLS setting would not protect the port that it is meant for.
    #[error(
        "{setting} has no effect {cause}, so the port would be unprotected: {fix}, or remove the setting"
    )]
    UnusedTls {
        /// The flag.
        setting: String,
        /// The circumstance that makes it ineffective.
        cause: &'static str,
        /// The change that makes it effective.
        fix: String,
    },
    /// `--auth-token` cannot be read.
    #[error("auth: invalid auth options")]
    AuthToken,
}
