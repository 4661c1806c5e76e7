//! What all clients and faults of a run share: the machines, the history, the record of faults, and the log.

use std::cell::{Cell, RefCell, RefMut};
use std::fmt::Arguments;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use tokio::task::{JoinHandle, spawn_local};
use tokio::time::Instant;

use super::Outcome;
use super::history::History;
use super::machine::Machine;
use super::plan::Settings;
use crate::operator::network::Wires;
use crate::sum::Sum;

/// After this time without a fault, the cluster must work. It covers an election, a snapshot, and a request timeout.
const RECOVERY: Duration = Duration::from_secs(8);

pub(super) struct World {
    pub(super) settings: Settings,
    pub(super) wires: Rc<Wires>,
    pub(super) machines: Vec<Machine>,
    history: RefCell<History>,
    /// Clients start no new work after this time.
    pub(super) ends_at: Cell<Instant>,
    active_faults: Cell<usize>,
    last_fault_ended: Cell<Option<Instant>>,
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
            machines: (0..settings.size).map(Machine::new).collect(),
            settings,
            history: RefCell::default(),
            ends_at: Cell::new(Instant::now()),
            active_faults: Cell::new(0),
            last_fault_ended: Cell::new(None),
            delays: RefCell::default(),
            outcome: RefCell::default(),
            began: Instant::now(),
            is_logging: crate::number("ETCHED_SIM_LOG").is_some(),
        })
    }

    pub(super) fn history(&self) -> RefMut<'_, History> {
        self.history.borrow_mut()
    }

    pub(super) fn is_over(&self) -> bool {
        Instant::now() >= self.ends_at.get()
    }

    /// Runs a fault. The cluster is required to recover only after the fault has ended.
    pub(super) async fn disturb(&self, fault: impl Future<Output = ()>) {
        self.active_faults.update(|count| count + 1);
        fault.await;
        self.active_faults.update(|count| count - 1);
        self.last_fault_ended.set(Some(Instant::now()));
    }

    /// Whether the cluster has been free of faults and their after-effects since `time`, so that no failure is
    /// acceptable.
    pub(super) fn is_healthy_since(&self, time: Instant) -> bool {
        self.active_faults.get() == 0
            && self.last_fault_ended.get().is_none_or(|ended| ended + RECOVERY <= time)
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
