//! Flow control: limits the unacknowledged data in flight to each follower.
//!
//! raft-rs limits only the number of messages, and sends one more for each heartbeat response. A follower with a hung
//! disk still responds to heartbeats, so this module counts bytes too. At the limit, no more entries are sent until
//! appends are acknowledged. Each heartbeat response triggers an empty append instead, whose response reveals whether
//! entries were lost.
//!
//! A follower drops entries for which it has no buffer space. Lost bytes therefore shrink the follower's window, and
//! acknowledgements grow the window again. A follower that has caught up gets the full window.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, ProgressTracker};

use super::Node;

/// Minimum size of a window that has shrunk after losses, as a number of maximum-size messages.
const MESSAGES_AFTER_LOSS: usize = 2;
/// Each acknowledgement regrows a shrunken window by the acknowledged bytes divided by this value.
const WINDOW_RECOVERY_DIVISOR: usize = 4;

/// Limits on the messages in flight to one follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowLimits {
    /// Maximum number of messages that carry entries.
    pub messages: usize,
    /// Maximum size of the entries in one message. A single entry may be larger.
    pub message_bytes: u64,
    /// No more entries are sent once this many bytes are in flight. Large entries may overshoot the limit.
    pub bytes: usize,
}

/// etcd allows 512 messages of one megabyte each. With fewer messages, writes over high-latency links would wait for
/// the window. The product of these two limits is too large to be a useful byte limit.
impl Default for FlowLimits {
    fn default() -> Self {
        Self { messages: 512, message_bytes: 1 << 20, bytes: 64 << 20 }
    }
}

impl FlowLimits {
    /// Returns the in-flight message limit to configure in raft-rs, given the `messages` and `bytes` that are already
    /// in flight. raft-rs may immediately fill the whole window with maximum-size messages, before this module can
    /// count their bytes.
    pub(crate) fn window(&self, messages: usize, bytes: usize) -> usize {
        /// A large window is resized in steps, because resizing may copy its buffer.
        const STEP: usize = 16;
        let extra =
            (self.bytes.saturating_sub(bytes) as u64).div_ceil(self.message_bytes.max(1)) as usize;
        let window = messages + extra;
        (if extra > STEP { window - window % STEP } else { window }).min(self.messages)
    }
}

/// The messages in flight to each follower.
#[derive(Debug)]
pub(crate) struct Flow {
    limits: FlowLimits,
    followers: BTreeMap<u64, InFlight>,
    /// The followers whose unanswered probe was repeated since the last tick.
    reprobed: BTreeSet<u64>,
}

#[derive(Debug, Default)]
struct InFlight {
    /// The last entry index and the size in bytes of each message, in index order.
    messages: VecDeque<(u64, usize)>,
    bytes: usize,
    /// Lost bytes that still count against the window.
    lost_bytes: usize,
    is_closed: bool,
}

impl Flow {
    pub(crate) fn new(limits: FlowLimits) -> Self {
        Self { limits, followers: BTreeMap::new(), reprobed: BTreeSet::new() }
    }

    pub(crate) fn tick(&mut self) {
        self.reprobed.clear();
    }

    /// Records that `message` was sent, if it is an append with entries.
    pub(crate) fn on_sent(&mut self, message: &Message) {
        if message.get_msg_type() != MessageType::MsgAppend {
            return;
        }
        let (Some(first), Some(last)) = (message.entries.first(), message.entries.last()) else {
            return;
        };
        let bytes =
            message.entries.iter().map(|entry| entry.data.len() + entry.context.len()).sum();
        let in_flight = self.followers.entry(message.to).or_default();
        in_flight.truncate_from(first.index);
        in_flight.messages.push_back((last.index, bytes));
        in_flight.bytes += bytes;
    }

    /// Closes the windows of followers that have reached a limit, and opens the others. Returns the followers whose
    /// window has opened.
    pub(crate) fn adjust(&mut self, last_index: u64, progress: &mut ProgressTracker) -> Vec<u64> {
        let limits = self.limits;
        let mut opened = Vec::new();
        self.followers.retain(|id, in_flight| match progress.get_mut(*id) {
            Some(follower) if follower.state == ProgressState::Replicate => {
                in_flight.acknowledge(follower.matched);
                if follower.matched == last_index {
                    in_flight.lost_bytes = 0;
                }
                // A probe may have found that the follower lacks entries. raft-rs resends those entries.
                in_flight.truncate_from(follower.next_idx);
                let bytes = in_flight.counted_bytes(limits);
                let is_full = bytes >= limits.bytes || in_flight.messages.len() >= limits.messages;
                follower.ins.set_cap(if is_full {
                    0
                } else {
                    limits.window(in_flight.messages.len(), bytes)
                });
                if is_full != in_flight.is_closed {
                    in_flight.is_closed = is_full;
                    opened.extend((!is_full).then_some(*id));
                }
                true
            }
            // A follower that is not replicating has at most one probe in flight, so count all unacknowledged bytes as
            // lost.
            Some(follower) => {
                in_flight.acknowledge(follower.matched);
                in_flight.lost_bytes += in_flight.bytes;
                in_flight.truncate_from(0);
                in_flight.is_closed = false;
                follower.ins.set_cap(limits.window(0, in_flight.counted_bytes(limits)));
                true
            }
            None => false,
        });
        opened
    }

    /// Whether sending entries to `follower` is paused until it responds.
    pub(crate) fn is_closed(&self, follower: u64) -> bool {
        self.followers.get(&follower).is_some_and(|in_flight| in_flight.is_closed)
    }

    /// Resets all windows. Called when the local member is no longer the leader.
    pub(crate) fn clear(&mut self, progress: &mut ProgressTracker) {
        for id in std::mem::take(&mut self.followers).into_keys() {
            if let Some(follower) = progress.get_mut(id) {
                follower.ins.set_cap(self.limits.window(0, 0));
            }
        }
    }
}

impl InFlight {
    /// Returns the bytes that count against the window: those in flight, plus recently lost ones.
    fn counted_bytes(&mut self, limits: FlowLimits) -> usize {
        let min_window = MESSAGES_AFTER_LOSS.saturating_mul(limits.message_bytes.max(1) as usize);
        self.lost_bytes = self.lost_bytes.min(limits.bytes.saturating_sub(min_window));
        self.bytes + self.lost_bytes
    }

    fn acknowledge(&mut self, matched: u64) {
        while let Some((_, bytes)) = self.messages.front().filter(|(last, _)| *last <= matched) {
            self.bytes -= bytes;
            self.lost_bytes = self.lost_bytes.saturating_sub(bytes / WINDOW_RECOVERY_DIVISOR);
            self.messages.pop_front();
        }
    }

    /// Stops tracking messages with entries at or after `first`, because those entries are being resent.
    fn truncate_from(&mut self, first: u64) {
        while let Some((_, bytes)) = self.messages.back().filter(|(last, _)| *last >= first) {
            self.bytes -= bytes;
            self.messages.pop_back();
        }
    }
}

impl Node {
    /// Caps two limits at `bytes`: the size of the entries retained for slow followers, and the size of the entries in
    /// flight to each follower. `bytes_for_snapshot` limits the entries retained for a follower that is receiving a
    /// snapshot.
    pub fn limit_memory(&mut self, bytes: usize, bytes_for_snapshot: usize) {
        self.flow.limits.bytes = self.flow.limits.bytes.min(bytes);
        let log = self.raw.mut_store();
        log.keep_bytes_max = log.keep_bytes_max.min(bytes);
        log.retained_bytes_max = bytes_for_snapshot;
    }

    /// Sends more entries to followers whose responses have opened their window.
    pub(crate) fn resume_replication(&mut self) {
        let raft = &mut self.raw.raft;
        for peer in self.flow.adjust(raft.raft_log.last_index(), raft.mut_prs()) {
            let next =
                |raft: &raft::Raft<_>| raft.prs().get(peer).map(|progress| progress.next_idx);
            loop {
                let before = next(raft);
                raft.send_append(peer);
                if next(raft) == before {
                    break;
                }
            }
        }
    }

    /// Passes a heartbeat response to raft-rs, and allows at most one resent probe per follower and tick. raft-rs
    /// resends a pending probe, with its entries, on every heartbeat response, and every round of linearizable reads
    /// causes such a response.
    pub(crate) fn step_heartbeat_response(&mut self, response: Message) -> raft::Result<()> {
        let peer = response.from;
        let queued = self.raw.raft.msgs.len();
        let progress = self.raw.raft.prs().get(peer);
        let is_paused_probe = progress
            .is_some_and(|progress| progress.state == ProgressState::Probe && progress.paused);
        let stepped = self.raw.step(response);
        let messages = &mut self.raw.raft.msgs;
        if is_paused_probe
            && messages.get(queued).is_some_and(|new| new.get_msg_type() == MessageType::MsgAppend)
            && !self.flow.reprobed.insert(peer)
        {
            messages.remove(queued);
        }
        self.probe_for_lost_entries(peer);
        stepped
    }

    /// Sends an empty append to a follower whose window is closed. If entries were lost in transit, the follower would
    /// wait for them silently. Its response to this append shows what is missing.
    fn probe_for_lost_entries(&mut self, peer: u64) {
        let Some(progress) = self.raw.raft.prs().get(peer).filter(|_| self.flow.is_closed(peer))
        else {
            return;
        };
        if !self.is_leader() || progress.state != ProgressState::Replicate {
            return;
        }
        let index = progress.next_idx - 1;
        if let Some(log_term) = self.term_of(index) {
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgAppend);
            message.from = self.config.id.get();
            message.to = peer;
            message.term = self.term();
            message.index = index;
            message.log_term = log_term;
            message.commit = self.commit();
            self.raw.raft.msgs.push(message);
        } else if let Some(progress) = self.raw.raft.mut_prs().get_mut(peer) {
            // The entry is no longer in the log. Let raft-rs probe the follower to find out what it needs.
            progress.become_probe();
        }
    }
}
