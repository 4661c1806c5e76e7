//! One simulated machine: two disks, and the scheduler of the member that runs on it.
//!
//! The scheduler runs the member's threads one at a time, and each such run is called a turn. A thread gets a turn when
//! it has work and is not waiting for a disk. The WAL thread and the flusher wait out the disk delay before their turn,
//! so their results are delayed. Every other thread waits after a turn in which it used a disk.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::Future as _;
use std::path::Path;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use etched_cluster::member::Member as ClusterMember;
use etched_datadir::error::StartError;
use etched_member::cluster::publish;
use etched_member::leases;
use etched_member::network_thread;
use etched_member::peers;
use etched_member::peers::links::client::PeerClient;
use etched_member::peers::links::received_snapshots::ReceivedSnapshots;
use etched_member::peers::send_snapshot::announced_mark;
use etched_member::raft::stepped::{SteppedMember, Thread};
use etched_member::start::bootstrap::Environment;
use etched_member::start::bootstrap::initial_cluster::InitialCluster;
use etched_member::testing;
use etched_proto::MemberId;
use etched_proto::raftpb::{Message, MessageType};
use etched_sim::network::{Packet, may_be_duplicated};
use etched_sim::{Loss, SimDisk};
use etched_wal::disk::Disk as _;
use tokio::task::LocalSet;

use crate::cluster::is_removed;
use crate::exemptions::Exemption;
use crate::links::{Call, Link, Outbox};
use crate::snapshots::{self, Body};
use crate::state;
use crate::world::World;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type Member = SteppedMember<SimDisk>;

pub(crate) const DIRECTORY: &str = "/data/member/snap";
const URL_PREFIX: &str = "http://m";

/// Part of the error for a snapshot whose data are ahead of the index in its message.
const IS_AHEAD: &str = "waiting for another snapshot";

pub(crate) const THREADS: [Thread; 5] =
    [Thread::Raft, Thread::Log, Thread::Apply, Thread::Flusher, Thread::Jobs];
/// Maximum number of consecutive turns. A member that needs more is in a busy loop.
const TURNS_MAX: usize = 10_000;
/// A step that no run reaches.
const NEVER: u64 = u64::MAX / 2;

pub(crate) fn cluster_member(id: u64, is_learner: bool) -> ClusterMember {
    ClusterMember {
        id,
        peer_urls: vec![format!("{URL_PREFIX}{id}")],
        is_learner,
        ..Default::default()
    }
}

/// Converts the simulation's number for a member into the id that raft events carry.
pub(crate) fn raft_id(id: u64) -> MemberId {
    MemberId::new(id).expect("no simulated member has id 0")
}

/// Returns the id of the member with this peer URL.
pub(crate) fn member_id(url: &str) -> u64 {
    url.strip_prefix(URL_PREFIX)
        .and_then(|id| id.parse().ok())
        .expect("the URL belongs to a member")
}

/// Returns whether a full disk caused this error. Startup passes on only the text of its errors.
fn is_no_space(error: &BoxError) -> bool {
    let wal_error = std::io::Error::from_raw_os_error(libc::ENOSPC).to_string();
    let database_error = etched_storage::Error::NoSpace { file: Default::default(), usable: true };
    [wal_error, database_error.to_string()].iter().any(|text| error.to_string().contains(text))
}

/// The time that a machine's disks need to complete the I/O of one turn.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Delays {
    pub(crate) log: Duration,
    pub(crate) store_write: Duration,
    pub(crate) store_read: Duration,
}

/// A machine.
pub(crate) struct Host {
    pub(crate) id: u64,
    pub(crate) disk: SimDisk,
    pub(crate) delays: Delays,
    /// Whether the WAL disk is full, in which case the member may stop.
    pub(crate) log_is_full: bool,
    /// Whether the database disk is nearly full, in which case the member may reject a snapshot.
    pub(crate) store_is_full: bool,
    initial_cluster: InitialCluster,
    pub(crate) running: Option<Running>,
    pub(crate) incarnations: u64,
    pub(crate) paused_until: u64,
    /// The step at which the member stops permanently. It is set once another member has applied the removal, or when
    /// the member finds the removal in its own database at startup.
    pub(crate) exits_at: u64,
    /// Whether the member was removed as the leader, and stopped before any reachable voter had applied the removal.
    pub(crate) exited_unnoticed: bool,
    /// The step of the machine's last crash, if it is still refusing connections.
    pub(crate) refuses_from: u64,
    /// The last message of each type that the machine has received, if the network may duplicate it.
    pub(crate) last_received: BTreeMap<MessageType, Message>,
}

/// A running member.
pub(crate) struct Running {
    /// The member's network thread, which runs the tasks of the member and of its clients.
    pub(crate) tasks: LocalSet,
    tasks_woken: Arc<Woken>,
    pub(crate) member: Member,
    /// The number of times that this machine has started a member, including this run.
    pub(crate) incarnation: u64,
    /// Set when this run ends in order to install a snapshot.
    pub(crate) installs_snapshot: Rc<Cell<bool>>,
    /// For each thread in [`THREADS`]: the disk that the thread is waiting for, and when the wait began.
    waits: [Option<(Wait, Duration)>; THREADS.len()],
    pub(crate) outbox: Outbox,
    /// Snapshots in flight. Each tuple holds the step at which the transport reports the result, the recipient, and
    /// whether the snapshot arrives.
    pub(crate) snapshots_sent: Vec<(u64, u64, bool)>,
}

/// Picks the delay of one disk.
type Wait = fn(&Delays) -> Duration;

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Host {
    /// Creates a machine with an empty disk. A founding member's initial log lists all founding members.
    pub(crate) fn new(id: u64, initial_size: u64) -> Self {
        let disk = SimDisk::new();
        disk.create_dir(Path::new(DIRECTORY)).expect("the directory can be created");
        let initial_members =
            (1..=initial_size).filter(|_| id <= initial_size).map(|id| cluster_member(id, false));
        let initial_members = initial_members.collect();
        let remotes = Vec::new();
        Self {
            id,
            disk,
            delays: Delays::default(),
            log_is_full: false,
            store_is_full: false,
            initial_cluster: InitialCluster {
                member_id: id,
                cluster_id: 7,
                initial_members,
                remotes,
            },
            running: None,
            incarnations: 0,
            paused_until: 0,
            exits_at: u64::MAX,
            exited_unnoticed: false,
            refuses_from: NEVER,
            last_received: BTreeMap::new(),
        }
    }

    /// The running member, unless it is paused.
    pub(crate) fn awake(&self, step: u64) -> Option<&Running> {
        self.running.as_ref().filter(|_| self.paused_until <= step)
    }

    pub(crate) fn start(&mut self, world: &mut World) {
        self.start_with(&ReceivedSnapshots::default(), world);
    }

    fn start_with(&mut self, received: &ReceivedSnapshots, world: &mut World) {
        self.incarnations += 1;
        match self.open(received, world) {
            Ok(running) => self.running = Some(running),
            Err(error) if error.to_string() == StartError::Removed.to_string() => {
                let has_led = world.checks().removed.get(&self.id).copied();
                let has_led = has_led.expect("a member that was never removed refuses to start");
                self.exited_unnoticed = has_led && self.exits_at == u64::MAX;
                self.exits_at = world.step;
            }
            Err(error) => self.failed("a member does not start", &error, world),
        }
    }

    fn open(&self, received: &ReceivedSnapshots, world: &World) -> Result<Running, BoxError> {
        let outbox = Outbox::default();
        let environment = Environment {
            links: peers::NetworkSetup::Other(Box::new(Link {
                id: self.id,
                outbox: outbox.clone(),
            })),
            flow: world.flow,
            simulated_start: Some(world.now() + Duration::from_hours(self.incarnations)),
            seed: Some(world.seed),
            ..Environment::new(PeerClient::new(Link { id: self.id, outbox: outbox.clone() }), 1)
        };
        let open = |path: &Path, options| snapshots::open_store(&self.disk, path, options);
        let config = world.config.clone();
        let initial_cluster = Some(&self.initial_cluster);
        let parts = testing::open_member(
            &self.disk,
            &open,
            config,
            received,
            initial_cluster,
            environment,
        )?;
        let state = Arc::clone(&parts.state);
        self.check_log_is_durable(&world.config.paths().wal)?;
        let mut member = SteppedMember::start(parts)?;
        world.checks().applied(self.id, member.take_journal(), world.now());
        let tasks = LocalSet::new();
        network_thread::enter::enter(&tasks, &state, 0);
        tasks.spawn_local(leases::pulse::run(Arc::clone(&state), 0));
        if !state.lifecycle.is_published() {
            tasks.spawn_local(publish::run(state));
        }
        Ok(Running {
            tasks,
            tasks_woken: Arc::new(Woken(AtomicBool::new(true))),
            member,
            incarnation: self.incarnations,
            installs_snapshot: Rc::default(),
            waits: Default::default(),
            outbox,
            snapshots_sent: Vec::new(),
        })
    }

    /// A member acknowledges the entries that it finds at startup, including those that a killed process had not synced.
    fn check_log_is_durable(&self, wal: &Path) -> Result<(), BoxError> {
        for name in self.disk.list(wal)? {
            let path = wal.join(name);
            let is_segment = path.extension().is_some_and(|extension| extension == "wal");
            assert!(
                !is_segment || self.disk.is_synced(&path)?,
                "a member starts on an unsynced WAL: member {}",
                self.id
            );
        }
        Ok(())
    }

    /// Handles a member's failure, which is acceptable only if its disk has crashed or has refused a write.
    pub(crate) fn failed(&mut self, failure: &str, error: &BoxError, world: &mut World) {
        if !self.disk.has_crashed() {
            assert!(
                self.log_is_full && is_no_space(error),
                "{failure}: member {}: {error}",
                self.id
            );
            Exemption::ExitOnFullWal.count();
        }
        self.crash(world.rng(self.id).next_u64(), world);
    }

    /// Crashes the machine, which loses its memory and possibly its unsynced data.
    pub(crate) fn crash(&mut self, seed: u64, world: &World) {
        let loss = match seed % 4 {
            0 => Loss::Process,
            1 => Loss::Unsynced,
            _ => Loss::Torn(seed),
        };
        let outcome = &mut world.checks().outcome;
        outcome.crashes += 1;
        outcome.interrupted += u64::from(self.disk.has_crashed());
        outcome.power_losses += u64::from(matches!(loss, Loss::Unsynced));
        outcome.torn += u64::from(matches!(loss, Loss::Torn(_)));
        self.refuses_from = if matches!(loss, Loss::Process) { world.step } else { NEVER };
        self.disk.restart(loss);
        // From here on, the old member cannot access any file.
        self.running = None;
        self.paused_until = 0;
    }

    /// Removes all disk delays and capacity limits.
    pub(crate) fn repair_disks(&mut self) {
        self.delays = Delays::default();
        self.log_is_full = false;
        self.store_is_full = false;
        self.disk.set_log_capacity(None);
        self.disk.set_store_free_bytes(None);
    }

    pub(crate) fn receive(&mut self, packet: Packet<Body>, world: &mut World) {
        let Some(member) = self.running.as_ref().map(|running| &running.member.state) else {
            return;
        };
        let Packet { message, state } = packet;
        if let Some(body) = state {
            let mark =
                announced_mark(&message).expect("a snapshot body comes with a snapshot message");
            match snapshots::take(&self.disk, member.internals().received, &mark, &body) {
                Ok(()) => {}
                // A snapshot that is ahead of its message is rejected, as is a snapshot that does not fit on the disk.
                // In both cases, the leader sends another snapshot.
                Err(error) if body.index > mark.index && error.to_string().contains(IS_AHEAD) => {
                    return;
                }
                Err(error) if is_no_space(&error) && (self.store_is_full || self.log_is_full) => {
                    return Exemption::NoSpaceForSnapshot.count();
                }
                Err(error) => {
                    return self.failed("a member cannot install a snapshot", &error, world);
                }
            }
        } else if may_be_duplicated(&message) {
            self.last_received.insert(message.r#type(), message.clone());
        }
        peers::receive(&member.raft, &member.peers, message).expect("the raft inbox has space");
    }

    /// Runs the member until all of its threads sleep. Returns its HTTP requests and responses.
    pub(crate) fn work(&mut self, world: &mut World) -> Vec<Call> {
        let Some(running) = self.running.as_mut().filter(|_| self.paused_until <= world.step)
        else {
            return Vec::new();
        };
        let worked =
            running.work(&self.disk, &self.delays, world).and_then(|()| running.send_all(world));
        let must_restart = running.member.must_restart();
        let worked = worked.and_then(|calls| match must_restart {
            true => self.restart_on_snapshot(world).map(|()| calls),
            false => Ok(calls),
        });
        worked.unwrap_or_else(|error| {
            self.failed("a member fails without an injected fault", &error, world);
            Vec::new()
        })
    }

    /// Restarts the member within the same process, to install a received snapshot.
    fn restart_on_snapshot(&mut self, world: &mut World) -> Result<(), BoxError> {
        let Running { tasks, member, installs_snapshot, .. } =
            self.running.take().expect("the member is running");
        installs_snapshot.set(true);
        let received = member.state.peers.take_received_snapshots();
        drop(tasks);
        member.stop()?;
        self.disk.restart(Loss::Process);
        world.checks().outcome.snapshots += 1;
        self.start_with(&received, world);
        Ok(())
    }
}

impl Running {
    /// The member's id as a number, which is also the id of its host.
    pub(crate) fn id(&self) -> u64 {
        self.member.state.member_id.get()
    }

    fn work(&mut self, disk: &SimDisk, delays: &Delays, world: &World) -> Result<(), BoxError> {
        for _ in 0..TURNS_MAX {
            let mut worked = self.tasks_woken.0.swap(false, Ordering::Relaxed);
            if worked {
                let waker = Waker::from(Arc::clone(&self.tasks_woken));
                let _ = Pin::new(&mut self.tasks).poll(&mut Context::from_waker(&waker));
            }
            for thread in 0..THREADS.len() {
                worked |= self.run_thread(thread, disk, delays, world)?;
                if self.member.must_restart() {
                    return Ok(());
                }
            }
            if !worked {
                return Ok(());
            }
        }
        panic!("a member is in a busy loop: {}", self.id());
    }

    /// Gives a thread a turn if it is ready to run. Returns whether it ran.
    fn run_thread(
        &mut self,
        number: usize,
        disk: &SimDisk,
        delays: &Delays,
        world: &World,
    ) -> Result<bool, BoxError> {
        let thread = THREADS[number];
        let now = world.now();
        let before_turn: Option<Wait> = match thread {
            Thread::Log => Some(|delays| delays.log),
            Thread::Flusher => Some(|delays| delays.store_write),
            Thread::Raft | Thread::Apply | Thread::Jobs => None,
        };
        let waits = &mut self.waits[number];
        if waits.is_none() && before_turn.is_some() && self.member.has_work(thread) {
            *waits = before_turn.map(|wait| (wait, now));
            if thread == Thread::Log {
                self.member.begin_log_write();
            }
        }
        if waits.is_some_and(|(wait, since)| now < since + wait(delays)) {
            return Ok(false);
        }
        let has_waited = waits.take().is_some();
        if !(if before_turn.is_some() { has_waited } else { self.member.has_work(thread) }) {
            return Ok(false);
        }
        let store_operations = disk.store_operations();
        let operations = disk.operations();
        let result = self.member.run_once(thread);
        if before_turn.is_none() && disk.store_operations() > store_operations {
            self.waits[number] = Some((|delays| delays.store_read, now));
        } else if thread == Thread::Raft && disk.operations() > operations {
            self.waits[number] = Some((|delays| delays.log, now));
        }
        self.check(thread, world)?;
        result.map(|()| true)
    }

    /// Checks the entries applied in the last turn against the other members.
    fn check(&mut self, thread: Thread, world: &World) -> Result<(), BoxError> {
        let id = self.id();
        let journal = self.member.take_journal();
        let is_sampled_index =
            journal.entries.last().is_some_and(|(last, ..)| last.index.is_multiple_of(8));
        let mut checks = world.checks();
        checks.applied(id, journal, world.now());
        let node = self.member.node();
        if node.is_leader() {
            checks.elected(id, node.term());
            if node.committed_in_term() {
                checks.acts_as_leader(id, self.incarnation, node.term());
            }
        }
        if is_removed(self, id) {
            checks.left(id, node.term());
        }
        if is_sampled_index && checks.compares_states && !self.member.node().is_installing() {
            checks.state(id, self.member.applied(), state::sum(&self.member)?);
        }
        if thread == Thread::Jobs {
            for hash in self.member.state.reader.compaction_hashes() {
                checks.compaction_hash(id, &hash);
            }
        }
        Ok(())
    }
}
