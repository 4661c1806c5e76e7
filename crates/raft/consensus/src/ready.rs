//! Handles raft's `Ready`, and decides which messages may be sent before the log is synced.
//!
//! ```text
//! advance ──> ready ──> entries, term, vote ──> Append ──> (disk) ──> persisted(number) ──> advance ──> ...
//!                  ├──> messages that may be sent immediately
//!                  └──> messages that wait for the append ──────────────────────────────────┘
//! ```
//! Two kinds of messages are sent immediately: all messages from a leader whose term and vote are on disk, and follower
//! messages that promise nothing, such as forwarded proposals and reads. Heartbeat responses are also sent immediately
//! unless a term, vote or snapshot is waiting to be synced, so that a slow disk does not cause an election.
//!
//! One commit index holds messages back like a vote: the one that removes the only other voter. That voter leaves for
//! good when it learns of the commit. If this member then crashed and forgot the commit, it would wait for that voter.
//!
//! This differs from raft-rs, which delays all follower messages and sends all leader messages immediately. raft-rs
//! sends them even for a sole voter whose new term is not on disk yet, although that voter could lead the same term
//! again after a crash.

use etched_proto::MemberId;
use etched_wal::disk::Disk;
use etched_wal::{Entry, SnapshotMark};
use raft::Ready;
use raft::eraftpb::{self, MessageType};

use crate::convert::{
    ConfChange, ConfChangeKind, entry_from_raft, hard_state_from_raft, mark_from_raft,
};
use crate::node::{Node, Output, SoftState, UnsyncedAppend, acknowledgement, role};
use crate::writer::{Append, Writer};
use crate::{Error, message};

impl Node {
    /// Returns the results of all input so far. The caller must write the appends in the order in which they are
    /// returned. While a write is in progress, the node still accepts ticks, messages and proposals.
    pub fn advance(&mut self) -> Output {
        let mut output = self.begin_output();
        self.resume_replication();
        if self.raw.has_ready() {
            let mut ready = self.raw.ready();
            self.take_ready(&mut ready, &mut output);
            let number = ready.number();
            self.last_ready = number;
            let mut immediate = ready.take_messages();
            drop_redundant_appends(&mut immediate);
            let after_sync = ready.take_persisted_messages();
            output.append = self.take_append(&mut ready);
            self.raw.advance_append_async(ready);
            if self.unsynced.is_empty() {
                // Neither this `Ready` nor an earlier one waits for the disk.
                self.raw.on_persist_ready(number);
            }
            self.send_or_hold(immediate.into_iter().chain(after_sync), &mut output);
        }
        if output.append.is_none() && self.commits.is_due(self.hard_state.commit) {
            output.append = Some(self.issue_append(None, Vec::new(), false, false));
        }
        let requests = self.raw.mut_store().take_snapshot_requests();
        output.snapshots_wanted = requests.into_iter().filter_map(MemberId::new).collect();
        // Close any windows that are now full. No responses have arrived since the previous `adjust`, so none can open.
        self.flow.adjust(self.raw.raft.raft_log.last_index(), self.raw.raft.mut_prs());
        self.after_step();
        output
    }

    /// Reports that append `number` and all earlier appends are on disk. The next [`Self::advance`] returns the
    /// results.
    pub fn persisted(&mut self, number: u64) {
        assert!(number <= self.appends, "append {number} was never returned");
        let mut ready = None;
        while let Some(first) = self.unsynced.pop_front_if(|first| first.number <= number) {
            self.installed = first.snapshot.or(self.installed.take());
            self.commits.append_saved(first.commit);
            ready = Some(first.ready);
        }
        let Some(ready) = ready else { return };
        self.stall.on_persisted(self.now);
        // An entry may have been overwritten and then appended again with its original index and term. While the
        // overwriting append is pending, raft-rs would mistake the original copy on disk for the new copy, although the
        // original is about to be overwritten. So do not report progress to raft-rs during that time.
        if !self.unsynced.iter().any(|append| append.replaces) {
            self.raw.on_persist_ready(ready);
        }
        self.after_step();
    }

    /// Whether the caller should use [`Self::advance_inline`] instead of [`Self::advance`]. This is true if no append
    /// is pending and the cluster has a single member, which has no other work to do during a write.
    pub fn syncs_inline(&self) -> bool {
        self.is_alone() && self.unsynced.is_empty()
    }

    /// Like [`Self::advance`], but writes the WAL synchronously, with one write and one fsync. That commits the new
    /// entries, so the same call returns them.
    ///
    /// # Errors
    /// [`Error::Wal`] when the log could not be written: the process must stop.
    ///
    /// # Panics
    /// Panics unless [`Self::syncs_inline`] returns true.
    pub fn advance_inline<D: Disk>(&mut self, writer: &mut Writer<D>) -> Result<Output, Error> {
        assert!(self.syncs_inline(), "only a single-member cluster syncs inline");
        let mut output = self.begin_output();
        while self.raw.has_ready() {
            let mut ready = self.raw.ready();
            self.take_ready(&mut ready, &mut output);
            let mut messages = ready.take_messages();
            messages.extend(ready.take_persisted_messages());
            if let Some(append) = self.take_append(&mut ready) {
                self.unsynced.clear();
                writer.write(&append)?;
                self.commits.append_saved(append.hard_state.commit);
                output.snapshot = append.snapshot.or(output.snapshot.take());
            }
            let mut light_ready = self.raw.advance_append(ready);
            if let Some(commit) = light_ready.commit_index() {
                debug_assert!(
                    commit >= self.hard_state.commit,
                    "the commit index went back to {commit}"
                );
                self.hard_state.commit = commit;
            }
            messages.extend(light_ready.take_messages());
            for message in messages {
                self.send(message, &mut output);
            }
            self.take_committed(&mut output, &light_ready.take_committed_entries());
        }
        if self.commits.needs_append() {
            writer.save(self.hard_state, &[])?;
            self.commits.append_returned(self.hard_state.commit);
            self.commits.append_saved(self.hard_state.commit);
            self.commits.release(&mut output.committed);
        }
        self.after_step();
        Ok(output)
    }

    fn begin_output(&mut self) -> Output {
        if self.is_leader() && self.committed_in_term() {
            for message in self.reads.take_postponed() {
                // raft-rs never returns an error from this call. If the message cannot be sent, it is dropped.
                let _ = self.raw.raft.step(message);
            }
        }
        // Return the snapshot only after raft-rs has been told that the snapshot is on disk (see `persisted`), because
        // the caller applies the snapshot immediately.
        let persisted = self.raw.raft.raft_log.persisted;
        let snapshot = self.installed.take_if(|mark| mark.index <= persisted);
        let mut output = Output { snapshot, ..Output::default() };
        let first_unsynced = self.unsynced.front().map_or(u64::MAX, |first| first.number);
        while let Some((number, _)) = self.held_messages.front()
            && *number < first_unsynced
        {
            let (_, message) =
                self.held_messages.pop_front().expect("the queue's front was just checked");
            self.send(message, &mut output);
        }
        self.commits.release(&mut output.committed);
        output
    }

    fn take_ready(&mut self, ready: &mut Ready, output: &mut Output) {
        if let Some(soft) = ready.ss() {
            output.soft_state = Some(SoftState {
                leader: MemberId::new(soft.leader_id),
                role: role(soft.raft_state),
            });
        }
        if let Some(state) = ready.hs() {
            let before = self.hard_state;
            let current = hard_state_from_raft(state);
            assert!(current.term >= before.term, "the term went back: {before:?}, {current:?}");
            assert!(
                current.commit >= before.commit,
                "the commit index went back: {before:?}, {current:?}"
            );
            assert!(
                current.term > before.term || before.vote == 0 || current.vote == before.vote,
                "a second vote in one term: {before:?}, {current:?}"
            );
            self.hard_state = current;
        }
        self.take_committed(output, &ready.take_committed_entries());
        for state in ready.take_read_states() {
            output.read_states.extend(self.reads.to_read_state(&state));
        }
    }

    /// Adds the new entries to the log in memory. Returns the append, if something must be written.
    fn take_append(&mut self, ready: &mut Ready) -> Option<Append> {
        let must_sync = ready.must_sync();
        let snapshot = Some(ready.snapshot()).filter(|snapshot| !snapshot.is_empty());
        let snapshot = snapshot.map(|snapshot| mark_from_raft(snapshot.get_metadata()));
        let store = self.raw.mut_store();
        if let Some(mark) = &snapshot {
            store.restart_after(mark.index, mark.term);
            self.commits.restart_after(mark.index);
        }
        let new = ready.take_entries();
        let replaces = new.first().is_some_and(|first| first.index <= store.last());
        assert!(must_sync || new.is_empty() && snapshot.is_none(), "new entries need a sync");
        let entries: Vec<Entry> = new.iter().map(entry_from_raft).collect();
        store.append(new);
        let becomes_sole_voter = self.commits_removal_of_other_voter();
        if !must_sync && !becomes_sole_voter {
            return None;
        }
        let vote = (self.hard_state.term, self.hard_state.vote);
        let blocks_messages =
            snapshot.is_some() || vote != self.appended_term_vote || becomes_sole_voter;
        self.appended_term_vote = vote;
        Some(self.issue_append(snapshot, entries, blocks_messages, replaces))
    }

    /// Whether the next append is the first to record that the only other voter's removal is committed.
    fn commits_removal_of_other_voter(&self) -> bool {
        let Some(entry) = self.commits.unrecorded_change() else { return false };
        let Ok(change) = ConfChange::decode(entry.data.clone()) else { return false };
        let voters = self.raw.raft.prs().conf().voters().ids();
        change.kind == ConfChangeKind::RemoveNode
            && change.node_id != self.config.id.get()
            && voters.len() == 2
            && voters.contains(change.node_id)
            && voters.contains(self.config.id.get())
    }

    /// Creates the next append and tracks it as unsynced.
    fn issue_append(
        &mut self,
        snapshot: Option<SnapshotMark>,
        entries: Vec<Entry>,
        blocks_messages: bool,
        replaces: bool,
    ) -> Append {
        self.appends += 1;
        let number = self.appends;
        let hard_state = self.hard_state;
        debug_assert!(hard_state.commit <= self.last_index(), "{hard_state:?} is beyond the log");
        self.commits.append_returned(hard_state.commit);
        self.unsynced.push_back(UnsyncedAppend {
            number,
            ready: self.last_ready,
            commit: hard_state.commit,
            last_index: self.last_index(),
            since: self.now,
            blocks_messages,
            has_entries: !entries.is_empty(),
            replaces,
            snapshot: snapshot.clone(),
        });
        Append { number, snapshot, hard_state, entries }
    }

    fn take_committed(&mut self, output: &mut Output, entries: &[eraftpb::Entry]) {
        let last = entries.last().map_or(0, |last| last.index);
        let log = &self.raw.raft.raft_log;
        assert!(last <= log.committed, "entry {last} would be applied before it is committed");
        assert!(last <= log.persisted, "entry {last} would be applied before it is on disk");
        self.commits.add(entries.iter().map(entry_from_raft), &mut output.committed);
    }

    fn send_or_hold(
        &mut self,
        messages: impl Iterator<Item = eraftpb::Message>,
        output: &mut Output,
    ) {
        let blocks_messages = self.unsynced.iter().any(|append| append.blocks_messages);
        let newest = self.unsynced.back().map(|append| append.number);
        for message in messages {
            self.acknowledged = acknowledgement(&message).or(self.acknowledged);
            let must_wait = match message.get_msg_type() {
                MessageType::MsgPropose
                | MessageType::MsgReadIndex
                | MessageType::MsgTransferLeader => false,
                MessageType::MsgHeartbeatResponse
                | MessageType::MsgAppend
                | MessageType::MsgHeartbeat
                | MessageType::MsgSnapshot
                | MessageType::MsgTimeoutNow
                | MessageType::MsgReadIndexResp => blocks_messages,
                _ => true,
            };
            match newest.filter(|_| must_wait) {
                Some(number) => self.hold(number, message),
                None => self.send(message, output),
            }
        }
    }

    /// Holds `message` back until append `number` is on disk. If an equivalent message is waiting for the same append,
    /// only one of the two is kept. Otherwise the responses would pile up on a follower whose disk hangs, because the
    /// leader repeats its requests.
    fn hold(&mut self, number: u64, message: eraftpb::Message) {
        let mut same_append =
            self.held_messages.iter_mut().rev().take_while(|(other, _)| *other == number);
        match same_append.find(|(_, held)| is_superseded_by(held, &message)) {
            // The new response is for an old append, and the held response already acknowledges a higher index.
            Some((_, held)) if !message.reject && message.index < held.index => {}
            Some((_, held)) => *held = message,
            None => self.held_messages.push_back((number, message)),
        }
    }

    fn send(&mut self, mut message: eraftpb::Message, output: &mut Output) {
        if !self.withhold_promises(&mut message) {
            return;
        }
        match message.get_msg_type() {
            MessageType::MsgReadIndexResp => self.reads.restore_context(&mut message),
            MessageType::MsgHeartbeat if self.config.fast_failover => {
                message.reject_hint = message::MARK;
            }
            MessageType::MsgHeartbeatResponse if self.config.avoids_leadership => {
                message.reject_hint = message::MARK;
            }
            _ => {}
        }
        self.write_fitness_fields(&mut message);
        self.write_replicated_index(&mut message);
        self.flow.on_sent(&message);
        output.messages.push(message::to_wire(message));
    }
}

/// Removes each empty append that is followed by an append with entries to the same follower. The later append carries
/// the commit index too.
fn drop_redundant_appends(messages: &mut Vec<eraftpb::Message>) {
    let mut later_appends: Vec<(u64, u64)> = Vec::new();
    for at in (0..messages.len()).rev() {
        let message = &messages[at];
        if message.get_msg_type() != MessageType::MsgAppend {
            continue;
        }
        let to = message.to;
        let index = message.index;
        if !message.entries.is_empty() {
            later_appends.push((to, index));
        } else if later_appends.iter().any(|append| append.0 == to && append.1 >= index) {
            messages.remove(at);
        }
    }
}

/// Whether `message` supersedes `held`, provided that the index of `message` is not lower. A heartbeat response that
/// acknowledges a read also acknowledges all earlier reads, so it must not be replaced by a response that acknowledges
/// no read.
fn is_superseded_by(held: &eraftpb::Message, message: &eraftpb::Message) -> bool {
    let identity = |message: &eraftpb::Message| {
        let has_read = !message.context.is_empty();
        (message.get_msg_type(), message.to, message.term, message.reject, has_read)
    };
    let repeats = matches!(
        message.get_msg_type(),
        MessageType::MsgAppendResponse
            | MessageType::MsgHeartbeat
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestPreVoteResponse
    );
    repeats && identity(held) == identity(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the positions of the messages that are kept. Each input is a type, a receiver, an index and an entry
    /// count.
    fn sent(specs: &[(MessageType, u64, u64, usize)]) -> Vec<u64> {
        let message = |(&(msg_type, to, index, entries), commit)| eraftpb::Message {
            msg_type,
            to,
            index,
            entries: vec![eraftpb::Entry::default(); entries].into(),
            commit,
            ..eraftpb::Message::default()
        };
        let mut messages = specs.iter().zip(0..).map(message).collect();
        drop_redundant_appends(&mut messages);
        messages.iter().map(|message| message.commit).collect()
    }

    #[test]
    fn empty_append_is_dropped_only_if_followed_by_entries_for_the_same_follower() {
        use MessageType::{MsgAppend, MsgHeartbeat};
        assert_eq!(sent(&[(MsgAppend, 2, 5, 0), (MsgAppend, 2, 5, 1)]), [1]);
        assert_eq!(sent(&[(MsgAppend, 2, 5, 1), (MsgAppend, 2, 6, 0)]), [0, 1]);
        assert_eq!(sent(&[(MsgAppend, 2, 5, 0), (MsgAppend, 3, 5, 1)]), [0, 1]);
        assert_eq!(sent(&[(MsgAppend, 2, 5, 0), (MsgAppend, 2, 4, 1)]), [0, 1]);
        assert_eq!(sent(&[(MsgHeartbeat, 2, 0, 0), (MsgAppend, 2, 5, 1)]), [0, 1]);
    }
}
