//! One machine, as faults and clients see it: its disk, its client port, and the controls for its process.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etched_api::state::Api;
use etched_cluster::initial::InitialMember;
use etched_member::raft::stepped::Thread;
use etched_settings::Config;
use etched_sim::{Loss, SimDisk};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::plan::Settings;
use crate::pipe::Port;

pub(super) const FIRST_CLIENT_PORT: usize = 101;

/// A period during which each turn of one thread is delayed by a slow disk.
#[derive(Debug, Clone, Copy)]
pub(super) struct Slowness {
    pub(super) thread: Thread,
    pub(super) delay: Duration,
    pub(super) until: Instant,
}

/// Whether a machine runs a process, and for which reasons that process may exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Membership {
    Member,
    /// The member may have been removed.
    Leaving,
    /// No process starts.
    Removed,
    /// A start may fail, because it needs the other members.
    Joining,
    /// An operator's procedure decides the flags and the volume, so the process may refuse them.
    Operated,
}

/// The name and the peer URL of the member on a machine.
pub(super) fn initial(number: usize) -> InitialMember {
    InitialMember {
        name: format!("m{number}"),
        peer_urls: vec![format!("http://127.0.0.1:{}", number + 1)],
    }
}

pub(super) struct Machine {
    pub(super) number: usize,
    pub(super) peer_url: String,
    /// The flags of the next process.
    pub(super) config: RefCell<Config>,
    /// It is exchanged only while no process exists.
    pub(super) volume: RefCell<SimDisk>,
    pub(super) client_url: String,
    pub(super) port: Rc<Port>,
    /// The services of the running member.
    pub(super) api: RefCell<Option<Arc<Api>>>,
    pub(super) is_running: Cell<bool>,
    pub(super) membership: Cell<Membership>,
    /// The number of processes that have exited. A restart on a snapshot stays in the same process.
    pub(super) exits: Cell<u64>,
    /// The number of restarts on a snapshot.
    pub(super) snapshots: Cell<u64>,
    /// Set to true to request a graceful stop.
    pub(super) stop: watch::Sender<bool>,
    pub(super) killed: Notify,
    /// No process starts before this time.
    pub(super) down_until: Cell<Instant>,
    pub(super) frozen_until: Cell<Instant>,
    pub(super) slowness: Cell<Option<Slowness>>,
    /// What the machine loses if its disk crashes.
    pub(super) crash_loss: Cell<Loss>,
    /// When the latest process has begun to accept clients.
    pub(super) opened_at: Cell<Option<Instant>>,
    /// When this process has last begun to stop its member to install a snapshot.
    pub(super) snapshot_received_at: Cell<Option<Instant>>,
    /// When this process has last restarted its member to install a snapshot.
    pub(super) snapshot_at: Cell<Option<Instant>>,
    /// When this process has first ended a stream of renewals because it stops.
    pub(super) renewals_ended_at: Cell<Option<Instant>>,
}

impl Machine {
    pub(super) fn new(number: usize, settings: &Settings) -> Self {
        let client_url = format!("http://127.0.0.1:{}", FIRST_CLIENT_PORT + number);
        let config = Config {
            name: initial(number).name,
            advertise_peer_urls: initial(number).peer_urls,
            advertise_client_urls: vec![client_url.clone()],
            initial_cluster: (0..settings.size).map(initial).collect(),
            ..settings.config.clone()
        };
        // An operator starts each machine by hand.
        let membership =
            if settings.operator.is_some() { Membership::Removed } else { Membership::Member };
        Self {
            number,
            peer_url: initial(number).peer_urls.remove(0),
            config: RefCell::new(config),
            volume: RefCell::default(),
            client_url,
            port: Rc::default(),
            api: RefCell::default(),
            is_running: Cell::new(false),
            membership: Cell::new(membership),
            exits: Cell::new(0),
            snapshots: Cell::new(0),
            stop: watch::Sender::new(false),
            killed: Notify::new(),
            down_until: Cell::new(Instant::now()),
            frozen_until: Cell::new(Instant::now()),
            slowness: Cell::new(None),
            crash_loss: Cell::new(Loss::Process),
            opened_at: Cell::new(None),
            snapshot_received_at: Cell::new(None),
            snapshot_at: Cell::new(None),
            renewals_ended_at: Cell::new(None),
        }
    }

    pub(super) fn disk(&self) -> SimDisk {
        self.volume.borrow().clone()
    }

    pub(super) fn api(&self) -> Option<Arc<Api>> {
        self.api.borrow().clone()
    }

    pub(super) fn is_leader(&self) -> bool {
        self.api().is_some_and(|api| api.member.raft.is_leader())
    }

    /// Ends the process at once. After a power cut, clients learn of that only when the machine is back.
    pub(super) fn kill(&self, loss: Loss) {
        if !self.is_running.replace(false) {
            return;
        }
        self.disk().restart(loss);
        self.killed.notify_one();
        if !matches!(loss, Loss::Process) {
            let downtime = self.down_until.get() - Instant::now();
            self.port.links().iter().for_each(|link| link.stall(downtime));
        }
    }

    /// Cancels a crash of the disk that has not happened yet.
    pub(super) fn disarm_crash(&self) {
        self.disk().crash_after(u64::MAX / 2);
    }
}
