//! A simulated network that loses, delays, duplicates and reorders messages, and can be partitioned.

use std::collections::{BTreeMap, BTreeSet};

use etched_proto::raftpb::{Message, MessageType};

use etched_fuzz::Rng;

/// The rates of network faults.
#[derive(Debug, Clone, Copy, Default)]
pub struct FaultRates {
    /// Percent of messages that are lost.
    pub loss: u64,
    /// Percent of messages that come twice.
    pub twice: u64,
    /// Steps that a message takes at most.
    pub delay: u64,
    /// Percent of messages that take ten times as long.
    pub late: u64,
}

/// One message, with the state that a snapshot's transport carries beside it.
#[derive(Debug, Clone)]
pub struct Packet<S> {
    /// The message of raft.
    pub message: Message,
    /// The state, for a snapshot.
    pub state: Option<S>,
}

/// The messages that are under way. `S` is the state that a snapshot carries.
#[derive(Debug)]
pub struct Network<S> {
    /// The current fault rates.
    pub weather: FaultRates,
    /// By time of arrival and number.
    letters: BTreeMap<(u64, u64), Packet<S>>,
    sent: u64,
    /// From, to: nothing gets through.
    cut: BTreeSet<(u64, u64)>,
}

impl<S: Clone> Network<S> {
    /// Creates a network with no messages in flight.
    pub const fn new(weather: FaultRates) -> Self {
        Self { weather, letters: BTreeMap::new(), sent: 0, cut: BTreeSet::new() }
    }

    /// Sends a packet, with `takes` steps of extra delay. Returns the step of its last arrival, or None if it is lost.
    pub fn send(&mut self, letter: Packet<S>, step: u64, takes: u64, rng: &mut Rng) -> Option<u64> {
        let FaultRates { loss, twice, delay, late } = self.weather;
        if rng.chance(loss) {
            return None;
        }
        // A transport must never duplicate a ReadIndex request.
        let may_double = letter.message.r#type() != MessageType::MsgReadIndex;
        let copies = 1 + usize::from(may_double && rng.chance(twice));
        let mut last = step;
        for _ in 0..copies {
            let mut travels = 1 + rng.below_u64(delay + 1);
            if rng.chance(late) {
                travels *= 10;
            }
            self.sent += 1;
            let arrives = step + takes + travels;
            self.letters.insert((arrives, self.sent), letter.clone());
            last = last.max(arrives);
        }
        Some(last)
    }

    /// What arrives now.
    pub fn arrived(&mut self, step: u64) -> Vec<Packet<S>> {
        let later = self.letters.split_off(&(step + 1, 0));
        let due = std::mem::replace(&mut self.letters, later);
        let cut = &self.cut;
        let passes =
            |letter: &Packet<S>| !cut.contains(&(letter.message.from(), letter.message.to()));
        due.into_values().filter(passes).collect()
    }

    /// Delivers the packet again at `step`, because its receiver is paused.
    pub fn put_off(&mut self, letter: Packet<S>, step: u64) {
        self.sent += 1;
        self.letters.insert((step, self.sent), letter);
    }

    /// Whether two can talk to each other now.
    pub fn connects(&self, one: u64, other: u64) -> bool {
        !self.cut.contains(&(one, other)) && !self.cut.contains(&(other, one))
    }

    /// Drops all messages in flight, and ends a partition.
    pub fn clear(&mut self) {
        self.letters.clear();
        self.cut.clear();
    }

    /// Ends a partition.
    pub fn heal(&mut self) {
        self.cut.clear();
    }

    /// Replaces the partition by one of a random shape.
    pub fn part(&mut self, ids: &[u64], rng: &mut Rng) {
        self.cut.clear();
        let one = rng.pick(ids);
        let side: BTreeSet<u64> = ids.iter().copied().filter(|_| rng.chance(50)).collect();
        let shape = rng.below_u64(6);
        for (place, &from) in ids.iter().enumerate() {
            for &to in ids.iter().filter(|to| **to != from) {
                let is_cut = match shape {
                    // Two sides.
                    0 => side.contains(&from) != side.contains(&to),
                    // One member is isolated.
                    1 => from == one || to == one,
                    // One member can only send, or only receive.
                    2 => to == one,
                    3 => from == one,
                    // Random links are cut.
                    4 => rng.chance(40),
                    // In a ring.
                    _ => ids[(place + 1) % ids.len()] != to,
                };
                if is_cut {
                    self.cut.insert((from, to));
                }
            }
        }
    }
}
