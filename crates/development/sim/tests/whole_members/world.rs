//! The simulation state that is shared by all machines: the clock, the settings chosen by the seed, the network and the
//! checks.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use etched_consensus::FlowLimits;
use etched_fuzz::Rng;
use etched_member::state::clock;
use etched_settings::{Config, Gate};
use etched_sim::network::{FaultRates, Network};

use crate::checks::Checks;
use crate::snapshots::Body;

/// Steps in a heartbeat interval.
const HEARTBEAT_STEPS: u32 = 4;
/// Steps between two turns of a member that is starved of CPU.
pub(crate) const STARVED_STEPS: u32 = 4 * HEARTBEAT_STEPS;

/// The heartbeat interval in milliseconds, the heartbeats per election timeout, and the message latency in steps.
pub(crate) type Timing = (u64, u32, u64);

/// The round-trip times are 0, 50, 150, 300 and 600 ms. Some clusters keep the default timeouts despite their high
/// latency.
const TIMINGS: [Timing; 8] = [
    (100, 5, 0),
    (100, 10, 0),
    (100, 5, 1),
    (100, 10, 3),
    (100, 10, 6),
    (300, 5, 2),
    (300, 10, 2),
    (600, 5, 2),
];

/// The chances, in percent, of faults at the worst moments of a removal.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RemovalFaults {
    /// That each machine crashes when a voter has applied another member's removal.
    pub(crate) crash: u64,
    /// That all messages in flight are lost when a member has applied its own removal.
    pub(crate) loss: u64,
}

/// The handle through which clients report their results to the checks.
#[derive(Clone)]
pub(crate) struct Observer {
    pub(crate) checks: Rc<RefCell<Checks>>,
    began: Instant,
}

impl Observer {
    /// The time since the run began.
    pub(crate) fn now(&self) -> Duration {
        clock::since(self.began)
    }
}

pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) step: u64,
    pub(crate) network: Network<Body>,
    /// The minimum message latency, in steps.
    pub(crate) latency_steps: u64,
    /// Whether a leader renews only one lease for each request, as etcd does. It then needs up to three round trips
    /// for each lease, where etcd needs one, so random runs do not set this.
    pub(crate) renews_singly: bool,
    /// Whether the message for the next snapshot names a lower index than its data have.
    pub(crate) next_snapshot_is_ahead: bool,
    pub(crate) removal_faults: Option<RemovalFaults>,
    /// The members whose links lose large messages.
    pub(crate) low_mtu_members: Vec<u64>,
    /// The CPU-starved members, which run for only one step in every [`STARVED_STEPS`].
    pub(crate) starved: Vec<u64>,
    /// Large probe messages in flight. Each tuple holds the step at which the response is due, the sender and the
    /// receiver.
    pub(crate) probes: Vec<(u64, u64, u64)>,
    /// The settings of all members.
    pub(crate) config: Config,
    pub(crate) flow: FlowLimits,
    pub(crate) observer: Observer,
    requests: u64,
    pub(crate) draws: u64,
}

impl World {
    pub(crate) fn new(seed: u64, rng: &mut Rng) -> Self {
        let fault_rates = FaultRates {
            loss: rng.pick(&[0, 0, 5, 20]),
            duplicate: rng.pick(&[0, 5]),
            delay: rng.pick(&[0, 0, 6]),
            late: rng.pick(&[0, 0, 5]),
        };
        let timing = rng.pick(&TIMINGS);
        let config = config(rng);
        let mut checks = Checks::default();
        checks.compares_states = true;
        let mut world = Self {
            seed,
            step: 0,
            network: Network::new(fault_rates),
            latency_steps: 0,
            renews_singly: false,
            next_snapshot_is_ahead: false,
            removal_faults: None,
            low_mtu_members: Vec::new(),
            starved: Vec::new(),
            probes: Vec::new(),
            config,
            flow: FlowLimits::default(),
            observer: Observer { checks: Rc::new(RefCell::new(checks)), began: clock::now() },
            requests: 0,
            draws: 0,
        };
        world.set_timing(timing);
        world
    }

    /// Sets the timing. Must be called before any member runs.
    pub(crate) fn set_timing(&mut self, (heartbeat, ticks, latency_steps): Timing) {
        let heartbeat = Duration::from_millis(heartbeat);
        self.config.heartbeat_interval = heartbeat;
        self.config.election_timeout = heartbeat * ticks;
        self.latency_steps = latency_steps;
        self.checks().min_ttl = etched_lease::min_ttl(heartbeat, heartbeat * ticks);
    }

    /// Ends partitions, starvation and the loss of large messages.
    pub(crate) fn heal(&mut self) {
        self.network.heal();
        self.low_mtu_members.clear();
        self.starved.clear();
    }

    pub(crate) fn now(&self) -> Duration {
        self.observer.now()
    }

    pub(crate) fn step_time(&self) -> Duration {
        self.config.heartbeat_interval / HEARTBEAT_STEPS
    }

    pub(crate) fn round_trip(&self) -> Duration {
        self.step_time() * 2 * self.latency_steps as u32
    }

    pub(crate) fn has_low_mtu(&self, from: u64, to: u64) -> bool {
        self.low_mtu_members.contains(&from) || self.low_mtu_members.contains(&to)
    }

    pub(crate) fn checks(&self) -> std::cell::RefMut<'_, Checks> {
        self.observer.checks.borrow_mut()
    }

    /// Returns a random number generator that depends on the step and the machine, but not on events elsewhere.
    pub(crate) fn rng(&mut self, id: u64) -> Rng {
        self.draws += 1;
        Rng::new(self.seed ^ self.step << 32 ^ id << 24 ^ self.draws)
    }

    /// Reserves ids for `count` requests, and returns the first one.
    pub(crate) fn next_request(&mut self, count: u64) -> u64 {
        self.requests += count;
        self.requests + 1 - count
    }
}

/// Settings with limits so small that a short run reaches them.
fn config(rng: &mut Rng) -> Config {
    Config {
        pre_vote: rng.chance(75),
        snapshot_catch_up_entries: rng.pick(&[0, 5, 20, 5000]),
        initial_cluster_state: etched_cluster::initial::ClusterState::Existing,
        max_learners: 2,
        gates: [(Gate::LeaseCheckpoint, true), (Gate::LeaseCheckpointPersist, true)].into(),
        lease_checkpoint_interval: Duration::from_secs(rng.pick(&[3, 300])),
        // Without a cache, apply reads the disk for each old value.
        cache_bytes: rng.pick(&[0, 1 << 20]),
        log_beside: false,
        commit_bytes: rng.pick(&[200, 1500, 1 << 20]),
        checkpoint_log_bytes: rng.pick(&[1000, 6000, 1 << 20]),
        compaction_batch: rng.pick(&[1, 5, 1000]),
        compaction_pause: Duration::from_millis(100),
        ..etched_member::testing::config()
    }
}
