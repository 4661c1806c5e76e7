//! Replaces a leader whose process has exited, without waiting for the election timeout.
//!
//! ```text
//! report_down(leader) ──> forget the leader ──> pre-vote ──> the best candidate gets a quorum ──> election
//! ```
//! A follower that still hears from the leader ignores pre-votes, so a false report on a minority of members cannot
//! raise the term.
//!
//! All followers start their pre-votes at the same time. To avoid a split vote, each supports only a candidate that is
//! better than itself, and then abandons its own pre-vote. The better candidate has the longer log, with ties going to
//! the lower id. Unless the vote is split, no step depends on a timer, so this works at any network latency. After one
//! election timeout, only raft's normal rules apply.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use etched_proto::MemberId;
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::Node;

/// How long a report that a member is down stays valid. The transport repeats the report three times within this
/// period.
const DOWN_REPORT_TTL: Duration = Duration::from_millis(300);

/// Number of ticks for which a rival candidate is ignored. Two ticks span at least one full heartbeat interval.
const IGNORE_RIVAL_TICKS: usize = 2;

/// Tracks which members are down, and the state of the search for a new leader.
#[derive(Debug, Default)]
pub(crate) struct Failover {
    /// The time at which each member was last reported down. A member is removed from the map when it sends a message.
    down: BTreeMap<u64, Duration>,
    search: Option<LeaderSearch>,
    /// Ticks since a leader was found to be down, up to the election timeout.
    ticks: Option<usize>,
}

#[derive(Debug, Clone, Copy)]
struct LeaderSearch {
    /// The term of the leader that is down.
    term: u64,
    /// The better candidate to which the local member has granted its pre-vote, if any.
    supported_candidate: Option<MemberId>,
    /// The tick at which the local member first ignored a pre-vote request because it had already voted for another
    /// candidate.
    ignores_rival_since: Option<usize>,
}

impl Node {
    /// Reports that all connections to `peer` are closed, and that `peer` refuses new connections.
    pub fn report_down(&mut self, peer: MemberId) {
        if !self.config.fast_failover || self.raw.raft.prs().get(peer.get()).is_none() {
            return;
        }
        self.failover.down.insert(peer.get(), self.now);
        if !self.is_quorum_without(0) {
            // Too few voters appear to be up. A proxy between all members may be restarting, in which case the leader's
            // heartbeats will resume.
            self.failover.search = None;
            return;
        }
        let is_leader = self.leader() == Some(peer) && self.raw.raft.promotable();
        if is_leader {
            tracing::warn!(
                "leader-id" = %format!("{peer:x}"),
                "the leader has closed its connections and refuses new ones; asking the other members"
            );
            self.raw.raft.leader_id = raft::INVALID_ID;
            self.failover.search = Some(LeaderSearch {
                term: self.term(),
                supported_candidate: None,
                ignores_rival_since: None,
            });
            self.failover.ticks = Some(0);
        }
        if self.raw.raft.state != StateRole::PreCandidate {
            self.search_leader();
        }
        self.after_step();
    }

    /// Whether a leader was reported down during the last election timeout. If the report was wrong, the old leader may
    /// keep acting as leader for longer than after a normal election.
    pub const fn was_failover(&self) -> bool {
        self.failover.ticks.is_some()
    }

    pub(super) fn is_down(&self, peer: u64) -> bool {
        self.failover.down.contains_key(&peer)
    }

    pub(super) fn tick_failover(&mut self) {
        let failover = &mut self.failover;
        let now = self.now;
        failover.down.retain(|_, reported| now < *reported + DOWN_REPORT_TTL);
        let ticks = failover.ticks.map(|ticks| ticks + 1);
        failover.ticks = ticks.filter(|ticks| *ticks < self.config.election_ticks);
        if failover.ticks.is_none() {
            failover.search = None;
        }
        // Retry on every tick, because a pre-vote request may have been lost, or ignored by an etcd member.
        self.search_leader();
    }

    /// Inspects a message before raft sees it. Returns false if the message must be dropped.
    pub(super) fn passes_failover(&mut self, message: &Message) -> bool {
        self.failover.down.remove(&message.from);
        let is_next = message.term == self.term() + 1;
        if message.get_msg_type() != MessageType::MsgRequestPreVote || !is_next {
            return true;
        }
        let Some(search) = self.search() else { return true };
        if self.ignores_rival(search, message.from) {
            return false;
        }
        let log = &self.raw.raft.raft_log;
        let state = self.raw.raft.state;
        let local_log = (log.last_term(), log.last_index());
        let candidate_log = (message.log_term, message.index);
        let is_local_better = match self.may_campaign_early() || state != StateRole::Follower {
            true => {
                (local_log, Reverse(self.config.id.get())) > (candidate_log, Reverse(message.from))
            }
            false => local_log > candidate_log,
        };
        if !is_local_better {
            self.failover.search =
                Some(LeaderSearch { supported_candidate: MemberId::new(message.from), ..search });
            if state == StateRole::PreCandidate {
                self.step_down();
            }
            return true;
        }
        match state {
            // The sender may have ignored the local member's first pre-vote request, because the sender still had a
            // leader at that time.
            StateRole::PreCandidate => self.request_pre_vote(message.from),
            StateRole::Follower => self.begin_pre_vote(),
            StateRole::Candidate | StateRole::Leader => {}
        }
        // Raft itself rejects a candidate with a shorter log, and includes the commit index in the rejection.
        local_log > candidate_log || self.raw.raft.state == StateRole::Follower
    }

    /// Returns whether to ignore a pre-vote request from `rival`. A candidate that loses an election cannot tell a
    /// split vote from another candidate's victory, so it campaigns again. If the members that voted for the winner
    /// granted this new pre-vote, the loser would depose the new leader. These members therefore wait briefly for the
    /// new leader's first message.
    fn ignores_rival(&mut self, search: LeaderSearch, rival: u64) -> bool {
        let raft = &self.raw.raft;
        let ticks = self.failover.ticks.unwrap_or_default();
        let has_chosen = raft.term > search.term
            && ![raft::INVALID_ID, raft.id, rival].contains(&raft.vote)
            && !self.failover.down.contains_key(&raft.vote);
        if !has_chosen {
            return false;
        }
        let since = search.ignores_rival_since.unwrap_or(ticks);
        self.failover.search = Some(LeaderSearch { ignores_rival_since: Some(since), ..search });
        ticks < since + IGNORE_RIVAL_TICKS
    }

    /// Called after raft has handled a vote response. After a split vote, starts the next election immediately.
    pub(super) fn on_vote_response(&mut self) {
        if self.raw.raft.state == StateRole::Candidate {
            self.search_leader();
        }
    }

    /// Returns the leader search in progress, if any. Ends the search if a leader is known.
    fn search(&mut self) -> Option<LeaderSearch> {
        if self.leader().is_some() {
            self.failover.search = None;
        }
        self.failover.search
    }

    /// Begins a pre-vote, unless another candidacy may still succeed.
    fn search_leader(&mut self) {
        let Some(search) = self.search() else { return };
        let raft = &self.raw.raft;
        let supports = if raft.term > search.term {
            MemberId::new(raft.vote)
        } else {
            search.supported_candidate
        };
        let is_due = match raft.state {
            StateRole::Follower => supports.is_none_or(|candidate| self.is_down(candidate.get())),
            StateRole::PreCandidate => true,
            StateRole::Candidate => !self.is_quorum_without(raft.prs().tally_votes().1),
            StateRole::Leader => false,
        };
        if !is_due || !self.may_campaign_early() {
            return;
        }
        if raft.state != StateRole::PreCandidate {
            return self.begin_pre_vote();
        }
        for voter in self.conf_state().voters {
            self.request_pre_vote(voter);
        }
    }

    /// Whether the local member may campaign during a failover. A member that avoids leadership first waits for half an
    /// election timeout.
    fn may_campaign_early(&self) -> bool {
        !self.config.avoids_leadership
            || self.failover.ticks.is_some_and(|ticks| 2 * ticks >= self.config.election_ticks)
    }

    /// Whether the voters that are up still form a quorum if `rejections` of them vote no.
    fn is_quorum_without(&self, rejections: usize) -> bool {
        let voters = self.raw.raft.prs().conf().voters().ids();
        let reachable = voters.iter().filter(|id| !self.failover.down.contains_key(id)).count();
        reachable.saturating_sub(rejections) > voters.len() / 2
    }

    /// Starts a campaign with a pre-vote, even if `--pre-vote` is off, because the leader may be alive.
    fn begin_pre_vote(&mut self) {
        if self.raw.raft.promotable() && self.may_campaign() {
            self.raw.raft.pre_vote = true;
            // raft-rs never returns an error from this call.
            let _ = self.raw.campaign();
            self.raw.raft.pre_vote = self.config.pre_vote;
        }
    }

    /// Resends this pre-candidate's request to `to`, keeping the pre-votes already received.
    fn request_pre_vote(&mut self, to: u64) {
        let raft = &mut self.raw.raft;
        if to == raft.id {
            return;
        }
        let mut request = Message { from: raft.id, to, term: raft.term + 1, ..Message::default() };
        request.set_msg_type(MessageType::MsgRequestPreVote);
        request.log_term = raft.raft_log.last_term();
        request.index = raft.raft_log.last_index();
        (request.commit, request.commit_term) = raft.raft_log.commit_info();
        raft.msgs.push(request);
    }
}
