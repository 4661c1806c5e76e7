//! The container for the state that all threads of a running member share.
//!
//! ```text
//! network threads ── Proposals ──> Inbox ──> raft thread ──> apply
//!        │                                                    │
//!        └── read: Reader, Hub, Lessor <──────────────────────┘ writes
//! ```
//! Each field covers one subject, and holds handles to the other fields that it needs. Only apply changes the
//! replicated state. All shared data is immutable, an atomic copy of the raft thread's state, or behind a lock that is
//! held for one look-up only.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use etched_apply::fatal::Fatal;
use etched_authentication::Auth;
use etched_member_metrics::{CounterValues, GaugeValues, Metrics};
use etched_mvcc::Reader;
use etched_proto::MemberId;
use etched_settings::Config;

use crate::auth::callers::Authorizer;
use crate::cluster::older_etcd_members::OlderEtcd;
use crate::leases::table::Leases;
use crate::lifecycle::{Cause, Failure, Lifecycle};
use crate::peers::links::PeerHandles;
use crate::raft::interface::handle::RaftHandle;
use crate::repair::evidence::damage::{Damage, DamageKind, DataFault};
use crate::repair::evidence::repair_state::RepairState;
use crate::spans;
use crate::state::alarms::Alarms;
use crate::state::backlog::Backlog;
use crate::state::cluster::SharedCluster;
use crate::state::encoder::Encoder;
use crate::state::identity::Identity;
use crate::state::proposals::Proposals;
use crate::state::quotas::Quotas;
use crate::state::reads::Reads;
use crate::state::space::Space;
use crate::state::timeouts::Timeouts;
use crate::store::database::{Store, StoreSizes};
use crate::watch::wakes::StreamWakers;

/// The state shared by all threads of a member. Code that needs only a few of the fields takes those as arguments.
pub struct MemberState {
    // The fields from `proposals` to `identity` hold handles to the later fields, so they are dropped first.
    pub proposals: Proposals,
    pub reads: Arc<Reads>,
    pub authorizer: Arc<Authorizer>,
    pub(crate) older_etcd: Arc<OlderEtcd>,
    pub backlog: Backlog,
    pub space: Arc<Space>,
    pub quotas: Quotas,
    pub alarms: Arc<Alarms>,
    pub identity: Identity,

    pub config: Arc<Config>,
    pub member_id: MemberId,
    pub cluster_id: u64,
    pub reader: Reader,
    pub hub: Arc<etched_watch::Hub>,
    pub(crate) wakes: Arc<StreamWakers>,
    pub auth: Arc<Auth>,
    pub cluster: SharedCluster,
    pub leases: Arc<Leases>,
    pub store: Arc<Store>,
    pub raft: Arc<RaftHandle>,
    pub peers: Arc<PeerHandles>,
    pub lifecycle: Arc<Lifecycle>,
    pub repair: Arc<RepairState>,
    pub metrics: Arc<Metrics>,
    /// None unless there is an audit log.
    pub audit: Option<etched_audit::Audit>,
    /// None unless requests are traced.
    pub tracer: Option<spans::Tracer>,
    pub(crate) timings: Arc<spans::Timings>,
}

/// The parts that start-up creates. [`MemberState::new`] builds the other parts from them.
pub(crate) struct Components {
    pub(crate) config: Arc<Config>,
    pub(crate) member_id: MemberId,
    pub(crate) cluster_id: u64,
    pub(crate) reader: Reader,
    pub(crate) hub: Arc<etched_watch::Hub>,
    pub(crate) wakes: Arc<StreamWakers>,
    pub(crate) auth: Arc<Auth>,
    pub(crate) cluster: SharedCluster,
    pub(crate) leases: Arc<Leases>,
    pub(crate) store: Arc<Store>,
    pub(crate) raft: Arc<RaftHandle>,
    pub(crate) peers: Arc<PeerHandles>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) repair: Arc<RepairState>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) audit: Option<etched_audit::Audit>,
    pub(crate) tracer: Option<spans::Tracer>,
}

impl MemberState {
    /// Connects the parts. Each part refers only to parts that are built before it, so the handles form no cycle.
    pub(crate) fn new(components: Components) -> Self {
        let Components {
            config,
            member_id,
            cluster_id,
            reader,
            hub,
            wakes,
            auth,
            cluster,
            leases,
            store,
            raft,
            peers,
            lifecycle,
            repair,
            metrics,
            audit,
            tracer,
        } = components;
        store.file_sizes.set_key_bytes(reader.key_bytes());
        let timings = Arc::<spans::Timings>::default();
        let reads = Arc::new(Reads {
            config: Arc::clone(&config),
            raft: Arc::clone(&raft),
            lifecycle: Arc::clone(&lifecycle),
            metrics: Arc::clone(&metrics),
        });
        let timeouts = Arc::new(Timeouts {
            member_id,
            config: Arc::clone(&config),
            raft: Arc::clone(&raft),
            lifecycle: Arc::clone(&lifecycle),
            cluster: cluster.clone(),
            peers: Arc::clone(&peers),
        });
        let authorizer = Arc::new(Authorizer {
            config: Arc::clone(&config),
            auth: Arc::clone(&auth),
            leases: Arc::clone(&leases),
            raft: Arc::clone(&raft),
            lifecycle: Arc::clone(&lifecycle),
            reads: Arc::clone(&reads),
            timeouts: Arc::clone(&timeouts),
        });
        let older_etcd = Arc::new(OlderEtcd {
            config: Arc::clone(&config),
            cluster: cluster.clone(),
            auth: Arc::clone(&auth),
            authorizer: Arc::clone(&authorizer),
            reads: Arc::clone(&reads),
            repair: Arc::clone(&repair),
        });
        let encoder = Encoder {
            config: Arc::clone(&config),
            auth: Arc::clone(&auth),
            authorizer: Arc::clone(&authorizer),
            older_etcd: Arc::clone(&older_etcd),
        };
        let proposals = Proposals {
            config: Arc::clone(&config),
            encoder,
            raft: Arc::clone(&raft),
            reader: reader.clone(),
            lifecycle: Arc::clone(&lifecycle),
            timeouts,
            metrics: Arc::clone(&metrics),
            timings: Arc::clone(&timings),
        };
        let alarms = Arc::new(Alarms {
            member_id,
            config: Arc::clone(&config),
            raft: Arc::clone(&raft),
            cluster: cluster.clone(),
            store: Arc::clone(&store),
        });
        let space = Arc::new(Space {
            config: Arc::clone(&config),
            store: Arc::clone(&store),
            reader: reader.clone(),
            leases: Arc::clone(&leases),
            lifecycle: Arc::clone(&lifecycle),
            raft: Arc::clone(&raft),
            cluster: cluster.clone(),
            alarms: Arc::clone(&alarms),
        });
        let backlog = Backlog {
            raft: Arc::clone(&raft),
            reader: reader.clone(),
            store: Arc::clone(&store),
            space: Arc::clone(&space),
        };
        let identity = Identity {
            cluster_id,
            member_id,
            config: Arc::clone(&config),
            cluster: cluster.clone(),
            repair: Arc::clone(&repair),
            peers: Arc::clone(&peers),
        };
        Self {
            proposals,
            reads,
            authorizer,
            older_etcd,
            backlog,
            space,
            quotas: Quotas::new(reader.clone()),
            alarms,
            identity,
            config,
            member_id,
            cluster_id,
            reader,
            hub,
            wakes,
            auth,
            cluster,
            leases,
            store,
            raft,
            peers,
            lifecycle,
            repair,
            metrics,
            audit,
            tracer,
            timings,
        }
    }

    /// Stops this member because its data is inconsistent with its peers'.
    pub(crate) fn stop_for(&self, fault: DataFault) {
        self.raft.fail(Fatal::Unfit(self.repair.fault.get_or_init(|| fault).to_string()));
    }

    /// Called when an essential thread has exited. Any reader can detect damage, after which the store rejects all
    /// other readers too. The store is therefore checked for the cause first.
    pub fn fail(&self, error: &dyn std::fmt::Display) {
        let damage = self
            .store
            .damage()
            .map(|reason| DataFault::Damage(Damage { kind: DamageKind::Store, reason }));
        let cause = match damage.or_else(|| self.repair.fault.get().cloned()) {
            Some(fault) => Cause::Data(fault),
            None if self.store.has_failed_for_space() => Cause::NoSpace,
            None => Cause::Other,
        };
        self.lifecycle.fail(Failure { cause, message: error.to_string() });
    }

    /// The current values of the gauges.
    pub fn observe(&self) -> (GaugeValues, CounterValues) {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed) as f64;
        let StoreSizes { total_bytes: db_size, in_use_bytes: db_in_use } =
            self.store.recent_sizes();
        let watch = self.hub.counters();
        let values = GaugeValues {
            has_leader: f64::from(self.raft.leader().is_some()),
            is_leader: f64::from(self.raft.is_leader()),
            is_learner: f64::from(self.raft.is_learner()),
            committed: load(&self.raft.status.commit),
            applied: load(&self.raft.status.applied),
            pending: load(&self.raft.status.pending),
            quota: self.config.quota_bytes.map_or(-1.0, |quota| quota as f64),
            db_size: db_size as f64,
            db_in_use: db_in_use as f64,
            keys: self.reader.key_count() as f64,
            revision: self.reader.current_revision() as f64,
            compact_revision: self.reader.compact_revision() as f64,
            compaction_last: self.raft.status.compacted_at.load(Ordering::Relaxed) as f64,
            put_bytes: load(&self.raft.status.put_bytes),
            watch_streams: watch.streams as f64,
            watchers: watch.watchers as f64,
            slow_watchers: watch.slow_watchers as f64,
            pending_events: watch.pending_events as f64,
            wal_bytes: load(&self.raft.status.wal_bytes),
            auth_revision: self.auth.revision() as f64,
            ..GaugeValues::default()
        };
        (values, CounterValues { events: watch.events_total })
    }
}
