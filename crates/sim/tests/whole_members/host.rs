//! One simulated machine: a disk, and the member that runs on it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use etched_apply::expiry;
use etched_apply::state::ReplicatedState;
use etched_cluster::initial::ClusterState;
use etched_cluster::member::Member;
use etched_consensus::{
    ConfChange, ConfChangeKind, Config as RaftConfig, Entry, EntryKind, InitialState, Node, Output,
    Role, Writer, mark_to_open_at,
};
use etched_fuzz::Rng;
use etched_member::bootstrap::open_storage::open_storage;
use etched_member::config::Config;
use etched_member::peers::received_snapshots::ReceivedSnapshots;
use etched_member::peers::send_snapshot::announced_mark;
use etched_proto::etcdserverpb as pb;
use etched_proto::raftpb::{ConfState, Message, MessageType};
use etched_sim::cluster::Packet;
use etched_sim::{Loss, SimDisk};
use etched_storage::{OpenedState, View};
use etched_wal::disk::Disk as _;
use etched_wal::{HardState, Options, Wal};
use prost::Message as _;

use crate::bugs::Bug;
use crate::cluster::World;
use crate::requests::LEASES;
use crate::snapshots::{self, Body};
use crate::state::State;

pub(crate) type Failed = Box<dyn std::error::Error + Send + Sync>;

/// A step is a heartbeat interval.
pub(crate) const STEP: Duration = Duration::from_millis(100);
const ELECTION_TICKS: usize = 5;
pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
/// Steps between two looks for expired leases.
const EXPIRY_STEPS: u64 = 5;

/// A member refuses a snapshot with these words if it has more than its message says.
const IS_AHEAD: &str = "waiting for another snapshot";

const LOG: &str = "/data/member/wal";
pub(crate) const FOLDER: &str = "/data/member/snap";

static CONFIG: LazyLock<Config> = LazyLock::new(|| Config {
    data_dir: "/data".into(),
    cache_bytes: 1 << 20,
    initial_cluster_state: ClusterState::Existing,
    ..Config::default()
});

/// A machine.
pub(crate) struct Host {
    pub(crate) id: u64,
    pub(crate) disk: SimDisk,
    received: ReceivedSnapshots,
    pub(crate) up: Option<RunningMember>,
    pub(crate) lives: u64,
    pub(crate) sleeps_until: u64,
    /// When it ends for good, because another member knows of its removal.
    pub(crate) leaves_at: u64,
}

/// A running member.
pub(crate) struct RunningMember {
    pub(crate) node: Node,
    pub(crate) writer: Writer<SimDisk>,
    pub(crate) state: State,
    /// Requests whose clients wait here.
    pub(crate) requests: BTreeSet<u64>,
    /// Rounds of ReadIndex that are under way.
    pub(crate) asked: BTreeMap<u64, Question>,
    /// Questions that wait until an index is applied.
    confirmed: Vec<(u64, Question)>,
    /// For members that need a snapshot: the index that its message will have, and its data.
    views: BTreeMap<u64, (u64, Arc<View>)>,
    /// Snapshots under way: when the transport reports about them, to whom, and whether they arrive.
    sending: Vec<(u64, u64, bool)>,
}

/// What a client asks the leader.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Question {
    /// A read that must not be older than this revision.
    Read { must_see: i64 },
    /// A client renews all of its leases.
    Renew,
}

fn log_options(world: &World, known: u64) -> Options {
    let sync = world.bug != Some(Bug::AnswerBeforeSync);
    Options { segment_bytes: 16 << 10, sync, known, ..Options::default() }
}

pub(crate) fn member(id: u64, is_learner: bool) -> Bytes {
    let peer_urls = vec![format!("http://m{id}")];
    Member { id, peer_urls, is_learner, ..Member::default() }.json()
}

impl Host {
    /// A machine with an empty disk. The log of a founder begins with all founders.
    pub(crate) fn new(id: u64, founders: u64, world: &World) -> Self {
        let disk = SimDisk::new();
        disk.create_dir(Path::new(FOLDER)).expect("an empty disk");
        if id <= founders {
            let entry = |id| {
                let (kind, context) = (ConfChangeKind::AddNode, member(id, false));
                let data = ConfChange { id: 0, kind, node_id: id, context }.encode();
                Entry { term: 1, index: id, kind: EntryKind::ConfChange, data }
            };
            let entries: Vec<Entry> = (1..=founders).map(entry).collect();
            let options = Options { sync: true, ..log_options(world, 0) };
            let log = Wal::create(disk.clone(), Path::new(LOG), b"", &options);
            let state = HardState { term: 1, vote: 0, commit: founders };
            log.expect("an empty disk").save(Some(&state), &entries, true).expect("an empty disk");
        }
        let received = ReceivedSnapshots::default();
        Self { id, disk, received, up: None, lives: 0, sleeps_until: 0, leaves_at: u64::MAX }
    }

    pub(crate) fn is_awake(&self, step: u64) -> bool {
        self.up.is_some() && self.sleeps_until <= step
    }

    /// The running member, unless it is paused.
    pub(crate) fn awake(&mut self, step: u64) -> Option<&mut RunningMember> {
        self.up.as_mut().filter(|_| self.sleeps_until <= step)
    }

    pub(crate) fn start(&mut self, world: &mut World) {
        self.lives += 1;
        match self.open(world) {
            Ok(up) => self.up = Some(up),
            Err(error) => self.failed("it does not start", &error, world),
        }
    }

    /// Only a crash of the disk may make a member fail.
    pub(crate) fn failed(&mut self, what: &str, error: &Failed, world: &mut World) {
        assert!(self.disk.has_crashed(), "{what}: member {}: {error}", self.id);
        self.crash(world.rng(self.id).next_u64(), world);
    }

    fn open(&mut self, world: &World) -> Result<RunningMember, Failed> {
        let received = std::mem::take(&mut self.received);
        let open = |path: &Path, options| snapshots::open_store(&self.disk, path, options);
        let (opened, _) = open_storage(&CONFIG, &self.disk, &open, &received)?;
        let (log, start) = self.open_log(&opened.boot, world)?;
        let config = RaftConfig {
            id: self.id,
            election_ticks: ELECTION_TICKS,
            pre_vote: !world.seed.is_multiple_of(4),
            catch_up_entries: world.catch_up_entries,
            flow: etched_consensus::FlowLimits::default(),
            boot: self.lives,
            seed: Some(world.seed),
        };
        Ok(RunningMember {
            writer: Writer::new(log, start.hard_state),
            node: Node::new(&config, start)?,
            state: State::open(opened, world.bug)?,
            requests: BTreeSet::new(),
            asked: BTreeMap::new(),
            confirmed: Vec::new(),
            views: BTreeMap::new(),
            sending: Vec::new(),
        })
    }

    fn open_log(
        &self,
        boot: &OpenedState,
        world: &World,
    ) -> Result<(Wal<SimDisk>, InitialState), Failed> {
        let (dir, applied) = (Path::new(LOG), boot.applied.index);
        let options = log_options(world, applied);
        let conf_state = boot.conf_state.clone().unwrap_or_default();
        if !etched_wal::exists(&self.disk, dir)? {
            let log = Wal::create(self.disk.clone(), dir, b"", &options)?;
            let (hard_state, entries) = Default::default();
            return Ok((
                log,
                InitialState { hard_state, mark: (0, 0), entries, conf_state, applied },
            ));
        }
        let marks = etched_wal::valid_snapshots(&self.disk, dir)?;
        let mark = mark_to_open_at(marks, applied, world.catch_up_entries as u64);
        let mark = mark.ok_or("the store is behind its log")?;
        let (log, contents) = Wal::open(self.disk.clone(), dir, &mark, &options)?;
        let etched_wal::Contents { hard_state, follows: mark, entries, .. } = contents;
        Ok((log, InitialState { hard_state, mark, entries, conf_state, applied }))
    }

    /// The machine loses its memory, and what a crash may take from its disk.
    pub(crate) fn crash(&mut self, seed: u64, world: &mut World) {
        self.up = None;
        self.received = ReceivedSnapshots::default();
        self.sleeps_until = 0;
        let loss = match seed % 4 {
            0 => Loss::Process,
            1 => Loss::Unsynced,
            _ => Loss::Torn(seed),
        };
        let outcome = &mut world.checks.outcome;
        outcome.crashes += 1;
        outcome.interrupted += u64::from(self.disk.has_crashed());
        outcome.power_losses += u64::from(matches!(loss, Loss::Unsynced));
        outcome.torn += u64::from(matches!(loss, Loss::Torn(_)));
        self.disk.restart(loss);
    }

    pub(crate) fn receive(&mut self, letter: Packet<Body>, world: &mut World) {
        if let Err(error) = self.try_receive(letter) {
            self.failed("it does not take a snapshot", &error, world);
        }
    }

    fn try_receive(&mut self, letter: Packet<Body>) -> Result<(), Failed> {
        let Some(up) = &mut self.up else { return Ok(()) };
        let Packet { message, state } = letter;
        let Some(body) = state else {
            // raft refuses what makes no sense any more.
            let _ = up.node.step(message);
            return Ok(());
        };
        let mark = announced_mark(&message).expect("it comes with a snapshot");
        match snapshots::take(&self.disk, &self.received, &mark, &body) {
            // The leader sends another one.
            Err(error) if body.index > mark.index && error.to_string().contains(IS_AHEAD) => {
                return Ok(());
            }
            taken => taken?,
        }
        let installs = up.node.is_installing();
        let _ = up.node.step(message);
        if installs || !up.node.is_installing() {
            self.received.discard(&self.disk, mark.index, Path::new(FOLDER));
        }
        Ok(())
    }

    /// Everything that is due: leases, the log, apply, answers.
    pub(crate) fn work(&mut self, world: &mut World) {
        match self.try_work(world) {
            Ok(true) => {
                // A snapshot has come. The member restarts on it, in the same process.
                self.up = None;
                self.disk.restart(Loss::Process);
                if world.bug == Some(Bug::SnapshotLost) {
                    snapshots::remove_received(&self.disk);
                }
                world.checks.outcome.snapshots += 1;
                self.start(world);
            }
            Ok(false) => {}
            Err(error) => self.failed("it fails without a fault", &error, world),
        }
    }

    fn try_work(&mut self, world: &mut World) -> Result<bool, Failed> {
        let Some(up) = &mut self.up else { return Ok(false) };
        if (world.step + self.id).is_multiple_of(EXPIRY_STEPS) {
            up.propose_due_leases(world)?;
        }
        up.report_snapshots(world.step);
        loop {
            let output = match up.node.syncs_inline() {
                true => up.node.advance_inline(&mut up.writer)?,
                false => up.node.advance(),
            };
            let goes_on = output.append.is_some() || !output.committed.is_empty();
            if up.take(self.id, output, world)? {
                return Ok(true);
            }
            if !goes_on {
                up.answer(self.id, world)?;
                return Ok(false);
            }
        }
    }
}

impl RunningMember {
    pub(crate) fn shared(&self) -> &ReplicatedState {
        &self.state.shared
    }

    /// Proposes entries. Their clients wait here.
    pub(crate) fn propose(&mut self, first: u64, entries: Vec<Bytes>) -> Result<(), Failed> {
        let ids = first..first + entries.len() as u64;
        if self.node.propose(entries)? {
            self.requests.extend(ids);
        }
        Ok(())
    }

    /// Returns whether a snapshot must replace the store.
    fn take(&mut self, id: u64, output: Output, world: &mut World) -> Result<bool, Failed> {
        if let Some(soft) = output.soft_state {
            let keeps = world.bug == Some(Bug::FormerLeaderRevokes);
            let mut lessor = self.state.shared.lessor.lock();
            if soft.role != Role::Leader && lessor.is_primary() && !keeps {
                lessor.demote();
            }
        }
        for message in output.messages {
            self.send(id, message, world)?;
        }
        if let Some(append) = output.append {
            self.writer.write(&append)?;
            self.node.persisted(append.number);
        }
        if output.snapshot.is_some() {
            return Ok(true);
        }
        for peer in output.snapshots_wanted {
            let older = self.state.stored_mark();
            let (mark, view) = self.state.view()?;
            // After a kill, an etcd leader may announce less than its database has.
            let mark = if older.index > 0 && world.rng(id).chance(25) { older } else { mark };
            if self.node.offer_snapshot(peer, &mark) {
                self.views.insert(peer, (mark.index, view));
            }
        }
        for entry in &output.committed {
            self.apply(id, entry, world)?;
        }
        for state in output.read_states {
            self.confirmed.extend(self.asked.remove(&state.id).map(|of| (state.index, of)));
        }
        Ok(false)
    }

    fn apply(&mut self, id: u64, entry: &Entry, world: &mut World) -> Result<(), Failed> {
        let now = world.now();
        // Some members answer, and some do not. What they write must be the same.
        let answers = (entry.index + id).is_multiple_of(2);
        let effect = self.state.apply(entry, &mut self.node, now, answers)?;
        self.node.applied(entry.index);
        world.checks.applied(id, entry.index, &effect, now);
        if self.requests.remove(&effect.id) {
            let revision = self.shared().reader.current_revision();
            world.checks.answered(entry.index, revision);
        }
        if entry.index.is_multiple_of(8) {
            world.checks.state(id, entry.index, self.state.sum()?);
        }
        if effect.begins_term && self.node.is_leader() && entry.term == self.node.term() {
            let mut lessor = self.state.shared.lessor.lock();
            if !lessor.is_primary() {
                lessor.promote(now, ELECTION_TIMEOUT);
                world.led_since = now;
            }
        }
        Ok(())
    }

    fn send(&mut self, id: u64, message: Message, world: &mut World) -> Result<(), Failed> {
        let (to, mut rng) = (message.to(), world.rng(id));
        if message.r#type() != MessageType::MsgSnap {
            let letter = Packet { message, state: None };
            let arrives = world.network.send(letter, world.step, 0, &mut rng);
            world.checks.outcome.lost_messages += u64::from(arrives.is_none());
            if arrives.is_none() && rng.chance(30) {
                self.node.report_unreachable(to);
            }
            return Ok(());
        }
        let index = announced_mark(&message).map(|mark| mark.index);
        let view = self.views.remove(&to).filter(|(announced, _)| Some(*announced) == index);
        let Some((announced, view)) = view else {
            self.node.report_snapshot(to, false);
            return Ok(());
        };
        let is_ahead = view.applied().index > announced;
        world.checks.outcome.snapshots_ahead += u64::from(is_ahead);
        let body = Body::new(&view, rng.chance(50) && !is_ahead)?;
        let takes = rng.below_u64(6);
        let letter = Packet { message, state: Some(body) };
        let arrives = world.network.send(letter, world.step, takes, &mut rng);
        self.sending.push((arrives.unwrap_or(world.step + takes), to, arrives.is_some()));
        Ok(())
    }

    fn report_snapshots(&mut self, step: u64) {
        for (_, to, arrived) in self.sending.extract_if(.., |(at, ..)| *at <= step) {
            self.node.report_snapshot(to, arrived);
        }
    }

    /// Answers the questions whose index is applied.
    fn answer(&mut self, id: u64, world: &mut World) -> Result<(), Failed> {
        let (applied, now) = (self.state.applied.index, world.now());
        let mut clear = Vec::new();
        let shared = &self.state.shared;
        for (_, question) in self.confirmed.extract_if(.., |(index, _)| *index <= applied) {
            match question {
                Question::Read { must_see } => {
                    world.checks.read(id, must_see, shared.reader.current_revision());
                }
                Question::Renew => {
                    for lease in 1..=LEASES {
                        let Ok(renewed) = shared.lessor.lock().renew(lease, now) else { continue };
                        if renewed.clear_checkpoint {
                            // The client gets its answer after that, by another renewal.
                            clear.push(pb::LeaseCheckpoint { id: lease, remaining_ttl: 0 });
                        } else {
                            world.checks.renewed(lease, renewed.ttl, now);
                            world.checks.outcome.renewals += 1;
                        }
                    }
                }
            }
        }
        if !clear.is_empty() {
            let request = pb::LeaseCheckpointRequest { checkpoints: clear };
            let entry = pb::InternalRaftRequest {
                header: Some(pb::RequestHeader { id: world.next_request(1), ..Default::default() }),
                lease_checkpoint: Some(request),
                ..Default::default()
            };
            self.node.propose([entry.encode_to_vec().into()])?;
        }
        Ok(())
    }

    /// The leader proposes to revoke expired leases, and to store the remaining time of others.
    fn propose_due_leases(&mut self, world: &mut World) -> Result<(), Failed> {
        let (now, shared) = (world.now(), &self.state.shared);
        let mut lessor = shared.lessor.lock();
        // Otherwise, these proposals would go to the next leader.
        let leads = self.node.is_leader() && !self.node.is_handing_over();
        if !lessor.is_primary() || !leads && world.bug != Some(Bug::FormerLeaderRevokes) {
            return Ok(());
        }
        let (mut expired, mut due) = (lessor.expired(now, 100), lessor.due_checkpoints(now, 100));
        if !expired.is_empty() || !due.is_empty() {
            let replaced = expiry::replaced(self.node.unapplied());
            expired.retain(|id| !replaced.contains(id));
            for skipped in due.extract_if(.., |due| replaced.contains(&due.id)) {
                lessor.skip_checkpoint(skipped.id, now);
            }
        }
        drop(lessor);
        let users = &shared.users;
        let username = if users.is_enabled() { "root".to_owned() } else { String::new() };
        let auth_revision = if users.is_enabled() { users.revision() } else { 0 };
        let header = |id| Some(pb::RequestHeader { id, username: username.clone(), auth_revision });
        let mut entries = Vec::new();
        for id in expired {
            let request = world.next_request(1);
            world.checks.expiries.insert(request);
            entries.push(pb::InternalRaftRequest {
                header: header(request),
                lease_revoke: Some(pb::LeaseRevokeRequest { id }),
                ..Default::default()
            });
        }
        if !due.is_empty() {
            let point = |of: etched_lease::Checkpoint| pb::LeaseCheckpoint {
                id: of.id,
                remaining_ttl: of.remaining_ttl,
            };
            let checkpoints = due.into_iter().map(point).collect();
            entries.push(pb::InternalRaftRequest {
                header: header(world.next_request(1)),
                lease_checkpoint: Some(pb::LeaseCheckpointRequest { checkpoints }),
                ..Default::default()
            });
        }
        self.node.propose(entries.iter().map(|entry| entry.encode_to_vec().into()))?;
        Ok(())
    }
}

/// Whether a member votes.
pub(crate) fn is_voter(state: &ConfState, id: u64) -> bool {
    state.voters.contains(&id)
}

/// Lets the disk fail soon.
pub(crate) fn crash_soon(disk: &SimDisk, rng: &mut Rng) {
    let most = rng.pick(&[5, 50, 300]);
    disk.crash_after(rng.below_u64(most));
}
