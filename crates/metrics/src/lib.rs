//! `/metrics` in the Prometheus text format 0.0.4, with etcd's names, labels and buckets.
//!
//! Counters and histograms change when something happens. States such as revisions, sizes and the leader are read at
//! each scrape.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

pub mod log_times;
mod make;
mod operation;
pub mod peers;
pub mod received;
pub mod recent;

use std::collections::HashSet;
use std::sync::OnceLock;
use std::time::Duration;

use etched_apply::raft_request::RequestKind;
use etched_cluster::version::{API_VERSION, ETCD_VERSION};
use etched_exposition::Family;
use etched_proto::etcdserverpb::AlarmType;
use parking_lot::Mutex;
use prometheus::{
    Encoder, Gauge, GaugeVec, Histogram, HistogramVec, IntCounter, IntCounterVec, Registry,
    TextEncoder,
};

pub use operation::Operation;

use make::{counter, counters, gauge, gauges, histogram, histograms, label_gauge};

/// Content type of the text, as etcd gives it.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";

const SUCCESS: [&str; 2] = ["false", "true"];

/// The kinds of requests whose duration is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimedRequest {
    Range,
    ReadonlyTxn,
    /// From its proposal to its response.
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
/// Maximum number of client versions with their own label value. It exceeds the number of releases ever in use at once.
const CLIENT_VERSIONS_MAX: usize = 200;
/// Maximum length of a client version that is used as a label value.
const CLIENT_VERSION_BYTES_MAX: usize = 64;

/// The metrics of one member.
pub struct Metrics {
    registry: Registry,
    /// Bytes of gRPC messages from clients.
    pub received_bytes: IntCounter,
    /// Bytes of gRPC messages to clients.
    pub sent_bytes: IntCounter,
    /// Requests by kind and the client's version.
    client_requests: IntCounterVec,
    /// Cached counters of the common versions, indexed by `is_stream`. A label lookup costs more than the increment.
    common_requests: [[OnceLock<IntCounter>; COMMON_VERSIONS.len()]; 2],
    /// Versions that have a label value of their own.
    client_versions: Mutex<HashSet<String>>,
    /// Proposals that ended without a response.
    pub proposals_failed: IntCounter,
    /// Leaders seen.
    pub leader_changes: IntCounter,
    /// Time of one write to the write-ahead log, and of one sync.
    pub wal_write: Histogram,
    pub wal_fsync: Histogram,
    pub log_times: log_times::LogTimes,
    /// Delays of raft ticks. Ticks never wait for the disk, so a delay indicates CPU starvation.
    pub tick_delays: recent::RecentDurations,
    /// Time of one commit of the store.
    pub backend_commit: Histogram,
    /// Time of making and sending a snapshot.
    pub backend_snapshot: Histogram,
    /// Time of a defragmentation.
    pub defrag: Histogram,
    /// 1 while a defragmentation runs.
    pub defrag_inflight: Gauge,
    /// The progress of the database file check, and the time when the last check finished.
    pub store_check_progress: Gauge,
    pub store_check_completed: Gauge,
    /// Time of applying an entry, by operation.
    apply: HistogramVec,
    /// Cached histograms of the common operations, indexed by success. A label lookup costs more than the observation.
    common_apply: [[Histogram; 2]; Operation::COMMON.len()],
    /// Applies slower than `--warning-apply-duration`.
    pub slow_apply: IntCounter,
    /// Request durations, indexed by kind and then by success. Each series is created by its first request.
    requests: [[OnceLock<Histogram>; 2]; TimedRequest::COUNT],
    request_family: HistogramVec,
    /// Time of each pause of a compaction for requests, and of a whole compaction, in milliseconds.
    pub compaction_pause: Histogram,
    pub compaction_total: Histogram,
    /// Time for which index compaction blocks the apply loop, in milliseconds.
    pub index_pause: Histogram,
    /// Times of preparing responses of watches.
    pub watch_control: Histogram,
    pub watch_progress: Histogram,
    pub watch_events: Histogram,
    pub watch_per_event: Histogram,
    /// Streams that ended by an error of the connection.
    stream_failures: IntCounterVec,
    /// Reads that could not be made linearizable.
    pub read_indexes_failed: IntCounter,
    pub slow_read_indexes: IntCounter,
    pub heartbeat_send_failures: IntCounter,
    pub learner_promote_successes: IntCounter,
    /// Failed learner promotions, by reason.
    pub learner_promote_failures: IntCounterVec,
    /// Scrapes in flight, and completed scrapes by HTTP status.
    scrapes_in_flight: Gauge,
    scrapes: IntCounterVec,
    /// Range durations, indexed by success.
    pub range: [Histogram; 2],
    /// Time of HashKV.
    pub hash_rev: Histogram,
    /// Time of Hash.
    pub hash: Histogram,
    /// Puts, deletes, ranges, transactions.
    pub mvcc_put: IntCounter,
    pub mvcc_delete: IntCounter,
    pub mvcc_range: IntCounter,
    pub mvcc_txn: IntCounter,
    /// Revisions removed by compaction.
    pub compaction_keys: IntCounter,
    /// Leases, as counted by apply.
    pub lease_granted: IntCounter,
    pub lease_revoked: IntCounter,
    pub lease_renewed: IntCounter,
    pub lease_expired: IntCounter,
    pub lease_ttl: Histogram,
    /// Successful and failed `/health` responses.
    pub health_success: IntCounter,
    pub health_failures: IntCounter,
    /// Results and runs of the single checks of `/livez` and `/readyz`.
    pub healthcheck: GaugeVec,
    pub healthchecks: IntCounterVec,
    /// Alarms raised (+1) and cleared (-1).
    pub alarms: GaugeVec,
    /// 1 for the current cluster version, and 0 for previous versions.
    cluster_version: GaugeVec,
    feature_gates: GaugeVec,
    states: States,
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
    has_leader = "etcd_server_has_leader", "Whether or not a leader exists. 1 is existence, 0 is not.";
    is_leader = "etcd_server_is_leader", "Whether or not this member is a leader. 1 if is, 0 otherwise.";
    is_learner = "etcd_server_is_learner", "Whether or not this member is a learner. 1 if is, 0 otherwise.";
    committed = "etcd_server_proposals_committed_total", "Index of the last committed proposal.";
    applied = "etcd_server_proposals_applied_total", "Index of the last applied proposal.";
    pending = "etcd_server_proposals_pending", "Proposals that wait for their answer.";
    quota = "etcd_server_quota_backend_bytes", "Quota in force, in bytes.";
    db_size = "etcd_mvcc_db_total_size_in_bytes", "Size of the store's file in bytes.";
    db_in_use = "etcd_mvcc_db_total_size_in_use_in_bytes", "Bytes of the store's file that hold data.";
    open_reads = "etcd_mvcc_db_open_read_transactions", "Readers that pin a revision.";
    keys = "etcd_debugging_mvcc_keys_total", "Keys in the index.";
    auth_revision = "etcd_debugging_auth_revision", "The current revision of auth store.";
    revision = "etcd_debugging_mvcc_current_revision", "Current revision of the store.";
    compact_revision = "etcd_debugging_mvcc_compact_revision", "Last compacted revision.";
    compaction_last = "etcd_debugging_mvcc_db_compaction_last", "Unix time of the last compaction.";
    put_bytes = "etcd_debugging_mvcc_total_put_size_in_bytes", "Bytes of keys and values put.";
    watch_streams = "etcd_debugging_mvcc_watch_stream_total", "Open watch streams.";
    watchers = "etcd_debugging_mvcc_watcher_total", "Open watchers.";
    slow_watchers = "etcd_debugging_mvcc_slow_watcher_total", "Watchers that are not in step.";
    pending_events = "etcd_debugging_mvcc_pending_events_total", "Events that wait in streams.";
    wal_bytes = "etcd_disk_wal_write_bytes_total", "Bytes written to the write-ahead log.";
    fd_used = "os_fd_used", "The number of used file descriptors.";
    fd_limit = "os_fd_limit", "The file descriptor limit.";
}

/// The values of counters that other crates keep, for one scrape.
#[derive(Debug, Default, Clone)]
pub struct CounterValues {
    /// Events put into watch streams.
    pub events: u64,
}

impl Metrics {
    /// The metrics of this member, all at 0.
    pub fn new(member_id: u64) -> Self {
        let r = &Registry::new();
        register_constant_gauges(r, member_id);
        received::register(r);
        let scrapes = counters(
            r,
            "promhttp_metric_handler_requests_total",
            "Total number of scrapes by HTTP status code.",
            &["code"],
        );
        for code in ["200", "500", "503"] {
            scrapes.with_label_values(&[code]);
        }
        let watch = |name: &str, help: &str| {
            let name = format!("etcd_debugging_server_watch_send_loop_{name}_seconds");
            histogram(r, &name, help, 0.001, 14)
        };
        let apply = histograms(
            r,
            "etcd_server_apply_duration_seconds",
            "The latency distributions of v2 apply called by backend.",
            &["version", "op", "success"],
            0.0001,
            20,
        );
        let range = histograms(
            r,
            "etcd_server_range_duration_seconds",
            "The latency distributions of txn.Range",
            &["success"],
            0.0001,
            20,
        );
        Self {
            client_versions: Mutex::default(),
            received_bytes: counter(
                r,
                "etcd_network_client_grpc_received_bytes_total",
                "The total number of bytes received from grpc clients.",
            ),
            sent_bytes: counter(
                r,
                "etcd_network_client_grpc_sent_bytes_total",
                "The total number of bytes sent to grpc clients.",
            ),
            requests: Default::default(),
            request_family: histograms(
                r,
                "etcd_server_request_duration_seconds",
                "Response latency distribution in seconds for each type.",
                &["success", "type"],
                0.001,
                14,
            ),
            compaction_pause: histogram(
                r,
                "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
                "Bucketed histogram of db compaction pause duration.",
                1.0,
                13,
            ),
            compaction_total: histogram(
                r,
                "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
                "Bucketed histogram of db compaction total duration.",
                100.0,
                14,
            ),
            index_pause: histogram(
                r,
                "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
                "Bucketed histogram of index compaction pause duration.",
                0.5,
                14,
            ),
            watch_control: watch(
                "control_stream_duration",
                "The total duration in seconds of running through the send loop control stream response.",
            ),
            watch_progress: watch(
                "progress_duration",
                "The total duration in seconds of running through the progress loop control stream response.",
            ),
            watch_events: watch(
                "watch_stream_duration",
                "The total duration in seconds of running through the send loop watch stream response all events.",
            ),
            watch_per_event: watch(
                "watch_stream_duration_per_event",
                "The average duration in seconds of running through the send loop watch stream response, per event.",
            ),
            stream_failures: counters(
                r,
                "etcd_network_server_stream_failures_total",
                "The total number of stream failures from the local server.",
                &["Type", "API"],
            ),
            read_indexes_failed: counter(
                r,
                "etcd_server_read_indexes_failed_total",
                "The total number of failed read indexes seen.",
            ),
            slow_read_indexes: counter(
                r,
                "etcd_server_slow_read_indexes_total",
                "The total number of pending read indexes not in sync with leader's or timed out read index requests.",
            ),
            heartbeat_send_failures: counter(
                r,
                "etcd_server_heartbeat_send_failures_total",
                "The total number of leader heartbeat send failures (likely overloaded from slow disk).",
            ),
            learner_promote_successes: counter(
                r,
                "etcd_server_learner_promote_successes",
                "The total number of successful learner promotions while this member is leader.",
            ),
            learner_promote_failures: counters(
                r,
                "etcd_server_learner_promote_failures",
                "The total number of failed learner promotions (likely learner not ready) while this member is leader.",
                &["Reason"],
            ),
            scrapes_in_flight: gauge(
                r,
                "promhttp_metric_handler_requests_in_flight",
                "Current number of scrapes being served.",
            ),
            scrapes,
            common_requests: Default::default(),
            client_requests: counters(
                r,
                "etcd_server_client_requests_total",
                "The total number of client requests per client version.",
                &["type", "client_api_version"],
            ),
            proposals_failed: counter(
                r,
                "etcd_server_proposals_failed_total",
                "The total number of failed proposals seen.",
            ),
            leader_changes: counter(
                r,
                "etcd_server_leader_changes_seen_total",
                "The number of leader changes seen.",
            ),
            wal_write: histogram(
                r,
                "etcd_disk_wal_write_duration_seconds",
                "The latency distributions of write called by WAL.",
                0.001,
                14,
            ),
            log_times: log_times::LogTimes::default(),
            tick_delays: recent::RecentDurations::default(),
            wal_fsync: histogram(
                r,
                "etcd_disk_wal_fsync_duration_seconds",
                "The latency distributions of fsync called by WAL.",
                0.001,
                14,
            ),
            backend_commit: histogram(
                r,
                "etcd_disk_backend_commit_duration_seconds",
                "The latency distributions of commit called by backend.",
                0.001,
                14,
            ),
            backend_snapshot: histogram(
                r,
                "etcd_disk_backend_snapshot_duration_seconds",
                "The latency distribution of backend snapshots.",
                0.01,
                17,
            ),
            defrag: histogram(
                r,
                "etcd_disk_backend_defrag_duration_seconds",
                "The latency distribution of backend defragmentation.",
                0.1,
                13,
            ),
            defrag_inflight: gauge(
                r,
                "etcd_disk_defrag_inflight",
                "Whether or not defrag is active on the member. 1 means active, 0 means not.",
            ),
            store_check_progress: gauge(
                r,
                "etched_store_check_progress_ratio",
                "The part of the store's file that the present or the last check has read.",
            ),
            store_check_completed: gauge(
                r,
                "etched_store_check_completed_timestamp_seconds",
                "When the last check of the store's file ended, in seconds since 1970; 0 before the first.",
            ),
            common_apply: Operation::COMMON.map(|operation| {
                SUCCESS.map(|success| apply.with_label_values(&["v3", operation, success]))
            }),
            apply,
            slow_apply: counter(
                r,
                "etcd_server_slow_apply_total",
                "The total number of slow apply requests (likely overloaded from slow disk).",
            ),
            range: SUCCESS.map(|success| range.with_label_values(&[success])),
            hash_rev: histogram(
                r,
                "etcd_mvcc_hash_rev_duration_seconds",
                "The latency distribution of storage hash by revision operation.",
                0.01,
                15,
            ),
            hash: histogram(
                r,
                "etcd_mvcc_hash_duration_seconds",
                "The latency distribution of storage hash operation.",
                0.01,
                15,
            ),
            mvcc_put: counter(
                r,
                "etcd_mvcc_put_total",
                "Total number of puts seen by this member.",
            ),
            mvcc_delete: counter(
                r,
                "etcd_mvcc_delete_total",
                "Total number of deletes seen by this member.",
            ),
            mvcc_range: counter(
                r,
                "etcd_mvcc_range_total",
                "Total number of ranges seen by this member.",
            ),
            mvcc_txn: counter(
                r,
                "etcd_mvcc_txn_total",
                "Total number of txns seen by this member.",
            ),
            compaction_keys: counter(
                r,
                "etcd_debugging_mvcc_db_compaction_keys_total",
                "Total number of db keys compacted.",
            ),
            lease_granted: counter(
                r,
                "etcd_debugging_lease_granted_total",
                "The total number of granted leases.",
            ),
            lease_revoked: counter(
                r,
                "etcd_debugging_lease_revoked_total",
                "The total number of revoked leases.",
            ),
            lease_renewed: counter(
                r,
                "etcd_debugging_lease_renewed_total",
                "The number of renewed leases seen by the leader.",
            ),
            lease_expired: counter(
                r,
                "etcd_debugging_server_lease_expired_total",
                "The total number of expired leases.",
            ),
            lease_ttl: histogram(
                r,
                "etcd_debugging_lease_ttl_total",
                "Bucketed histogram of lease TTLs.",
                1.0,
                24,
            ),
            health_success: counter(
                r,
                "etcd_server_health_success",
                "The total number of successful health checks",
            ),
            health_failures: counter(
                r,
                "etcd_server_health_failures",
                "The total number of failed health checks",
            ),
            healthcheck: gauges(
                r,
                "etcd_server_healthcheck",
                "The result of each kind of healthcheck.",
                &["type", "name"],
            ),
            healthchecks: counters(
                r,
                "etcd_server_healthchecks_total",
                "The total number of each kind of healthcheck.",
                &["type", "name", "status"],
            ),
            alarms: gauges(
                r,
                "etcd_debugging_server_alarms",
                "Alarms for every member in cluster. 1 for 'server_id' label with current ID. 2 for 'alarm_type' label with type of this alarm",
                &["server_id", "alarm_type"],
            ),
            cluster_version: gauges(
                r,
                "etcd_cluster_version",
                "Which version is running. 1 for 'cluster_version' label with current cluster version",
                &["cluster_version"],
            ),
            feature_gates: gauges(
                r,
                "etcd_server_feature_enabled",
                "Whether or not a feature is enabled. 1 is enabled, 0 is not.",
                &["name", "stage"],
            ),
            states: States::new(r),
            registry: r.clone(),
        }
    }

    /// Counts a call from a client of `version`. Clients choose that string, so the number of label values is bounded.
    pub fn count_client_request(&self, is_stream: bool, version: &str) {
        let kind = usize::from(is_stream);
        match COMMON_VERSIONS.iter().position(|usual| *usual == version) {
            Some(place) => self.common_requests[kind][place]
                .get_or_init(|| self.request_counter(kind, version))
                .inc(),
            None => self.request_counter(kind, self.version_label(version)).inc(),
        }
    }

    fn request_counter(&self, kind: usize, version: &str) -> IntCounter {
        self.client_requests.with_label_values(&[["unary", "stream"][kind], version])
    }

    /// The label value for `version`: the version itself, or `other` if it is too long or there are too many.
    fn version_label<'a>(&self, version: &'a str) -> &'a str {
        let mut versions = self.client_versions.lock();
        let known = versions.contains(version)
            || (version.len() <= CLIENT_VERSION_BYTES_MAX
                && versions.len() < CLIENT_VERSIONS_MAX
                && versions.insert(version.to_owned()));
        if known { version } else { "other" }
    }

    /// Records the duration of a read or of a proposal of this member.
    pub fn observe_request(&self, what: TimedRequest, success: bool, took: Duration) {
        let success = usize::from(success);
        let name = what.name();
        self.requests[what.index()][success]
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
            Operation::Common(place) => self.common_apply[place][success].observe(took),
            Operation::Named(name) => {
                self.apply.with_label_values(&["v3", name, SUCCESS[success]]).observe(took);
            }
        }
    }

    /// An alarm was raised (+1) or cleared (-1).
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
            .expect("a vector takes all, and the families are well formed");
        let mut text = String::new();
        let help = "Total number of events sent by this member.";
        Family::new(&mut text, "etcd_debugging_mvcc_events_total", "counter", help)
            .sample("", totals.events);
        out.extend_from_slice(text.as_bytes());
        self.scrapes_in_flight.dec();
        self.scrapes.with_label_values(&["200"]).inc();
        out
    }
}

/// Registers the gauges whose values never change, such as the member id and the server version.
fn register_constant_gauges(r: &Registry, member_id: u64) {
    let id = format!("{member_id:x}");
    label_gauge(
        r,
        "etcd_server_id",
        "Server or member ID in hexadecimal format.",
        "server_id",
        &id,
    );
    label_gauge(
        r,
        "etcd_server_version",
        "Which version is running. 1 for 'server_version' label with current version.",
        "server_version",
        ETCD_VERSION,
    );
    gauge(
        r,
        "etcd_server_snapshot_apply_in_progress_total",
        "1 if the server is applying the incoming snapshot. 0 if none.",
    );
}
