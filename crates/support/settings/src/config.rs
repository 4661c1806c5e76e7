//! [`Config`] and the types of its fields.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use etched_authentication::AuthConfig;
use etched_cluster::initial::{ClusterState, Discovery, InitialMember};
use etched_datadir::paths::Paths;
use etched_tls::TlsInfo;

use crate::audit_log::AuditLog;
use crate::gate::{Gate, Gates};
use crate::secrets::{JoinSecret, RootPassword};

/// The default maximum size of the store in bytes, as in etcd.
pub const QUOTA_BYTES_DEFAULT: u64 = 2 << 30;

/// The default of `--snapshot-catchup-entries`, as in etcd.
const CATCH_UP_ENTRIES_DEFAULT: usize = 5000;
/// Maximum bytes of entries that a leader retains for an absent member. This covers ten minutes at 1,000 small writes
/// per second.
const BACKLOG_BYTES_MAX: usize = 256 << 20;
/// The longest election timeout, as in etcd.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(50);

/// An address to listen on. The same address may be listed twice, with TLS and without.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listen {
    /// The address.
    pub place: ListenAddress,
    /// Whether connections use TLS. Addresses for clients and for peers have different certificates.
    pub secure: bool,
}

/// A TCP address or a unix socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenAddress {
    /// `host:port`.
    Tcp(String),
    /// Path of a unix socket.
    Unix(PathBuf),
}

impl Listen {
    /// `host:port` without TLS.
    pub fn plain(address: &str) -> Self {
        Self { place: ListenAddress::Tcp(address.to_owned()), secure: false }
    }

    /// The host, for a generated certificate.
    pub fn host(&self) -> Option<String> {
        let ListenAddress::Tcp(address) = &self.place else { return None };
        let (host, _) = address.rsplit_once(':')?;
        Some(host.trim_start_matches('[').trim_end_matches(']').to_owned())
    }

    /// Whether this is a TCP address on the loopback interface.
    pub fn is_loopback(&self) -> bool {
        self.host().is_some_and(|host| {
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
        })
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => out.write_str(address),
            Self::Unix(path) => write!(out, "{}", path.display()),
        }
    }
}

/// TLS settings for clients or for peers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Tls {
    /// Certificates and rules.
    pub info: TlsInfo,
    /// If `info` has no certificate, generate one that is valid for this many years.
    pub auto_years: Option<u64>,
}

/// How much history automatic compaction keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum AutoCompaction {
    /// All history: there is no automatic compaction.
    #[default]
    Off,
    /// The history of this much time.
    Periodic(Duration),
    /// This many revisions.
    Revision(i64),
}

/// Settings for distributed tracing: where spans are sent, and how they identify this member.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TracingConfig {
    /// `host:port` of the collector. Spans are sent as OTLP over gRPC, without TLS.
    pub address: String,
    /// `service.name` in spans.
    pub service_name: String,
    /// `service.instance.id` in spans. If empty, the attribute is omitted.
    pub instance_id: String,
    /// Number of requests traced per million. A sampling decision made by the client takes precedence.
    pub samples_per_million: u32,
}

/// All settings of a member. [`Config::default`] has etcd's defaults, and listens on loopback only.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Name of this member.
    pub name: String,
    /// Directory of all stored data. It is created if it does not exist.
    pub data_dir: PathBuf,
    /// Directory of the write-ahead log; None is `<data_dir>/member/wal`.
    pub wal_dir: Option<PathBuf>,
    /// Client addresses. They serve gRPC, and also HTTP if `client_http` is empty.
    pub client: Vec<Listen>,
    /// Addresses for HTTP only.
    pub client_http: Vec<Listen>,
    /// Addresses that serve `/metrics`, `/health`, `/livez` and `/readyz` only.
    pub metrics: Vec<Listen>,
    /// Addresses for other members.
    pub peer: Vec<Listen>,
    /// Certificates for `client`, `client_http` and `metrics`.
    pub client_tls: Tls,
    /// Certificates for `peer`.
    pub peer_tls: Tls,
    /// Client URLs of this member, as MemberList shows them.
    pub advertise_client_urls: Vec<String>,
    /// The peer URLs that this member advertises to its peers. The member's id is derived from these URLs and the
    /// cluster token.
    pub advertise_peer_urls: Vec<String>,
    /// The initial members of a new cluster, or all members of the cluster that this member joins. Used only on the
    /// first start. If empty, the cluster consists of this member alone, with its `name` and `advertise_peer_urls`.
    pub initial_cluster: Vec<InitialMember>,
    /// Discovery settings, with which the members of a new cluster find each other instead of using `initial_cluster`.
    /// The discovery token then becomes the cluster token.
    pub discovery: Option<Discovery>,
    /// The server name that peer certificates must contain. If `None`, the host in each peer's URL is used.
    pub peer_server_name: Option<String>,
    /// Whether a member without data makes a new cluster or joins an existing one.
    pub initial_cluster_state: ClusterState,
    /// The cluster token, which salts the member ids and the cluster id. Used only on the first start.
    pub initial_cluster_token: String,
    /// Refuse membership changes that would lose the quorum.
    pub strict_reconfig_check: bool,
    /// Maximum number of learners in the cluster.
    pub max_learners: usize,
    /// Force a new cluster that consists of only this member and its data.
    pub force_new_cluster: bool,
    /// In a cluster, shorten the wait for the first election after startup.
    pub initial_election_tick_advance: bool,
    /// Time between two heartbeats, one raft tick.
    pub heartbeat_interval: Duration,
    /// Time without a leader before an election; at least five heartbeats.
    pub election_timeout: Duration,
    /// A connection to another member is closed after this much time without data from it.
    pub raft_read_timeout: Duration,
    /// A connection to another member is closed if a message makes no progress for this long.
    pub raft_write_timeout: Duration,
    /// Number of log entries retained for lagging members, subject to a limit on their total size.
    pub snapshot_catch_up_entries: usize,
    /// Ask for pre-votes before an election.
    pub pre_vote: bool,
    /// Maximum size of a proposal in bytes. A gRPC message may be 512 KiB larger.
    pub max_request_bytes: usize,
    /// Maximum number of operations in each part of a transaction.
    pub max_txn_ops: usize,
    /// HTTP/2 streams per connection.
    pub max_concurrent_streams: u32,
    /// Time after which an idle connection is pinged. None: never.
    pub keepalive_interval: Option<Duration>,
    /// How long the response to a ping may take.
    pub keepalive_timeout: Duration,
    /// Maximum size of the store in bytes. `None` means no limit.
    pub quota_bytes: Option<u64>,
    /// Number of keys and revisions that a compaction checks in one step.
    pub compaction_batch: usize,
    /// Pause between the steps of a compaction.
    pub compaction_pause: Duration,
    /// Automatic compaction.
    pub auto_compaction: AutoCompaction,
    /// Time between progress notifications for idle watchers that asked for them.
    pub watch_progress_interval: Duration,
    /// Keep the memory of the process from being swapped out.
    pub memory_lock: bool,
    /// The database file is defragmented at startup if it has at least this many free bytes. 0 disables this.
    pub defragment_at_start_bytes: u64,
    /// With the gate LeaseCheckpoint: time between two checkpoints of the remaining time of a lease.
    pub lease_checkpoint_interval: Duration,
    /// Time between two checks whether a downgrade is complete. Zero: no checks.
    pub downgrade_check_time: Duration,
    /// Time between two corruption checks. Zero: no checks.
    pub corrupt_check_time: Duration,
    /// With the gate CompactHashCheck: time between two checks of the hashes of compactions.
    pub compact_hash_check_time: Duration,
    /// An entry that takes longer to apply is logged.
    pub warning_apply: Duration,
    /// A unary request that takes longer is logged.
    pub warning_request: Duration,
    /// The feature gates.
    pub gates: Gates,
    /// Also record request latencies.
    pub extensive_metrics: bool,
    /// Send spans to a collector. None: never.
    pub tracing: Option<TracingConfig>,
    /// Never call fsync. This can lose data, and is meant for experiments only.
    pub unsafe_no_fsync: bool,
    /// Maximum number of threads that serve connections. They are started on demand. `None` means half the cores.
    pub network_threads: Option<usize>,
    /// Bytes of the store that are cached in memory.
    pub cache_bytes: usize,
    /// Sizes this member's queues and caches for a memory limit of this many bytes, as `GOMEMLIMIT` does for all
    /// members in the process. If the process has a lower limit, that limit applies.
    pub memory_limit: Option<usize>,
    /// Size of one WAL segment.
    pub log_segment_bytes: u64,
    /// Create and remove WAL files on background threads. Tests disable this to make the order of disk operations
    /// deterministic.
    pub log_beside: bool,
    /// Number of WAL bytes after which the database file is fsynced and old WAL segments are removed.
    pub checkpoint_log_bytes: u64,
    /// Number of bytes of new records that triggers a commit to the database file.
    pub commit_bytes: usize,
    /// `SO_REUSEPORT` on listeners.
    pub reuse_port: bool,
    /// Serve JSON under `/v3/`.
    pub grpc_gateway: bool,
    /// Serve `/debug/pprof/`.
    pub pprof: bool,
    /// Origins of the web pages that are served, or `*` for all. None: all if authentication is enabled, else none.
    pub cors: Option<Vec<String>>,
    /// Host names that are accepted without TLS. None: any.
    pub host_whitelist: Option<Vec<String>>,
    /// Users, passwords and tokens.
    pub auth: AuthConfig,
    /// The root user's password, 1 to 72 bytes long. If it is set and the store is new or restored, the member enables
    /// authentication before serving clients. On another store that has never had authentication, the member stops.
    pub root_password: Option<RootPassword>,
    /// Exit instead of serving other hosts without authentication or client certificates.
    pub requires_authentication: bool,
    /// The secret for [`Gate::AutoJoin`]. Only members with the same secret are admitted.
    pub join_secret: Option<JoinSecret>,
    /// The audit log. None: the member writes none.
    pub audit: Option<AuditLog>,
    /// Raise the limit of open files of this process to the maximum that the system allows, as etcd does.
    pub raise_open_files: bool,
    /// After handling a termination signal, terminate the process with that same signal, as etcd does.
    pub exit_by_signal: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            name: "default".to_owned(),
            data_dir: PathBuf::from("default.etcd"),
            wal_dir: None,
            client: vec![Listen::plain("localhost:2379")],
            client_http: Vec::new(),
            metrics: Vec::new(),
            peer: vec![Listen::plain("localhost:2380")],
            client_tls: Tls::default(),
            peer_tls: Tls::default(),
            advertise_client_urls: vec!["http://localhost:2379".to_owned()],
            advertise_peer_urls: vec!["http://localhost:2380".to_owned()],
            initial_cluster: Vec::new(),
            discovery: None,
            peer_server_name: None,
            initial_cluster_state: ClusterState::New,
            initial_cluster_token: "etcd-cluster".to_owned(),
            strict_reconfig_check: true,
            max_learners: 1,
            force_new_cluster: false,
            initial_election_tick_advance: true,
            heartbeat_interval: Duration::from_millis(100),
            election_timeout: Duration::from_millis(1000),
            raft_read_timeout: etched_transport::IO_TIMEOUT,
            raft_write_timeout: etched_transport::IO_TIMEOUT,
            snapshot_catch_up_entries: CATCH_UP_ENTRIES_DEFAULT,
            pre_vote: true,
            max_request_bytes: 1_572_864,
            max_txn_ops: 128,
            max_concurrent_streams: u32::MAX,
            keepalive_interval: Some(Duration::from_secs(7200)),
            keepalive_timeout: Duration::from_secs(20),
            quota_bytes: Some(QUOTA_BYTES_DEFAULT),
            compaction_batch: 1000,
            compaction_pause: Duration::from_millis(10),
            auto_compaction: AutoCompaction::Off,
            watch_progress_interval: Duration::from_secs(600),
            memory_lock: false,
            defragment_at_start_bytes: 0,
            lease_checkpoint_interval: etched_lease::CHECKPOINT_INTERVAL,
            downgrade_check_time: Duration::from_secs(5),
            corrupt_check_time: Duration::ZERO,
            compact_hash_check_time: Duration::from_secs(60),
            warning_apply: Duration::from_millis(100),
            warning_request: Duration::from_millis(300),
            gates: Gates::default(),
            extensive_metrics: false,
            tracing: None,
            unsafe_no_fsync: false,
            network_threads: None,
            cache_bytes: 32 << 20,
            memory_limit: None,
            log_segment_bytes: etched_wal::SEGMENT_BYTES,
            log_beside: true,
            checkpoint_log_bytes: 64 << 20,
            commit_bytes: 1 << 20,
            reuse_port: false,
            grpc_gateway: true,
            pprof: false,
            cors: None,
            host_whitelist: None,
            auth: AuthConfig::default(),
            root_password: None,
            requires_authentication: false,
            join_secret: None,
            audit: None,
            raise_open_files: true,
            exit_by_signal: true,
        }
    }
}

impl Config {
    /// Returns settings for a test or an embedded member. The member stores its data in `data_dir`, listens on free
    /// loopback ports, and leaves the process limits unchanged.
    pub fn in_directory(data_dir: impl Into<PathBuf>) -> Self {
        let urls = || vec!["http://127.0.0.1:0".to_owned()];
        Self {
            data_dir: data_dir.into(),
            client: vec![Listen::plain("127.0.0.1:0")],
            peer: vec![Listen::plain("127.0.0.1:0")],
            advertise_client_urls: urls(),
            advertise_peer_urls: urls(),
            raise_open_files: false,
            ..Self::default()
        }
    }

    /// Validates the settings by the same rules as the command line. Every start does this.
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn validate(&self) -> Result<(), &'static str> {
        if self.heartbeat_interval < Duration::from_millis(1) {
            Err("heartbeat_interval must be at least 1 ms")
        } else if self.election_timeout < self.heartbeat_interval.saturating_mul(5) {
            Err("election_timeout must be at least 5 times heartbeat_interval")
        } else if self.election_timeout > ELECTION_TIMEOUT_MAX {
            Err("election_timeout must be at most 50 s")
        } else if self.compact_hash_check_time.is_zero() {
            Err("compact_hash_check_time must not be zero")
        } else if self
            .tracing
            .as_ref()
            .is_some_and(|tracing| tracing.samples_per_million > 1_000_000)
        {
            Err("samples_per_million must be at most a million")
        } else if self.has(Gate::LeaseCheckpointPersist) && !self.has(Gate::LeaseCheckpoint) {
            Err("the gate LeaseCheckpointPersist needs the gate LeaseCheckpoint")
        } else {
            Ok(())
        }
    }

    /// The paths of the data directory.
    pub fn paths(&self) -> Paths {
        Paths::below(&self.data_dir, self.wal_dir.clone())
    }

    /// Returns the number of log entries retained for lagging members.
    pub fn kept_entries(&self, is_single_member: bool) -> u64 {
        if is_single_member { 0 } else { self.snapshot_catch_up_entries as u64 }
    }

    /// Returns how many bytes of entries a leader retains for an absent member. If the operator has configured a number
    /// of entries, that number applies instead.
    pub fn backlog_bytes_max(&self) -> usize {
        let is_default = self.snapshot_catch_up_entries == CATCH_UP_ENTRIES_DEFAULT;
        if is_default && self.has(Gate::KeepLogForAbsentMembers) { BACKLOG_BYTES_MAX } else { 0 }
    }

    /// Returns the request timeout: 5 seconds for disk I/O and queueing, plus two election timeouts.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout
    }

    /// Returns the lower of the two thresholds for logging a slow request.
    pub fn slow_request_time(&self) -> Duration {
        self.warning_apply.min(self.warning_request)
    }

    /// The first members of the cluster. There is at least one.
    pub fn first_members(&self) -> Vec<InitialMember> {
        if !self.initial_cluster.is_empty() {
            return self.initial_cluster.clone();
        }
        vec![InitialMember { name: self.name.clone(), peer_urls: self.advertise_peer_urls.clone() }]
    }

    /// Whether a feature gate is on.
    pub const fn has(&self, gate: Gate) -> bool {
        self.gates.is_on(gate)
    }

    /// Largest gRPC message.
    pub fn message_limit(&self) -> usize {
        self.max_request_bytes + 512 * 1024
    }

    /// Election timeout in raft ticks.
    pub fn election_ticks(&self) -> u64 {
        let heartbeat = self.heartbeat_interval.as_millis().max(1);
        (self.election_timeout.as_millis() / heartbeat) as u64
    }
}

/// Returns the options of the member's WAL.
pub fn wal_options(config: &Config) -> etched_wal::Options {
    etched_wal::Options {
        segment_bytes: config.log_segment_bytes,
        sync: !config.unsafe_no_fsync,
        background_threads: config.log_beside,
        ..etched_wal::Options::default()
    }
}
