//! What all clients and faults of a run share: the machines, the history, the record of faults, and the log.

use std::cell::{Cell, RefCell, RefMut};
use std::fmt::Arguments;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use etched_member::lifecycle::Phase;
use etched_settings::Gate;
use tokio::sync::Notify;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::Instant;

use super::Outcome;
use super::client::ServerInstance;
use super::history::History;
use super::liveness::Liveness;
use super::machine::Machine;
use super::network::Wires;
use super::plan::Settings;
use super::proxy::{PROXY, Proxy};
use crate::pipe::Port;
use crate::sum::Sum;

/// Members reject changes of the membership until they have been connected for five seconds, and need one to start.
const STARTUP_PERIOD: Duration = Duration::from_secs(6);
/// A member that keeps up applies an entry within this time after the first member.
const LAG_MAX: Duration = Duration::from_millis(500);

pub(super) struct World {
    pub(super) settings: Settings,
    pub(super) wires: Rc<Wires>,
    pub(super) machines: Vec<Machine>,
    history: RefCell<History>,
    /// Clients start no new work after this time.
    pub(super) ends_at: Cell<Instant>,
    pub(super) liveness: Liveness,
    pub(super) proxy: Proxy,
    pub(super) changes_voters: Cell<bool>,
    /// Notified when the holder of a lock or the leader of an election begins to release it.
    pub(super) releasing: Notify,
    /// The periods in which a request may have been delayed without its member knowing.
    pub(super) delays: RefCell<Vec<Range<Instant>>>,
    outcome: RefCell<Outcome>,
    began: Instant,
    is_logging: bool,
}

impl World {
    pub(super) fn new(settings: Settings) -> Rc<Self> {
        Rc::new(Self {
            wires: Wires::new(settings.peer_latency),
            machines: (0..settings.size).map(|number| Machine::new(number, &settings)).collect(),
            liveness: Liveness::new(settings.size, &settings.config),
            settings,
            history: RefCell::default(),
            ends_at: Cell::new(Instant::now()),
            proxy: Proxy::default(),
            changes_voters: Cell::new(false),
            releasing: Notify::new(),
            delays: RefCell::default(),
            outcome: RefCell::default(),
            began: Instant::now(),
            is_logging: crate::number("ETCHED_SIM_LOG").is_some(),
        })
    }

    pub(super) fn history(&self) -> RefMut<'_, History> {
        self.history.borrow_mut()
    }

    /// Whether the model follows the log. An operator's restores and mistakes create several logs.
    pub(super) fn has_model(&self) -> bool {
        self.settings.operator.is_none()
    }

    pub(super) fn is_over(&self) -> bool {
        Instant::now() >= self.ends_at.get()
    }

    pub(super) fn is_healthy_since(&self, time: Instant) -> bool {
        self.liveness.is_healthy_since(time)
    }

    pub(super) fn is_new_at(&self, time: Instant) -> bool {
        time < self.began + STARTUP_PERIOD
    }

    /// Whether all members say that they serve, follow one leader, and have caught up.
    pub(super) fn is_serving(&self) -> bool {
        let leader =
            self.machines.iter().find(|machine| machine.is_leader()).and_then(Machine::api);
        let Some(leader) = leader.map(|api| api.member.member_id) else { return false };
        let index = self.history().index_at(Instant::now() - LAG_MAX);
        self.machines.iter().map(Machine::api).all(|api| {
            api.as_ref().map(|api| &api.member).is_some_and(|member| {
                member.lifecycle.phase() == Phase::Serving
                    && member.raft.leader() == Some(leader)
                    && member.raft.log_position().applied >= index
            })
        })
    }

    /// The last entry that the member at `instance` had applied before `time`. The proxy may have used any member.
    pub(super) fn known_at(&self, instance: ServerInstance, time: Instant) -> u64 {
        let history = self.history();
        if instance.machine != PROXY {
            return history.known_at(instance, time);
        }
        let instances = (0..self.machines.len()).map(|machine| ServerInstance::of(self, machine));
        instances
            .map(|instance| history.known_at(instance, time))
            .min()
            .expect("the cluster has a machine")
    }

    /// Whether the member at `instance` may have enabled authentication since `time`.
    pub(super) fn enables_auth_since(&self, instance: ServerInstance, time: Instant) -> bool {
        let known = self.known_at(instance, time);
        let model = &self.history().model;
        model.current().users.is_enabled && !model.states_since(known)[0].users.is_enabled
    }

    /// How often the member of each machine has exited or has installed a snapshot.
    pub(super) fn restarts(&self) -> Vec<u64> {
        self.machines.iter().map(|machine| machine.exits.get() + machine.snapshots.get()).collect()
    }

    /// The client port of a machine or of the proxy.
    pub(super) fn port(&self, machine: usize) -> &Port {
        if machine == PROXY { &self.proxy.port } else { &self.machines[machine].port }
    }

    pub(super) fn has(&self, gate: Gate) -> bool {
        self.settings.config.has(gate)
    }

    /// Counts something that has happened, and returns the new total.
    pub(super) fn count(&self, name: &str, count: usize) -> u64 {
        let mut outcome = self.outcome.borrow_mut();
        let total = outcome.entry(name.to_owned()).or_default();
        *total += count as u64;
        *total
    }

    /// Adds a line to the log, and to the checksum of the run.
    pub(super) fn log(&self, what: Arguments<'_>) {
        let line = format!("{:?} {what}", self.began.elapsed());
        let mut outcome = self.outcome.borrow_mut();
        let trace = outcome.entry("trace".to_owned()).or_default();
        *trace = Sum::new(&[*trace]).add(line.as_bytes()).value();
        if self.is_logging {
            println!("{line}");
        }
    }

    pub(super) fn outcome(&self) -> Outcome {
        self.outcome.borrow().clone()
    }
}

/// A task that ends when this is dropped.
pub(super) struct Task(JoinHandle<()>);

impl Task {
    pub(super) fn spawn(work: impl Future<Output = ()> + 'static) -> Self {
        Self(spawn_local(work))
    }

    pub(super) fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}
