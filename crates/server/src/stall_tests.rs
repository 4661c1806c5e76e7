//! Tests three members in one process while some of their WAL disks stall.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_apply::raft_request::{self, RequestKind};
use etched_apply::response::Outcome;
use etched_cluster::initial::InitialMember;
use etched_member::peers::links::received_snapshots::ReceivedSnapshots;
use etched_member::raft::interface::event::{Event, Waiter};
use etched_member::state::member::MemberState;
use etched_proto::MemberId;
use etched_proto::etcdserverpb as pb;
use etched_settings::{Config, Gate as FeatureGate, Listen};
use etched_wal::disk::{Disk, DiskFile, OpenMode, RealDisk, RealFile};
use parking_lot::{Condvar, Mutex};
use tokio::runtime::Runtime;
use tokio::sync::oneshot::{self, Receiver};

use crate::listen::Ports;
use crate::run::{RunningMember, start_on};

/// Timeout for an event that usually happens quickly. The timeout is long because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(60);
/// After this time, a write is tried again on another member.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The real disk with fake syncs. A sync writes nothing, and blocks while the gate is closed. Real fsyncs are avoided
/// because they could stall a member at any time.
#[derive(Clone)]
struct StallingDisk(Arc<Gate>);

#[derive(Default)]
struct Gate {
    is_shut: Mutex<bool>,
    opened: Condvar,
}

impl Gate {
    fn shut(&self) {
        *self.is_shut.lock() = true;
    }

    fn open(&self) {
        *self.is_shut.lock() = false;
        self.opened.notify_all();
    }

    fn pass(&self) {
        self.opened.wait_while(&mut self.is_shut.lock(), |is_shut| *is_shut);
    }
}

struct StallingFile(RealFile, Arc<Gate>);

impl Disk for StallingDisk {
    type File = StallingFile;

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<StallingFile> {
        Ok(StallingFile(RealDisk.open(path, mode)?, Arc::clone(&self.0)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.link(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(dir)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.create_dir(dir)
    }

    fn create_new_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.create_new_dir(dir)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.remove_dir(dir)
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        self.0.pass();
        Ok(())
    }
}

impl DiskFile for StallingFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.0.read_at(offset, buf)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_at(offset, bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.1.pass();
        Ok(())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }

    fn allocate(&self, len: u64, reserved: u64) -> io::Result<()> {
        self.0.allocate(len, reserved)
    }

    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn next_data(&self, offset: u64) -> io::Result<u64> {
        self.0.next_data(offset)
    }

    fn try_lock(&self) -> io::Result<bool> {
        self.0.try_lock()
    }

    fn lock(&self) -> io::Result<()> {
        self.0.lock()
    }
}

struct Member {
    handle: RunningMember,
    disk: Arc<Gate>,
}

impl Member {
    fn state(&self) -> &Arc<MemberState> {
        &self.handle.state
    }

    /// Proposes a write on this member.
    fn put(&self, key: &str) -> Receiver<Outcome> {
        let put = pb::PutRequest { key: key.to_owned().into(), ..pb::PutRequest::default() };
        self.propose(RequestKind::Put, &put)
    }

    fn propose(&self, kind: RequestKind, message: &impl prost::Message) -> Receiver<Outcome> {
        let id = self.state().raft.next_id();
        let data = raft_request::encode_message(id, kind, message);
        let (sender, receiver) = oneshot::channel();
        let waiter = Some(Waiter { thread: 0, sender });
        self.state().raft.send(Event::Propose { id, data, waiter });
        receiver
    }

    /// Returns the leader and the term, as this member sees them.
    fn leader_and_term(&self) -> (Option<MemberId>, u64) {
        let term = self.state().raft.log_position().term;
        (self.state().raft.leader(), term)
    }
}

struct Cluster {
    members: Vec<Member>,
    /// Index of the first leader in `members`.
    leader: usize,
    runtime: Runtime,
    _directory: tempfile::TempDir,
}

impl Cluster {
    fn start() -> Self {
        Self::start_with(&Config::default())
    }

    /// Starts members with the `common` settings, giving each its own name and addresses.
    fn start_with(common: &Config) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let reserved = [(); 3].map(|()| Ports::for_peers());
        let name = |port: u16| format!("m{port}");
        let url = |port: u16| vec![format!("http://127.0.0.1:{port}")];
        let member = |port| InitialMember { name: name(port), peer_urls: url(port) };
        let cluster: Vec<_> = reserved.iter().map(|(_, port)| member(*port)).collect();
        let members: Vec<Member> = reserved
            .into_iter()
            .map(|(ports, port)| {
                let config = Config {
                    name: name(port),
                    data_dir: directory.path().join(name(port)),
                    client: vec![Listen::plain("127.0.0.1:0")],
                    peer: vec![Listen::plain(&format!("127.0.0.1:{port}"))],
                    advertise_peer_urls: url(port),
                    initial_cluster: cluster.clone(),
                    network_threads: Some(1),
                    ..common.clone()
                };
                let disk = Arc::<Gate>::default();
                let stalling = StallingDisk(Arc::clone(&disk));
                Member {
                    handle: start_on(
                        config,
                        stalling,
                        &ports,
                        &ReceivedSnapshots::default(),
                        Default::default(),
                        Default::default(),
                        &mut None,
                    )
                    .unwrap(),
                    disk,
                }
            })
            .collect();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        for member in &members {
            runtime.block_on(member.handle.ready());
        }
        let leader = members.iter().position(|member| member.state().raft.is_leader()).unwrap();
        Self { members, leader, runtime, _directory: directory }
    }

    fn leader(&self) -> &Member {
        &self.members[self.leader]
    }

    fn followers(&self) -> impl Iterator<Item = &Member> {
        let numbered = self.members.iter().enumerate();
        numbered.filter(|(number, _)| *number != self.leader).map(|(_, member)| member)
    }

    /// Whether a write is acknowledged within `timeout`.
    fn is_done(&self, write: &mut Receiver<Outcome>, timeout: Duration) -> bool {
        let result = self.runtime.block_on(async { tokio::time::timeout(timeout, write).await });
        result.is_ok_and(|outcome| outcome.unwrap().result.is_ok())
    }

    fn stop(self) {
        for member in self.members {
            member.handle.stop();
        }
    }
}

#[test]
fn leader_with_a_brief_disk_stall_stays_leader_and_delays_its_own_acks() {
    let cluster = Cluster::start();
    let before = cluster.leader().leader_and_term();
    cluster.leader().disk.shut();
    let began = Instant::now();
    let mut leader_write = cluster.leader().put("own");
    let mut writes = 0;
    while began.elapsed() < Duration::from_secs(1) {
        for follower in cluster.followers() {
            let mut write = follower.put(&format!("key{writes}"));
            assert!(cluster.is_done(&mut write, TIMEOUT), "a quorum has persisted the write");
            writes += 1;
        }
    }
    assert!(leader_write.try_recv().is_err(), "the stalled member must not acknowledge the write");
    for member in &cluster.members {
        assert_eq!(
            member.leader_and_term(),
            before,
            "the leader or term changed within {:?}",
            began.elapsed()
        );
    }
    cluster.leader().disk.open();
    assert!(cluster.is_done(&mut leader_write, TIMEOUT));
    let mut last = cluster.leader().put("last");
    assert!(cluster.is_done(&mut last, TIMEOUT));
    assert_eq!(cluster.leader().state().reader.current_revision(), writes + 3);
    cluster.stop();
}

/// etcd issue 15247.
#[test]
fn leader_disk_stall_does_not_expire_leases() {
    // All members avoid leadership, so the leader does not transfer leadership during the stall.
    let gates = [(FeatureGate::AvoidLeadership, true)].into();
    let cluster = Cluster::start_with(&Config { gates, ..Config::default() });
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 2 };
    let mut granted = cluster.leader().propose(RequestKind::LeaseGrant, &grant);
    assert!(cluster.is_done(&mut granted, TIMEOUT));
    cluster.leader().disk.shut();
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(4) {
        for follower in cluster.followers() {
            let mut write = follower.put("key");
            assert!(cluster.is_done(&mut write, TIMEOUT), "a quorum has persisted the write");
        }
    }
    cluster.leader().disk.open();
    let mut last = cluster.leader().put("last");
    assert!(cluster.is_done(&mut last, TIMEOUT));
    let member = cluster.leader().state();
    let began = Instant::now();
    let renewed = member.internals().lessor.lock().renew(7, member.lifecycle.now());
    assert_eq!(renewed.map(|renewed| renewed.ttl), Ok(2), "the lease is still alive");
    // Stop renewing, so that the lease expires. Meanwhile the followers must keep committing writes, although the
    // leader's disk is still stalled.
    while member.leases.lessor().time_to_live(7, member.lifecycle.now(), false).is_some() {
        assert!(began.elapsed() < TIMEOUT, "the lease never expired");
        for follower in cluster.followers() {
            assert!(cluster.is_done(&mut follower.put("key"), TIMEOUT));
        }
    }
    assert!(began.elapsed() >= Duration::from_secs(2), "the lease expired too early");
    cluster.stop();
}

/// etcd issue 9888.
#[test]
fn checkpointed_lease_ttl_is_not_reset_by_a_leader_change() {
    let cluster = Cluster::start_with(&Config {
        lease_checkpoint_interval: Duration::from_millis(100),
        gates: [(FeatureGate::LeaseCheckpoint, true), (FeatureGate::LeaseCheckpointPersist, true)]
            .into(),
        ..Config::default()
    });
    // The lease's remaining TTL in seconds, according to the leader.
    let remaining_ttl = |member: &Member| {
        let state = member.state();
        let lease = state.leases.lessor().time_to_live(7, state.lifecycle.now(), false);
        lease.and_then(|lease| lease.remaining)
    };
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 600 };
    let mut granted = cluster.leader().propose(RequestKind::LeaseGrant, &grant);
    assert!(cluster.is_done(&mut granted, TIMEOUT));
    let began = Instant::now();
    while remaining_ttl(cluster.leader()).expect("the leader knows the remaining TTL") > 595 {
        assert!(began.elapsed() < TIMEOUT, "the remaining TTL does not decrease");
        assert!(cluster.is_done(&mut cluster.leader().put("key"), TIMEOUT));
    }
    let next = cluster.followers().next().expect("the cluster has followers");
    cluster.leader().state().raft.send(Event::Transfer(next.state().member_id));
    let began = Instant::now();
    while remaining_ttl(next).is_none() {
        assert!(began.elapsed() < TIMEOUT, "the transferee did not become the leader");
        cluster.is_done(&mut next.put("key"), RETRY_INTERVAL);
    }
    // The new leader adds an election timeout to the stored remaining time.
    let remaining_ttl = remaining_ttl(next).expect("the leader knows the remaining TTL");
    assert!(remaining_ttl < 599, "{remaining_ttl} seconds");
    cluster.stop();
}

#[test]
fn hanging_leader_disk_causes_failover_and_writes_resume() {
    let cluster = Cluster::start();
    let old = cluster.leader().leader_and_term().0;
    cluster.leader().disk.shut();
    let began = Instant::now();
    let mut leader_write = cluster.leader().put("own");
    let mut resumed = None;
    while resumed.is_none() && began.elapsed() < TIMEOUT {
        for follower in cluster.followers() {
            let mut write = follower.put("key");
            let is_done = cluster.is_done(&mut write, RETRY_INTERVAL);
            let leader = follower.leader_and_term().0;
            if is_done && leader.is_some() && leader != old {
                resumed.get_or_insert(began.elapsed());
            }
        }
    }
    let resumed = resumed.expect("writes resume under a new leader");
    assert!(resumed > Duration::from_millis(1900), "{resumed:?}");
    assert!(resumed < Duration::from_secs(10), "{resumed:?}");
    assert!(leader_write.try_recv().is_err(), "the stalled member must not acknowledge the write");
    cluster.leader().disk.open();
    let mut last = cluster.leader().put("last");
    assert!(cluster.is_done(&mut last, TIMEOUT), "the former leader accepts writes again");
    cluster.stop();
}

#[test]
fn write_persisted_only_on_the_leader_is_not_acknowledged() {
    let cluster = Cluster::start();
    let before = cluster.leader().leader_and_term();
    cluster.followers().for_each(|follower| follower.disk.shut());
    let mut write = cluster.leader().put("key");
    let timeout = 2 * Config::default().election_timeout;
    assert!(!cluster.is_done(&mut write, timeout), "the leader's disk alone is no quorum");
    assert_eq!(cluster.leader().leader_and_term(), before, "heartbeats are answered meanwhile");
    cluster.followers().take(1).for_each(|follower| follower.disk.open());
    assert!(cluster.is_done(&mut write, TIMEOUT));
    cluster.followers().for_each(|follower| follower.disk.open());
    cluster.stop();
}
