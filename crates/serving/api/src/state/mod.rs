//! The state that all services of a member share.
//!
//! ```text
//! connections, streams ──> Frontend ──the current run──> Api ──> MemberState
//!                             └──────────> Shared <───────┘
//! ```
//! A member restarts within its process to install a snapshot. [`Frontend`] and [`Shared`] last across that restart, and
//! each run has its own [`Api`].

pub(crate) mod client_closed;
mod clients;
mod frontend;
pub(crate) mod held_keys;
pub(crate) mod limits;
pub(crate) mod memory;
pub(crate) mod progress_budget;

use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use etched_member::corruption::PEER_HASHES_MAX;
use etched_member::state::member::MemberState;
use etched_net::budget::ConnectionBudget;
use etched_settings::Config;
use etched_system::Budgets;
use tokio::sync::Semaphore;
use tonic::Code;

use crate::activity::Activity;
use crate::admission::writes::ProposalQueue;
use crate::spill_file::SpillFile;
use crate::v3rpc::slow_reads::SlowReads;
use etched_net::grpc::{Method, MethodCounters};

pub use clients::ClientCounters;
use clients::Clients;
pub use frontend::Frontend;
use held_keys::HeldKeys;
use memory::Memory;
use progress_budget::ProgressBudget;

/// Maximum number of concurrent snapshots, each of which uses a thread and about 10 MiB. Further calls wait until their
/// deadline.
pub(super) fn snapshots_max(budgets: Budgets) -> usize {
    budgets.hard_limit.map_or(8, |limit| (limit / (64 << 20)).clamp(2, 8))
}

/// One run of the member, as the handlers see it. A handler authorizes and reads within one run.
///
/// This keeps the run's database open and its key index in memory, so anything that may wait without a time limit must
/// hold the [`Frontend`] instead.
pub struct Api {
    pub member: Arc<MemberState>,
    /// Proposals of clients go through this queue.
    pub(super) writes: ProposalQueue,
    /// The number of earlier runs that have served the same connections.
    pub(super) run: u64,
    shared: Arc<Shared>,
}

/// The settings, budgets and counters that belong to the connections rather than to one run.
pub struct Shared {
    /// The owner of this value.
    pub(super) frontend: Weak<Frontend>,
    pub config: Config,
    pub budgets: Budgets,
    /// Number of open watch streams.
    pub(super) watch_streams: AtomicUsize,
    /// Limits the progress notifications that no client has requested.
    pub(super) progress_budget: ProgressBudget,
    /// The memory budget for requests and responses.
    pub(super) memory: Memory,
    /// The memory budget for client connections and their calls.
    pub(super) connection_budget: Arc<ConnectionBudget>,
    pub(super) spill: SpillFile,
    /// The keys in use by Lock and Campaign calls.
    pub(super) held_keys: HeldKeys,
    pub(super) slow_reads: SlowReads,
    /// Limits concurrent Snapshot calls.
    pub(super) snapshots: Arc<Semaphore>,
    /// Limits concurrent hash computations requested by clients.
    pub(super) hashes: Arc<Semaphore>,
    /// The last time this member sent GOAWAY to move a client's keep-alive stream to another member.
    pub(super) last_goaway: parking_lot::Mutex<Option<tokio::time::Instant>>,
    /// Counters of each method.
    pub methods: MethodCounters,
    /// Counters of each client.
    pub clients: Clients,
    /// Who does what. Unlike the counters, this names users and keys.
    pub(super) activity: Activity,
    /// Each client connection holds a receiver for as long as shutdown should wait for it.
    pub draining: tokio::sync::watch::Sender<()>,
    /// Each Lock call holds a receiver, so that shutdown can wait for these calls.
    pub locking: tokio::sync::watch::Sender<()>,
    /// Each Lock call that arrived during shutdown also holds a receiver of this channel.
    pub(super) late_locking: tokio::sync::watch::Sender<()>,
    /// Each request that etcd would finish before it stops serving gRPC holds a receiver. These are the HTTP requests on
    /// plaintext addresses that also serve gRPC.
    pub(super) http_requests: tokio::sync::watch::Sender<()>,
    certificate_expiries: Box<CertificateExpiries>,
}

/// The state of the certificates of one port. Times are seconds since 1970.
pub struct Certificates {
    /// `client` or `peer`.
    pub port: &'static str,
    /// When the member's own certificate expires.
    pub own: Option<i64>,
    /// Whether the member warns about that expiry.
    pub expires_soon: bool,
    /// The kind, name and expiry time of the other certificates. The names need no escaping in a metric label.
    pub others: Vec<(&'static str, String, i64)>,
    /// Whether there is a CA file in which no certificate is valid now.
    pub lacks_valid_authority: bool,
    /// Whether a certificate file has changed but was rejected.
    pub has_refused_files: bool,
}

/// Returns the state of the certificates for clients and for other members.
type CertificateExpiries = dyn Fn() -> Vec<Certificates> + Send + Sync;

impl Deref for Api {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

impl Api {
    fn new(member: Arc<MemberState>, run: u64, shared: &Arc<Shared>) -> Arc<Self> {
        shared.spill.set_member(&member);
        member.hub.set_reserve(shared.memory.watch_reserve());
        member.hub.set_watcher_budget(shared.memory.watcher_budget());
        if let Some(limits) = shared.memory.spill_limits() {
            member.hub.enable_spill(limits, shared.spill.clone());
        }
        member.auth.limit_tokens(limits::tokens_max(&member));
        let writes = ProposalQueue::new(Arc::clone(&member));
        Arc::new(Self { member, writes, run, shared: Arc::clone(shared) })
    }

    /// Returns the names of the budgets and queues that are in use. The list must be empty once all clients have
    /// disconnected.
    pub fn resources_in_use(&self) -> Vec<&'static str> {
        let memory = &self.memory;
        let loads = [
            ("proposals", self.writes.load()),
            ("write requests", memory.write_requests.load()),
            ("other requests", memory.unqueued.load()),
            ("read responses", memory.reads.load()),
            ("write responses", memory.write_responses.load()),
            ("unsent responses", memory.unsent.load()),
            ("chunked responses", Arc::strong_count(&memory.senders) - 1),
            ("watch streams", self.watch_streams.load(Ordering::Relaxed)),
            ("lock keys", self.held_keys.count()),
            ("lock calls", self.locking.receiver_count()),
            ("connections' memory", self.connection_budget.used()),
            ("connections", self.draining.receiver_count()),
        ];
        loads.into_iter().filter(|(_, load)| *load > 0).map(|(name, _)| name).collect()
    }

    /// Counts a received message of `bytes`.
    pub(super) fn record_received(&self, method: Method, bytes: usize) {
        self.methods.received(method);
        self.member.metrics.received_bytes.inc_by(bytes as u64);
    }

    /// Counts sent messages, with `bytes` in total.
    pub(super) fn record_sent(&self, method: Method, messages: u64, bytes: usize) {
        self.methods.sent(method, messages);
        self.member.metrics.sent_bytes.inc_by(bytes as u64);
    }
}

/// Returns the size of the budget for connections. Exceeding it is an error, so it follows the hard limit.
fn connection_bytes(budgets: Budgets) -> usize {
    /// Room for one request of the largest size and its copies.
    const BYTES_MIN: usize = 32 << 20;
    budgets.hard_limit.map_or(usize::MAX, |limit| (limit / 4 * 3).max(BYTES_MIN))
}

impl Shared {
    fn new(
        frontend: Weak<Frontend>,
        member: &MemberState,
        certificate_expiries: Box<CertificateExpiries>,
    ) -> Self {
        Self {
            frontend,
            config: Config::clone(&member.config),
            budgets: member.raft.budgets,
            watch_streams: AtomicUsize::new(0),
            progress_budget: ProgressBudget::default(),
            memory: Memory::new(member.raft.budgets),
            connection_budget: ConnectionBudget::new(connection_bytes(member.raft.budgets)),
            spill: SpillFile::default(),
            held_keys: HeldKeys::default(),
            slow_reads: SlowReads::new(),
            snapshots: Arc::new(Semaphore::new(snapshots_max(member.raft.budgets))),
            hashes: Arc::new(Semaphore::new(PEER_HASHES_MAX)),
            last_goaway: parking_lot::Mutex::default(),
            methods: MethodCounters::new(),
            clients: Clients::default(),
            activity: Activity::default(),
            draining: tokio::sync::watch::Sender::new(()),
            locking: tokio::sync::watch::Sender::new(()),
            late_locking: tokio::sync::watch::Sender::new(()),
            http_requests: tokio::sync::watch::Sender::new(()),
            certificate_expiries,
        }
    }

    pub(super) fn certificate_expiries(&self) -> Vec<Certificates> {
        (self.certificate_expiries)()
    }

    /// The start time of a call, if handling times are measured (`--metrics=extensive`).
    pub(super) fn stopwatch(&self) -> Option<Instant> {
        self.config.extensive_metrics.then(Instant::now)
    }

    /// Records a completed call in the metrics of `method`.
    pub(super) fn record_handled(&self, method: Method, code: Code, began: Option<Instant>) {
        self.methods.handled(method, code, began.map(|began| began.elapsed()));
    }
}
