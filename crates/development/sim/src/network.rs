//! A simulated network that loses, delays, duplicates and reorders messages, and can be partitioned.

use std::collections::{BTreeMap, BTreeSet};

use etched_proto::raftpb::{Message, MessageType};

use etched_fuzz::Rng;

/// The rates of network faults.
#[derive(Debug, Clone, Copy, Default)]
pub struct FaultRates {
    /// Percent of messages that are lost.
    pub loss: u64,
    /// Percentage of messages that are delivered twice.
    pub duplicate: u64,
    /// Maximum delay of a message, in steps.
    pub delay: u64,
    /// Percentage of messages whose delay is ten times as long.
    pub late: u64,
}

/// A raft message, with the state that accompanies it if it is a snapshot.
#[derive(Debug, Clone)]
pub struct Packet<S> {
    /// The raft message.
    pub message: Message,
    /// The state, for a snapshot.
    pub state: Option<S>,
}

/// Whether raft must tolerate a second copy of a message. The real transport duplicates nothing, and raft relies on that
/// for two kinds of request.
pub fn may_be_duplicated(message: &Message) -> bool {
    match message.r#type() {
        MessageType::MsgReadIndex => false,
        MessageType::MsgProp => message.term() != 0,
        _ => true,
    }
}

/// The messages in flight. `S` is the state that a snapshot carries.
#[derive(Debug)]
pub struct Network<S> {
    /// The current fault rates.
    pub faults: FaultRates,
    /// Keyed by arrival step and sequence number.
    in_flight: BTreeMap<(u64, u64), Packet<S>>,
    sent: u64,
    /// The `(from, to)` links that drop all messages.
    blocked_links: BTreeSet<(u64, u64)>,
}

impl<S: Clone> Network<S> {
    /// Creates a network with no messages in flight.
    pub const fn new(fault_rates: FaultRates) -> Self {
        Self {
            faults: fault_rates,
            in_flight: BTreeMap::new(),
            sent: 0,
            blocked_links: BTreeSet::new(),
        }
    }

    /// Sends a packet, with `extra_delay` steps of extra delay. Returns the step of its last arrival, or None if it is
    /// lost.
    pub fn send(
        &mut self,
        packet: Packet<S>,
        step: u64,
        extra_delay: u64,
        rng: &mut Rng,
    ) -> Option<u64> {
        let FaultRates { loss, duplicate, delay, late } = self.faults;
        if rng.chance(loss) {
            return None;
        }
        let copies = 1 + usize::from(may_be_duplicated(&packet.message) && rng.chance(duplicate));
        let mut last_arrival = step;
        for _ in 0..copies {
            let mut latency = 1 + rng.below_u64(delay + 1);
            if rng.chance(late) {
                latency *= 10;
            }
            self.sent += 1;
            let arrival_step = step + extra_delay + latency;
            self.in_flight.insert((arrival_step, self.sent), packet.clone());
            last_arrival = last_arrival.max(arrival_step);
        }
        Some(last_arrival)
    }

    /// Removes and returns the packets that have arrived by `step`.
    pub fn arrived(&mut self, step: u64) -> Vec<Packet<S>> {
        let later = self.in_flight.split_off(&(step + 1, 0));
        let due = std::mem::replace(&mut self.in_flight, later);
        let blocked = &self.blocked_links;
        let is_deliverable =
            |packet: &Packet<S>| !blocked.contains(&(packet.message.from(), packet.message.to()));
        due.into_values().filter(is_deliverable).collect()
    }

    /// Delivers a packet that has already arrived once more, at `step`.
    pub fn defer(&mut self, packet: Packet<S>, step: u64) {
        self.sent += 1;
        self.in_flight.insert((step, self.sent), packet);
    }

    /// Returns whether two members can reach each other in both directions.
    pub fn is_connected(&self, from: u64, to: u64) -> bool {
        !self.blocked_links.contains(&(from, to)) && !self.blocked_links.contains(&(to, from))
    }

    /// Drops all messages in flight, and ends a partition.
    pub fn clear(&mut self) {
        self.in_flight.clear();
        self.blocked_links.clear();
    }

    /// Ends a partition.
    pub fn heal(&mut self) {
        self.blocked_links.clear();
    }

    /// Replaces the current network partition with a new, randomly chosen partition.
    pub fn partition(&mut self, ids: &[u64], rng: &mut Rng) {
        self.blocked_links.clear();
        let victim = rng.pick(ids);
        let side: BTreeSet<u64> = ids.iter().copied().filter(|_| rng.chance(50)).collect();
        let shape = rng.below_u64(6);
        for (position, &from) in ids.iter().enumerate() {
            for &to in ids.iter().filter(|to| **to != from) {
                let is_cut = match shape {
                    // The members are split into two groups.
                    0 => side.contains(&from) != side.contains(&to),
                    // One member is isolated.
                    1 => from == victim || to == victim,
                    // One member can only send, or only receive.
                    2 => to == victim,
                    3 => from == victim,
                    // Random links are cut.
                    4 => rng.chance(40),
                    // Each member can send only to the next one in a ring.
                    _ => ids[(position + 1) % ids.len()] != to,
                };
                if is_cut {
                    self.blocked_links.insert((from, to));
                }
            }
        }
    }
}
