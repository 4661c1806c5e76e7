//! A running member. Its raft group has only one node, but its member table also lists voters 2 and 3.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etched_audit::Audit;
use etched_proto::etcdserverpb::AlarmType;
use etched_settings::{Config, Gate};
use etched_sim::SimDisk;
use serde::Serialize;
use tokio::task::LocalSet;
use tokio::time::sleep;

use super::fake_peers::{self, FakePeers, config, member};
use crate::lifecycle::Transition;
use crate::network_thread;
use crate::peers::links::client::PeerClient;
use crate::raft::stepped::{SteppedMember, Thread};
use crate::repair::evidence::files::RepairFiles;
use crate::repair::help::serve::{self, RepairResponse};
use crate::repair::protocol::refusal::Refusal;
use crate::repair::protocol::ticket::JoinSecret;
use crate::repair::protocol::{Caller, ClusterView};
use crate::start::bootstrap::Environment;
use crate::start::bootstrap::initial_cluster::InitialCluster;
use crate::state::member::MemberState;

pub(super) const SECRET: &[u8] = b"secret";

pub(super) struct Running {
    pub(super) state: Arc<MemberState>,
    pub(super) others: FakePeers,
    pub(super) files: RepairFiles<SimDisk>,
    audit: tempfile::NamedTempFile,
}

/// Runs `test` with a new member. The member's threads are stepped while it has a quorum.
pub(super) fn with_member(toggled_gates: &[Gate], test: impl AsyncFnOnce(&Running) + Send) {
    with_config(config(toggled_gates), test);
}

/// Like `with_member`, but with custom settings.
pub(super) fn with_config(config: Config, test: impl AsyncFnOnce(&Running) + Send) {
    super::captured_log::collect();
    let config = Config { join_secret: Some(JoinSecret::new(SECRET)), ..config };
    let run = async move || {
        let disk = SimDisk::new();
        let others = FakePeers::default();
        let files = RepairFiles::new(disk.clone(), &config);
        let open = |path: &Path, options| disk.open_store(path, options);
        let initial_cluster = InitialCluster {
            member_id: 1,
            cluster_id: fake_peers::CLUSTER,
            initial_members: vec![member(1)],
            remotes: Vec::new(),
        };
        let audit = tempfile::NamedTempFile::new().unwrap();
        let environment = Environment {
            audit: Some(Audit::start("m1", Vec::new(), Box::new(audit.reopen().unwrap())).unwrap()),
            simulated_start: Some(Duration::from_secs(1)),
            ..Environment::new(PeerClient::new(others.clone()), 1)
        };
        let mut parts = crate::testing::open_member(
            &disk,
            &open,
            config,
            &Default::default(),
            Some(&initial_cluster),
            environment,
        )
        .unwrap();
        parts.raft_thread.start().unwrap();
        let mut stepped = SteppedMember::new(parts).unwrap();
        let state = Arc::clone(&stepped.state);
        let local = LocalSet::new();
        state.cluster.write().members.extend([1, 2, 3].map(|id| (id, member(id))));
        state.lifecycle.advance(Transition::Published);
        network_thread::enter::enter(&local, &state, 0);
        local.spawn_local(async move {
            while stepped.state.repair.fault.get().is_none() {
                for thread in [Thread::Raft, Thread::Jobs, Thread::Flusher] {
                    if stepped.state.raft.status.is_sole_leader.load(Ordering::Acquire)
                        && stepped.has_work(thread)
                    {
                        stepped.run_once(thread).and_then(|()| stepped.settle()).unwrap();
                        // Simulate a quorum, even after a learner has joined.
                        stepped.state.raft.status.is_sole_leader.store(true, Ordering::Release);
                    }
                }
                sleep_ms(50).await;
            }
        });
        local.run_until(test(&Running { state, others, files, audit })).await;
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    // Use a new thread, because a member keeps its timers in thread-local variables.
    std::thread::scope(|scope| drop(scope.spawn(|| runtime.block_on(run()))));
}

/// Lets simulated time pass.
pub(super) async fn sleep_ms(milliseconds: u64) {
    sleep(Duration::from_millis(milliseconds)).await;
}

pub(super) fn caller(member_id: u64) -> Caller {
    Caller { cluster_id: fake_peers::CLUSTER, member_id }
}

impl Running {
    /// Sends a request from a loopback address.
    pub(super) async fn post(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<RepairResponse, Refusal> {
        let body = serde_json::to_vec(body).unwrap();
        serve::handle(&self.state, "127.0.0.1:1".parse().ok(), path, &body).await
    }

    pub(super) async fn json<T: serde::de::DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, Refusal> {
        let RepairResponse::Json(json) = self.post(path, body).await? else {
            panic!("{path} sends a store")
        };
        Ok(serde_json::from_str(&json).unwrap())
    }

    /// Waits until the audit log has this text.
    pub(super) fn expect_audit(&self, text: &str) {
        let is_written = (0..10).any(|_| {
            self.state.audit.as_ref().unwrap().flush();
            std::fs::read_to_string(&self.audit).unwrap().contains(text)
        });
        assert!(is_written, "the audit log lacks {text}");
    }

    pub(super) fn lose_quorum(&self) {
        self.state.raft.status.is_sole_leader.store(false, Ordering::Release);
    }

    pub(super) fn lose_leader(&self) {
        self.lose_quorum();
        self.state.raft.status.leader.store(0, Ordering::Release);
    }

    /// Sets a CORRUPT alarm for member `id`, replacing all other alarms.
    pub(super) fn set_corrupt_alarm(&self, id: u64) {
        self.state.cluster.write().alarms = [(id, AlarmType::Corrupt as i32)].into();
    }

    pub(super) fn change(&self, id: u64, change: impl FnOnce(&mut etched_cluster::member::Member)) {
        change(self.state.cluster.write().members.entry(id).or_insert_with(|| member(id)));
    }

    /// The view of another member with the same log.
    pub(super) fn view(&self, id: u64) -> ClusterView {
        ClusterView { history: Some(self.state.identity.history()), ..fake_peers::view(id) }
    }
}
