//! `/metrics` in the Prometheus text format 0.0.4, with etcd's names, labels and buckets.
//!
//! Counters and histograms change when something happens. States such as revisions, sizes and the leader are read at
//! each scrape.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

pub mod events;
pub mod forced_start;
mod operation;
pub mod peer_starts;
pub mod peers;
pub mod received;
pub mod recent;
mod register;
pub mod wal_latency;

use std::collections::HashSet;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use etched_apply::raft_request::RequestKind;
use etched_cluster::version::{API_VERSION, ETCD_VERSION};
use etched_prometheus::Family;
use etched_proto::MemberId;
use etched_proto::etcdserverpb::AlarmType;
use parking_lot::Mutex;
use prometheus::{
    Encoder, Gauge, GaugeVec, Histogram, HistogramVec, IntCounter, IntCounterVec, Registry,
    TextEncoder,
};

pub use operation::Operation;

use register::{counter, counters, gauge, gauges, histogram, histograms, label_gauge};

/// The content type of the metrics response, as in etcd.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";

const SUCCESS: [&str; 2] = ["false", "true"];

/// The kinds of requests whose duration is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimedRequest {
    Range,
    ReadonlyTxn,
    /// A request that goes through raft, timed from proposal to response.
    Proposal(RequestKind),
}

impl TimedRequest {
    /// The number of kinds.
    const COUNT: usize = 2 + RequestKind::NAMES.len();

    fn index(self) -> usize {
        match self {
            Self::Range => 0,
            Self::ReadonlyTxn => 1,
            Self::Proposal(field) => 2 + field.ordinal(),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Range => "Range",
            Self::ReadonlyTxn => "ReadonlyTxn",
            Self::Proposal(field) => RequestKind::NAMES[field.ordinal()],
        }
    }
}

/// Client versions whose counters are cached: `unknown`, and the version of etcd's own client.
const COMMON_VERSIONS: [&str; 2] = ["unknown", API_VERSION];
/// Maximum number of distinct client versions that are used as label values. This is more than the number of releases
/// that are ever in use at the same time.
const CLIENT_VERSIONS_MAX: usize = 200;
/// Maximum length of a client version that is used as a label value.
const CLIENT_VERSION_BYTES_MAX: usize = 64;

/// Declares [`Metrics`] from a table of `field: Type = initial value;` rows. The first line declares a variable for the
/// registry. An initial value may use that variable and any field declared before it.
macro_rules! metrics {
    ($registry:ident; $($(#[$doc:meta])* $vis:vis $field:ident: $type:ty = $value:expr;)*) => {
        /// The metrics of one member.
        pub struct Metrics { $($(#[$doc])* $vis $field: $type),* }

        impl Metrics {
            fn register($registry: &Registry) -> Self {
                $(let $field: $type = $value;)*
                Self { $($field),* }
            }
        }
    };
}

// The last two arguments of a histogram are its first bucket bound and the number of buckets. Each bound is twice the
// previous bound.
metrics! {
    r;

    registry: Registry = r.clone();
    states: States = States::new(r);

    // Client requests
    pub received_bytes: IntCounter = counter(r, "etcd_network_client_grpc_received_bytes_total",
        "Bytes of gRPC messages received from clients.");
    pub sent_bytes: IntCounter = counter(r, "etcd_network_client_grpc_sent_bytes_total",
        "Bytes of gRPC messages sent to clients.");
    client_requests: IntCounterVec = counters(r, "etcd_server_client_requests_total",
        "Client requests, by kind of call and by the API version that the client reports.",
        &["type", "client_api_version"]);
    /// Cached counters of the common versions, indexed by `is_stream`. A label lookup costs more than the increment.
    common_requests: [[OnceLock<IntCounter>; COMMON_VERSIONS.len()]; 2] = Default::default();
    /// The client versions that have their own label value.
    client_versions: Mutex<HashSet<String>> = Mutex::default();
    request_family: HistogramVec = histograms(r, "etcd_server_request_duration_seconds",
        "Time taken to serve a read or a proposal, by request type and outcome.",
        &["success", "type"], 0.001, 14);
    /// Cached request durations, indexed by kind and then by success. Each series is created by its first request.
    requests: [[OnceLock<Histogram>; 2]; TimedRequest::COUNT] = Default::default();
    stream_failures: IntCounterVec = counters(r, "etcd_network_server_stream_failures_total",
        "Client streams that ended with a connection error, by direction and API.",
        &["Type", "API"]);

    // Raft
    pub proposals_failed: IntCounter = counter(r, "etcd_server_proposals_failed_total",
        "Proposals that ended without a result, for example after a timeout.");
    pub leader_changes: IntCounter = counter(r, "etcd_server_leader_changes_seen_total",
        "Leader changes that this member has observed.");
    pub heartbeat_send_failures: IntCounter = counter(r, "etcd_server_heartbeat_send_failures_total",
        "Times that this member, as leader, was more than one interval late with its heartbeats.");
    pub read_indexes_failed: IntCounter = counter(r, "etcd_server_read_indexes_failed_total",
        "Linearizable reads whose ReadIndex round ended with an error.");
    pub slow_read_indexes: IntCounter = counter(r, "etcd_server_slow_read_indexes_total",
        "Linearizable reads whose ReadIndex round timed out, or was canceled after a long wait.");
    pub learner_promote_successes: IntCounter = counter(r, "etcd_server_learner_promote_successes",
        "Learners that this member has promoted as leader.");
    pub learner_promote_failures: IntCounterVec = counters(r, "etcd_server_learner_promote_failures",
        "Learner promotions that failed on this member as leader, by reason.", &["Reason"]);
    /// Delays of raft ticks. Ticks never wait for the disk, so a delay indicates CPU starvation.
    pub tick_delays: recent::RecentDurations = recent::RecentDurations::default();

    // Apply
    apply: HistogramVec = histograms(r, "etcd_server_apply_duration_seconds",
        "Time taken to apply one raft entry, by operation and outcome.",
        &["version", "op", "success"], 0.0001, 20);
    /// Cached histograms of the common operations, indexed by success. A label lookup costs more than the observation.
    common_apply: [[Histogram; 2]; Operation::COMMON.len()] = Operation::COMMON
        .map(|operation| SUCCESS.map(|success| apply.with_label_values(&["v3", operation, success])));
    pub slow_apply: IntCounter = counter(r, "etcd_server_slow_apply_total",
        "Requests that took longer than --warning-apply-duration to apply.");

    // Disk
    pub wal_write: Histogram = histogram(r, "etcd_disk_wal_write_duration_seconds",
        "Time taken by one write to the WAL, excluding the fsync.", 0.001, 14);
    pub wal_fsync: Histogram = histogram(r, "etcd_disk_wal_fsync_duration_seconds",
        "Time taken by one fsync of the WAL.", 0.001, 14);
    pub wal_latency: wal_latency::WalLatency = wal_latency::WalLatency::default();
    pub backend_commit: Histogram = histogram(r, "etcd_disk_backend_commit_duration_seconds",
        "Time taken by one database commit.", 0.001, 14);
    pub backend_snapshot: Histogram = histogram(r, "etcd_disk_backend_snapshot_duration_seconds",
        "Time taken to create a snapshot and send it to a client.", 0.01, 17);
    pub defrag: Histogram = histogram(r, "etcd_disk_backend_defrag_duration_seconds",
        "Time taken to defragment the database.", 0.1, 13);
    pub defrag_inflight: Gauge = gauge(r, "etcd_disk_defrag_inflight",
        "1 while this member is defragmenting its database, otherwise 0.");
    pub store_check_progress: Gauge = gauge(r, "etched_store_check_progress_ratio",
        "Fraction of the database file that the current or most recent integrity check has read.");
    pub store_check_completed: Gauge = gauge(r, "etched_store_check_completed_timestamp_seconds",
        "Unix time at which the last integrity check of the database finished, or 0 if none has.");

    // Keys
    pub mvcc_put: IntCounter = counter(r, "etcd_mvcc_put_total",
        "Put operations that this member has applied.");
    pub mvcc_delete: IntCounter = counter(r, "etcd_mvcc_delete_total",
        "Delete operations that this member has applied.");
    pub mvcc_range: IntCounter = counter(r, "etcd_mvcc_range_total",
        "Range operations that this member has executed.");
    pub mvcc_txn: IntCounter = counter(r, "etcd_mvcc_txn_total",
        "Transactions that this member has executed.");
    /// Indexed by success.
    pub range: [Histogram; 2] = by_success(&histograms(r, "etcd_server_range_duration_seconds",
        "Time taken to execute a Range request, by outcome.", &["success"], 0.0001, 20));
    pub hash: Histogram = histogram(r, "etcd_mvcc_hash_duration_seconds",
        "Time taken to compute the result of a Hash request.", 0.01, 15);
    pub hash_rev: Histogram = histogram(r, "etcd_mvcc_hash_rev_duration_seconds",
        "Time taken to hash the keys and their history up to a revision.", 0.01, 15);
    pub compaction_keys: IntCounter = counter(r, "etcd_debugging_mvcc_db_compaction_keys_total",
        "Key revisions that compactions have removed.");
    pub compaction_pause: Histogram = histogram(r, "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
        "Time for which one compaction batch delayed other requests, in milliseconds.", 1.0, 13);
    pub compaction_total: Histogram = histogram(r, "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        "Time from the start of a compaction to its end, in milliseconds.", 100.0, 14);
    pub index_pause: Histogram = histogram(r, "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
        "Time for which a compaction request blocked the apply loop, in milliseconds.", 0.5, 14);

    // Watches
    pub watch_control: Histogram = histogram(r, "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds",
        "Time taken to encode watch responses that contain no events.", 0.001, 14);
    pub watch_progress: Histogram = histogram(r, "etcd_debugging_server_watch_send_loop_progress_duration_seconds",
        "Time taken to prepare the periodic progress notifications of a watch stream.", 0.001, 14);
    pub watch_events: Histogram = histogram(r, "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds",
        "Time taken to encode one batch of watch responses that contain events.", 0.001, 14);
    pub watch_per_event: Histogram = histogram(r, "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds",
        "Time taken to encode one batch of watch responses, divided by its number of events.",
        0.001, 14);

    // Leases
    pub lease_granted: IntCounter = counter(r, "etcd_debugging_lease_granted_total",
        "Leases granted.");
    pub lease_revoked: IntCounter = counter(r, "etcd_debugging_lease_revoked_total",
        "Leases revoked.");
    pub lease_renewed: IntCounter = counter(r, "etcd_debugging_lease_renewed_total",
        "Lease renewals that this member has processed as leader.");
    pub lease_expired: IntCounter = counter(r, "etcd_debugging_server_lease_expired_total",
        "Leases that expired because they were not renewed in time.");
    pub lease_ttl: Histogram = histogram(r, "etcd_debugging_lease_ttl_total",
        "TTLs of granted leases, in seconds.", 1.0, 24);

    // Health and configuration
    pub events: events::RecentEvents = events::RecentEvents::default();
    pub peer_starts: peer_starts::PeerStarts = peer_starts::PeerStarts::default();
    pub forced_start: forced_start::ForcedStart = forced_start::ForcedStart::default();
    /// Whether the process has `--force-new-cluster`. A restart within the process clears that flag in the settings.
    pub has_force_flag: AtomicBool = AtomicBool::default();
    /// Whether the key index needs too much of the memory limit.
    pub is_memory_low: AtomicBool = AtomicBool::default();
    /// Whether the next WAL segment could not be created, although the disk has space.
    pub is_wal_blocked: AtomicBool = AtomicBool::default();
    pub health_success: IntCounter = counter(r, "etcd_server_health_success",
        "Requests to /health that reported a healthy member.");
    pub health_failures: IntCounter = counter(r, "etcd_server_health_failures",
        "Requests to /health that reported an unhealthy member.");
    pub healthcheck: GaugeVec = gauges(r, "etcd_server_healthcheck",
        "Latest result of each /livez and /readyz check: 1 if it passed, 0 if it failed.",
        &["type", "name"]);
    pub healthchecks: IntCounterVec = counters(r, "etcd_server_healthchecks_total",
        "Runs of each /livez and /readyz check, by result.", &["type", "name", "status"]);
    pub alarms: GaugeVec = gauges(r, "etcd_debugging_server_alarms",
        "Active alarms, by member ID and alarm type.", &["server_id", "alarm_type"]);
    cluster_version: GaugeVec = gauges(r, "etcd_cluster_version",
        "1 for the current cluster version, and 0 for earlier ones. The label holds the version.",
        &["cluster_version"]);
    feature_gates: GaugeVec = gauges(r, "etcd_server_feature_enabled",
        "State of each feature gate: 1 if enabled, 0 if disabled.", &["name", "stage"]);
    scrapes_in_flight: Gauge = gauge(r, "promhttp_metric_handler_requests_in_flight",
        "Requests to /metrics that are in progress.");
    scrapes: IntCounterVec = counters(r, "promhttp_metric_handler_requests_total",
        "Completed requests to /metrics, by HTTP status.", &["code"]);
}

macro_rules! states {
    ($($field:ident = $name:literal, $help:literal;)*) => {
        /// Gauges that are set at each scrape.
        struct States { $($field: Gauge),* }
        /// The values of these gauges for one scrape.
        #[derive(Debug, Default, Clone)]
        pub struct GaugeValues { $(pub $field: f64),* }

        impl States {
            fn new(registry: &Registry) -> Self {
                Self { $($field: gauge(registry, $name, $help)),* }
            }

            fn set(&self, values: &GaugeValues) {
                $(self.$field.set(values.$field);)*
            }
        }
    };
}

states! {
    has_leader = "etcd_server_has_leader", "1 if this member knows a leader, otherwise 0.";
    is_leader = "etcd_server_is_leader", "1 if this member is the leader, otherwise 0.";
    is_learner = "etcd_server_is_learner", "1 if this member is a learner, otherwise 0.";
    committed = "etcd_server_proposals_committed_total", "Raft index of the last committed entry.";
    applied = "etcd_server_proposals_applied_total", "Raft index of the last applied entry.";
    pending = "etcd_server_proposals_pending", "Proposals that are waiting for a result.";
    quota = "etcd_server_quota_backend_bytes", "Storage quota in bytes, or -1 if there is none.";
    db_size = "etcd_mvcc_db_total_size_in_bytes", "Size of the database file in bytes.";
    db_in_use = "etcd_mvcc_db_total_size_in_use_in_bytes", "Bytes of the database file that are in use.";
    open_reads = "etcd_mvcc_db_open_read_transactions", "Always 0, because etched does not count open read transactions.";
    keys = "etcd_debugging_mvcc_keys_total", "Keys in the key index.";
    auth_revision = "etcd_debugging_auth_revision", "Revision of the users, roles and permissions.";
    revision = "etcd_debugging_mvcc_current_revision", "Latest revision of the key space.";
    compact_revision = "etcd_debugging_mvcc_compact_revision", "Revision up to which the history has been compacted.";
    compaction_last = "etcd_debugging_mvcc_db_compaction_last", "Unix time of the last compaction.";
    put_bytes = "etcd_debugging_mvcc_total_put_size_in_bytes", "Bytes of keys and values written by Put operations.";
    watch_streams = "etcd_debugging_mvcc_watch_stream_total", "Open watch streams.";
    watchers = "etcd_debugging_mvcc_watcher_total", "Open watchers.";
    slow_watchers = "etcd_debugging_mvcc_slow_watcher_total", "Watchers that have fallen behind the current revision.";
    pending_events = "etcd_debugging_mvcc_pending_events_total", "Watch events that are queued for delivery.";
    wal_bytes = "etcd_disk_wal_write_bytes_total", "Bytes written to the WAL.";
    fd_used = "os_fd_used", "File descriptors that this process has open.";
    fd_limit = "os_fd_limit", "Limit on the open file descriptors of this process.";
}

/// The values, for one scrape, of counters that are maintained by other crates.
#[derive(Debug, Default, Clone)]
pub struct CounterValues {
    /// Events put into watch streams.
    pub events: u64,
}

impl Metrics {
    /// Creates the metrics of a member, with all counts at 0.
    pub fn new(member_id: MemberId) -> Self {
        let registry = Registry::new();
        register_constant_gauges(&registry, member_id);
        received::register(&registry);
        let metrics = Self::register(&registry);
        for code in ["200", "500", "503"] {
            metrics.scrapes.with_label_values(&[code]);
        }
        metrics
    }

    /// Counts a call from a client that reports `version`. Clients can send any string, so this method limits the
    /// number of distinct label values.
    pub fn count_client_request(&self, is_stream: bool, version: &str) {
        let kind = usize::from(is_stream);
        match COMMON_VERSIONS.iter().position(|common| *common == version) {
            Some(position) => self.common_requests[kind][position]
                .get_or_init(|| self.request_counter(kind, version))
                .inc(),
            None => self.request_counter(kind, self.version_label(version)).inc(),
        }
    }

    fn request_counter(&self, kind: usize, version: &str) -> IntCounter {
        self.client_requests.with_label_values(&[["unary", "stream"][kind], version])
    }

    /// Returns the label value for `version`: the version itself, or `other` if the version is too long or too many
    /// distinct versions have been seen.
    fn version_label<'a>(&self, version: &'a str) -> &'a str {
        let mut versions = self.client_versions.lock();
        let known = versions.contains(version)
            || (version.len() <= CLIENT_VERSION_BYTES_MAX
                && versions.len() < CLIENT_VERSIONS_MAX
                && versions.insert(version.to_owned()));
        if known { version } else { "other" }
    }

    /// Records the duration of a read or of a proposal of this member.
    pub fn observe_request(&self, request: TimedRequest, success: bool, took: Duration) {
        let success = usize::from(success);
        let name = request.name();
        self.requests[request.index()][success]
            .get_or_init(|| self.request_family.with_label_values(&[SUCCESS[success], name]))
            .observe(took.as_secs_f64());
    }

    /// Counts a stream of `api` that ended with a connection error. `kind` is `receive` or `send`.
    pub fn stream_failed(&self, kind: &str, api: &str) {
        self.stream_failures.with_label_values(&[kind, api]).inc();
    }

    /// Records the duration of applying one entry.
    pub fn observe_apply(&self, operation: Operation, success: bool, took: Duration) {
        let success = usize::from(success);
        let took = took.as_secs_f64();
        match operation {
            Operation::Common(position) => self.common_apply[position][success].observe(took),
            Operation::Named(name) => {
                self.apply.with_label_values(&["v3", name, SUCCESS[success]]).observe(took);
            }
        }
    }

    /// Records that an alarm was raised (`change` is 1) or cleared (`change` is -1).
    pub fn count_alarm(&self, member_id: u64, kind: i32, change: f64) {
        let kind = AlarmType::try_from(kind).map_or("UNKNOWN", |kind| kind.as_str_name());
        self.alarms.with_label_values(&[format!("{member_id:x}").as_str(), kind]).add(change);
    }

    /// Sets the gauge of a feature gate.
    pub fn set_feature_gate(&self, name: &str, is_beta: bool, enabled: bool) {
        let stage = if is_beta { "BETA" } else { "ALPHA" };
        self.feature_gates.with_label_values(&[name, stage]).set(f64::from(enabled));
    }

    /// Sets the cluster version gauge to `now` (major and minor version), and resets the series for `before`.
    pub fn set_cluster_version(&self, before: Option<&str>, now: &str) {
        if let Some(before) = before {
            self.cluster_version.with_label_values(&[before]).set(0.0);
        }
        self.cluster_version.with_label_values(&[now]).set(1.0);
    }

    /// Renders all metrics in the Prometheus text format.
    pub fn render(&self, values: &GaugeValues, totals: &CounterValues) -> Vec<u8> {
        self.states.set(values);
        self.scrapes_in_flight.inc();
        let mut out = Vec::with_capacity(64 << 10);
        TextEncoder::new()
            .encode(&self.registry.gather(), &mut out)
            .expect("gathered metrics are well formed, and writing to a vector cannot fail");
        let mut text = String::new();
        let help = "Watch events sent to clients.";
        Family::new(&mut text, "etcd_debugging_mvcc_events_total", "counter", help)
            .sample("", totals.events);
        out.extend_from_slice(text.as_bytes());
        self.scrapes_in_flight.dec();
        self.scrapes.with_label_values(&["200"]).inc();
        out
    }
}

/// Returns the two series of a histogram whose only label is `success`.
fn by_success(family: &HistogramVec) -> [Histogram; 2] {
    SUCCESS.map(|success| family.with_label_values(&[success]))
}

/// Registers the gauges whose values never change, such as the member id and the server version.
fn register_constant_gauges(r: &Registry, member_id: MemberId) {
    let id = format!("{member_id:x}");
    label_gauge(
        r,
        "etcd_server_id",
        "Always 1. The label holds this member's ID in hexadecimal.",
        "server_id",
        &id,
    );
    label_gauge(
        r,
        "etcd_server_version",
        "Always 1. The label holds the etcd version that this server is compatible with.",
        "server_version",
        ETCD_VERSION,
    );
    gauge(
        r,
        "etcd_server_snapshot_apply_in_progress_total",
        "Always 0, because etched installs a received snapshot by restarting the member.",
    );
}
