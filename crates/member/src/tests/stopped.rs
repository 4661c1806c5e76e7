//! A test fixture for the files and host process of member 1 before it starts.

use std::cell::RefCell;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_cluster::initial::InitialMember;
use etched_datadir::error::StartError;
use etched_datadir::load::OpenedFile;
use etched_proto::etcdserverpb::Metadata;
use etched_proto::raftpb::ConfState;
use etched_settings::{Config, Gate, wal_options};
use etched_sim::SimDisk;
use etched_storage::{Applied, Commit, Durability, Options, Storage};
use etched_wal::disk::Disk as _;
use etched_wal::{Entry, HardState, SnapshotMark, Wal};
use http::Response;
use prost::Message as _;

use super::fake_peers::{CLUSTER, FakePeers, config, damage, history, member, urls};
use crate::peers::links::client::PeerClient;
use crate::repair::evidence::damage::{DamageKind, DataFault};
use crate::repair::evidence::files::{PeersFile, RepairFiles};
use crate::repair::protocol::{self, MARK, STORE};
use crate::repair::standby::{StandbyEndpoints, StandbyHost, Start};
use crate::state::clock;

pub(super) const OLD_STORE: &[u8] = b"the old store";

pub(super) struct Stopped {
    pub(super) config: Config,
    pub(super) files: RepairFiles<SimDisk>,
    pub(super) others: FakePeers,
    /// The time after which a start gives up.
    pub(super) stop_after: Duration,
    /// The peers that connect as soon as the member listens.
    pub(super) callers: Vec<u64>,
    pub(super) endpoints: RefCell<Option<Arc<StandbyEndpoints>>>,
    pub(super) began: RefCell<Instant>,
    client: PeerClient,
}

impl Stopped {
    pub(super) fn empty(toggled_gates: &[Gate]) -> Self {
        super::captured_log::collect();
        let initial = |id| InitialMember { name: member(id).name, peer_urls: urls(id) };
        let config =
            Config { initial_cluster: (1..=3).map(initial).collect(), ..config(toggled_gates) };
        let others = FakePeers::default();
        Self {
            files: RepairFiles::new(SimDisk::new(), &config),
            client: PeerClient::new(others.clone()),
            stop_after: Duration::from_secs(3),
            callers: Vec::new(),
            endpoints: RefCell::default(),
            began: clock::now().into(),
            config,
            others,
        }
    }

    /// Creates a member whose WAL has entries 5 to 10 of term 2, snapshot marks at 4 and 6, and a vote for member 3.
    /// The commit index is 8.
    pub(super) fn with_data(toggled_gates: &[Gate]) -> Self {
        let stopped = Self::empty(toggled_gates);
        let mut wal = stopped.create_log();
        let entries: Vec<_> =
            (5..=10).map(|index| Entry { term: 2, index, ..Entry::default() }).collect();
        wal.save_snapshot(&mark(4, 2)).unwrap();
        wal.save(Some(&HardState { term: 2, vote: 3, commit: 8 }), &entries, true).unwrap();
        wal.save_snapshot(&mark(6, 2)).unwrap();
        wal.close().unwrap();
        stopped.put_store();
        stopped.save_peers(|_| ());
        stopped
    }

    pub(super) fn create_log(&self) -> Wal<SimDisk> {
        let RepairFiles { disk, paths } = &self.files;
        let metadata = Metadata { node_id: Some(1), cluster_id: Some(CLUSTER) }.encode_to_vec();
        disk.create_dir(&paths.member).unwrap();
        Wal::create(disk.clone(), &paths.wal, &metadata, &wal_options(&self.config)).unwrap()
    }

    pub(super) fn put_store(&self) {
        let RepairFiles { disk, paths } = &self.files;
        disk.create_dir(paths.store.parent().unwrap()).unwrap();
        disk.put(&paths.store, OLD_STORE).unwrap();
    }

    pub(super) fn has_old_store(&self) -> bool {
        self.files.disk.read(&self.files.paths.store).is_ok_and(|bytes| bytes == OLD_STORE)
    }

    pub(super) fn save_peers(&self, change: impl FnOnce(&mut PeersFile)) {
        let members = (1..=3).map(member).collect();
        let mut peers = PeersFile {
            cluster_id: CLUSTER,
            member_id: 1,
            members,
            history: history(1, 8),
            ..PeersFile::default()
        };
        change(&mut peers);
        self.files.disk.create_dir(&self.files.paths.member).unwrap();
        self.files.set_peers(&peers).unwrap();
    }

    /// Makes peer `id` serve a store at the given index and term.
    pub(super) fn offer_store(&self, id: u64, index: u64, term: u64) {
        let store = Self::empty(&[]).create_store(index, term);
        let mut rows = Vec::new();
        let send = |part| {
            rows.extend(part);
            Ok(())
        };
        etched_datadir::rows::write(&store.view(), &|| true, send).unwrap();
        let response = Response::builder().header(MARK, protocol::write_mark(mark(index, term)));
        self.others.respond(id, STORE, response.body(rows.into()).unwrap());
    }

    pub(super) fn create_store(&self, index: u64, term: u64) -> Storage {
        let RepairFiles { disk, paths } = &self.files;
        disk.create_dir(paths.store.parent().unwrap()).unwrap();
        let (store, _) = disk.open_store(&paths.store, Options::default()).unwrap();
        store
            .commit(
                &Commit { applied: Applied { index, term }, ..Commit::default() },
                Durability::Checkpoint,
            )
            .unwrap();
        store
    }

    pub(super) fn start(&self, fault: Option<DataFault>) -> Start<'_, SimDisk> {
        Start::new(&self.config, None, self.files.disk.clone(), fault, false).unwrap()
    }

    /// Returns "starts", "joins as ID", or the error.
    pub(super) async fn prepare(&self, start: &mut Start<'_, SimDisk>) -> String {
        self.began.replace(clock::now());
        self.endpoints.take();
        match start.prepare(self).await.map(|context| context.joined) {
            Ok(None) => "starts".to_owned(),
            Ok(Some(joined)) => format!("joins as {}", joined.member_id),
            Err(error) => error.to_string(),
        }
    }

    pub(super) async fn outcome(&self) -> String {
        self.prepare(&mut self.start(None)).await
    }

    pub(super) async fn repair(&self, kind: DamageKind) -> String {
        self.prepare(&mut self.start(Some(DataFault::Damage(damage(kind))))).await
    }

    pub(super) fn waited(&self) -> Duration {
        clock::since(*self.began.borrow())
    }
}

impl StandbyHost for Stopped {
    fn client(&self) -> &PeerClient {
        &self.client
    }

    fn listen(&self, endpoints: Arc<StandbyEndpoints>) -> Result<(), StartError> {
        self.callers.iter().for_each(|id| endpoints.callers.add(&urls(*id)[0]));
        assert!(self.endpoints.replace(Some(endpoints)).is_none(), "the port is in use");
        Ok(())
    }

    fn should_stop(&self) -> bool {
        self.waited() >= self.stop_after
    }

    fn open_store(
        &self,
    ) -> impl Fn(&Path, Options) -> etched_storage::Result<OpenedFile> + Send + 'static {
        let disk = self.files.disk.clone();
        move |path, options| disk.open_store(path, options)
    }

    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        std::thread::spawn(work).join().unwrap()
    }
}

pub(super) fn mark(index: u64, term: u64) -> SnapshotMark {
    let members = ConfState {
        voters: vec![1, 2, 3],
        learners: vec![4],
        auto_leave: Some(false),
        ..ConfState::default()
    };
    SnapshotMark { index, term, conf_state: Some(members) }
}
