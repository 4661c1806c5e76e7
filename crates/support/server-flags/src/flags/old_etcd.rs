//! The flags of etcd 3.4 to 3.6 that etcd 3.7 has removed, and how etched interprets each of them.

use etched_settings::Gate;

use super::Flag;

/// The current equivalent of an old flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Successor {
    /// The value is passed to this flag.
    Flag(&'static Flag),
    /// The old flag sets this feature gate.
    Gate(Gate),
    /// The old flag sets the log level to `debug`.
    Debug,
    /// The old flag's value is passed to `log-outputs`.
    LogOutput,
    /// The old flag has no effect, for the given reason.
    NoEffect(&'static str),
    /// The old flag enables the v2 API, unless its value turns it off.
    V2Api,
    /// The old flag selects the v2 proxy. If the flag were ignored, the server would start as a member instead of a
    /// proxy.
    V2Proxy,
    /// The old flag specifies a v2 discovery service.
    V2Discovery,
}

/// Flags whose names began with `experimental-`.
const GRADUATED: [&str; 19] = [
    "backend-bbolt-freelist-type",
    "bootstrap-defrag-threshold-megabytes",
    "compact-hash-check-time",
    "compaction-batch-limit",
    "compaction-sleep-interval",
    "corrupt-check-time",
    "distributed-tracing-address",
    "distributed-tracing-instance-id",
    "distributed-tracing-sampling-rate",
    "distributed-tracing-service-name",
    "downgrade-check-time",
    "enable-distributed-tracing",
    "max-learners",
    "memory-mlock",
    "peer-skip-client-san-verification",
    "snapshot-catchup-entries",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
];

/// The successor of the old flag or config key `name`. None if there was no such setting.
pub fn successor(name: &str) -> Option<Successor> {
    use Successor::{Debug, LogOutput, NoEffect, V2Api, V2Discovery, V2Proxy};
    let gate = Successor::Gate;
    let flag = |name| super::find(name).map(Successor::Flag);
    Some(match name {
        "experimental-compact-hash-check-enabled" => gate(Gate::CompactHashCheck),
        "experimental-enable-lease-checkpoint" => gate(Gate::LeaseCheckpoint),
        "experimental-enable-lease-checkpoint-persist" => gate(Gate::LeaseCheckpointPersist),
        "experimental-initial-corrupt-check" => gate(Gate::InitialCorruptCheck),
        "experimental-stop-grpc-service-on-defrag" => gate(Gate::StopGRPCServiceOnDefrag),
        "experimental-txn-mode-write-with-shared-buffer" => {
            gate(Gate::TxnModeWriteWithSharedBuffer)
        }
        // The key of a config file has one more dash than the flag.
        "experimental-snapshot-catch-up-entries" => flag("snapshot-catchup-entries")?,
        "log-output" => LogOutput,
        "debug" => Debug,
        "log-package-levels" => NoEffect("--log-level applies to the whole log"),
        "next-cluster-version-compatible" => NoEffect("it only lets etcd 3.4 read data of 3.5"),
        "enable-v2" | "experimental-enable-v2v3" => V2Api,
        "proxy" => V2Proxy,
        "discovery" => V2Discovery,
        "discovery-proxy" => NoEffect("there is no v2 discovery"),
        "proxy-dial-timeout"
        | "proxy-failure-wait"
        | "proxy-read-timeout"
        | "proxy-refresh-interval"
        | "proxy-write-timeout" => NoEffect("there is no v2 proxy"),
        _ => flag(name.strip_prefix("experimental-").filter(|now| GRADUATED.contains(now))?)?,
    })
}

/// Whether the old flag `name` means true when given without a value.
pub fn is_switch(name: &str) -> bool {
    match successor(name) {
        Some(Successor::Flag(flag)) => flag.is_switch(),
        Some(Successor::Gate(_) | Successor::Debug) => true,
        _ => matches!(name, "enable-v2" | "next-cluster-version-compatible"),
    }
}

/// An old setting that the user has set.
#[derive(Debug, Clone)]
pub struct OldSetting {
    /// The name as the user wrote it: a flag with its dashes, an environment variable or a config file key.
    pub name: String,
    pub successor: Successor,
    /// The value, in the form of the command line.
    pub text: String,
}

impl OldSetting {
    /// Whether the setting is a command-line flag. etcd rejects unknown flags, but ignores unknown variables and config
    /// keys.
    pub fn is_flag(&self) -> bool {
        self.name.starts_with('-')
    }
}
