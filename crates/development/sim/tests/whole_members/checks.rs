//! The first kind of check: safety, which holds at every step, whatever the faults and settings. It uses two simple
//! models: the history of all keys, and the minimum lifetimes of leases.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_consensus::{Entry, EntryKind};
use etched_member::raft::stepped::Journal;
use etched_mvcc::{KvHash, Record, Revision};
use etched_proto::etcdserverpb::{InternalRaftRequest, LeaseCheckpoint};
use etched_proto::mvccpb::{Event, KeyValue, event::EventType};
use prost::Message as _;

use crate::exemptions::Exemption;
use crate::state::Checksum;
use crate::sum::Sum;

/// The lowest id that members use for their internal requests. Simulated clients use lower ids.
const INTERNAL_REQUEST_ID_MIN: u64 = 1 << 48;

/// Totals of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Outcome {
    /// Distinct entries.
    pub(crate) entries: u64,
    /// Revisions of the store.
    pub(crate) revisions: u64,
    /// Requests whose clients got a response.
    pub(crate) responses: u64,
    pub(crate) reads: u64,
    pub(crate) renewals: u64,
    /// Leases that were revoked because they expired.
    pub(crate) expired: u64,
    /// Events delivered to watches.
    pub(crate) events: u64,
    /// Progress notifications.
    pub(crate) progress: u64,
    /// Watches that were canceled by a compaction.
    pub(crate) canceled: u64,
    /// Watch streams that were closed when authentication was enabled.
    pub(crate) closed: u64,
    /// Entries with lease checkpoints.
    pub(crate) checkpoints: u64,
    pub(crate) compactions: u64,
    /// Crashes of all kinds.
    pub(crate) crashes: u64,
    /// Crashes that interrupted a disk operation.
    pub(crate) interrupted: u64,
    /// Crashes that lost all unsynced data.
    pub(crate) power_losses: u64,
    /// Crashes that lost some unsynced data.
    pub(crate) torn: u64,
    pub(crate) pauses: u64,
    pub(crate) partitions: u64,
    pub(crate) lost_messages: u64,
    /// Snapshots whose data were ahead of the index in their raft message.
    pub(crate) snapshots_ahead: u64,
    /// Snapshots that replaced a member's database.
    pub(crate) snapshots: u64,
    pub(crate) defragmentations: u64,
    /// Damaged databases that were replaced.
    pub(crate) repairs: u64,
    /// Membership changes.
    pub(crate) changes: u64,
    /// Starts with `--force-new-cluster`.
    pub(crate) forced: u64,
    /// Injected faults that made a disk slow, hung or full.
    pub(crate) disk_faults: u64,
    /// Requests that had to complete within a time limit.
    pub(crate) timed: u64,
    /// A checksum over everything that happened.
    pub(crate) trace: u64,
}

impl Outcome {
    /// Adds the totals of another run.
    pub(crate) fn add(&mut self, other: &Self) {
        self.entries += other.entries;
        self.revisions += other.revisions;
        self.responses += other.responses;
        self.reads += other.reads;
        self.renewals += other.renewals;
        self.expired += other.expired;
        self.events += other.events;
        self.progress += other.progress;
        self.canceled += other.canceled;
        self.closed += other.closed;
        self.checkpoints += other.checkpoints;
        self.compactions += other.compactions;
        self.crashes += other.crashes;
        self.interrupted += other.interrupted;
        self.power_losses += other.power_losses;
        self.torn += other.torn;
        self.pauses += other.pauses;
        self.partitions += other.partitions;
        self.lost_messages += other.lost_messages;
        self.snapshots_ahead += other.snapshots_ahead;
        self.snapshots += other.snapshots;
        self.defragmentations += other.defragmentations;
        self.repairs += other.repairs;
        self.changes += other.changes;
        self.forced += other.forced;
        self.disk_faults += other.disk_faults;
        self.timed += other.timed;
    }
}

/// The models, and the reference results. For each index, the first member to reach it provides the reference.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    effects: BTreeMap<u64, u64>,
    states: BTreeMap<u64, Checksum>,
    /// The member that was elected in each term.
    leaders: BTreeMap<u64, u64>,
    /// The process that acted as the leader of each term: how many times its machine had started a member.
    leader_incarnations: BTreeMap<u64, u64>,
    /// The members that have applied their own removal, and whether each was the leader at that time.
    pub(crate) removed: BTreeMap<u64, bool>,
    hashes: BTreeMap<(i64, i64), u32>,
    /// The events of each revision.
    history: BTreeMap<i64, Vec<Event>>,
    pub(crate) compacted: i64,
    /// An upper bound on the indexes of all entries whose clients have received a response.
    pub(crate) acknowledged: u64,
    /// The highest revision that a client has seen.
    pub(crate) seen: i64,
    leases: BTreeMap<i64, Lease>,
    /// The ids of all applied requests.
    requests: BTreeSet<u64>,
    /// Whether the members' complete states are compared at every eighth index. Tests with a lot of data disable this,
    /// because it takes too long.
    pub(crate) compares_states: bool,
    /// The minimum lease TTL. Shorter TTLs are raised to this value.
    pub(crate) min_ttl: i64,
    pub(crate) outcome: Outcome,
}

/// The model of one lease id, which may be granted several times.
#[derive(Debug, Clone, Copy, Default)]
struct Lease {
    /// The earliest time at which the lease may expire. `None` while the lease does not exist.
    until: Option<Duration>,
    /// The number of grants and revocations so far.
    changes: u64,
    /// When the lease was revoked, if its last change was an expiry.
    expired: Option<Duration>,
    /// Whether a renewal has been confirmed since the grant.
    is_renewed: bool,
}

/// A renewal that a client has sent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SentRenewal {
    id: i64,
    at: Duration,
    /// The value of [`Lease::changes`] when the renewal was sent.
    changes: u64,
}

/// What a linearizable read must include.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SentRead {
    /// The last entry that any member had applied. A serializable read could have shown it.
    index: u64,
    /// The highest revision that any client had seen.
    revision: i64,
}

impl Checks {
    /// Checks that no other member was elected in `term`.
    pub(crate) fn elected(&mut self, id: u64, term: u64) {
        let first = *self.leaders.entry(term).or_insert(id);
        assert_eq!(first, id, "a term has two leaders: {term}");
    }

    /// Records that member `id` has applied its own removal, in `term` or earlier.
    pub(crate) fn left(&mut self, id: u64, term: u64) {
        let has_led = self.leaders.get(&term) == Some(&id);
        self.removed.entry(id).or_insert(has_led);
    }

    /// Checks that only one process sends or commits entries as the leader of `term`. A sole voter that crashes before
    /// its vote is on disk wins the same term again, which is safe only if the first process has done neither.
    pub(crate) fn acts_as_leader(&mut self, id: u64, incarnation: u64, term: u64) {
        self.elected(id, term);
        let first = *self.leader_incarnations.entry(term).or_insert(incarnation);
        assert_eq!(first, incarnation, "two processes lead one term: member {id}, term {term}");
    }

    /// Records and checks the entries that member `id` has applied.
    pub(crate) fn applied(&mut self, id: u64, journal: Journal, now: Duration) {
        for (entry, error, revision) in journal.entries {
            let mut sum = Sum::new(&[entry.term, revision as u64]);
            let sum = sum.add(&entry.data).text(&error).value();
            let known = self.effects.len();
            let first = *self.effects.entry(entry.index).or_insert(sum);
            assert_eq!(first, sum, "members differ: member {id}, index {}", entry.index);
            if self.effects.len() > known {
                self.outcome.entries += 1;
                self.outcome.trace = self.outcome.trace.rotate_left(5) ^ sum;
                self.follow(&entry, error, now);
            }
        }
        for records in journal.records.chunk_by(|left, right| left.0.main == right.0.main) {
            let revision = records[0].0.main;
            let events = records.iter().map(event).collect::<Vec<_>>();
            let first = self.history.entry(revision).or_insert_with(|| events.clone());
            assert!(*first == events, "records differ: member {id}, revision {revision}");
        }
        self.outcome.revisions = self.history.len() as u64;
    }

    /// Updates the models with an entry that no member has applied before.
    fn follow(&mut self, entry: &Entry, error: Option<Error>, now: Duration) {
        if entry.kind != EntryKind::Normal {
            return;
        }
        let request = InternalRaftRequest::decode(entry.data.clone());
        if let Some(id) = request
            .as_ref()
            .ok()
            .and_then(|request| request.header.as_ref())
            .map(|header| header.id)
        {
            let is_first = self.requests.insert(id);
            assert!(is_first, "a request is applied twice: {id:x}, index {}", entry.index);
        }
        if error.is_some() {
            return;
        }
        let request = request.expect("the entry decodes as a request");
        self.outcome.checkpoints += u64::from(request.lease_checkpoint.is_some());
        for checkpoint in request.lease_checkpoint.iter().flat_map(|all| &all.checkpoints) {
            self.check_checkpoint(checkpoint, now);
        }
        if let Some(compaction) = request.compaction {
            self.compacted = compaction.revision;
            self.outcome.compactions += 1;
        }
        if let Some(grant) = request.lease_grant {
            let until = now + Duration::from_secs(grant.ttl.max(self.min_ttl) as u64);
            let lease = self.leases.entry(grant.id).or_default();
            *lease = Lease { until: Some(until), changes: lease.changes + 1, ..Lease::default() };
        }
        if let Some(revoke) = request.lease_revoke {
            let has_expired =
                request.header.is_some_and(|header| header.id >= INTERNAL_REQUEST_ID_MIN);
            let id = revoke.id;
            let lease = self.leases.entry(revoke.id).or_default();
            let until = lease.until.expect("only a lease that exists is revoked");
            assert!(
                !has_expired || now >= until,
                "a live lease is revoked: {id} at {now:?}, it had time until {until:?}"
            );
            *lease = Lease {
                until: None,
                changes: lease.changes + 1,
                expired: has_expired.then_some(now),
                is_renewed: false,
            };
            self.outcome.expired += u64::from(has_expired);
        }
    }

    /// A leader that is elected now would keep the lease only for the TTL of its checkpoint.
    fn check_checkpoint(&self, checkpoint: &LeaseCheckpoint, now: Duration) {
        let LeaseCheckpoint { id, remaining_ttl } = *checkpoint;
        let renewed = self.leases.get(&id).filter(|lease| lease.is_renewed && remaining_ttl > 0);
        let Some(until) = renewed.and_then(|lease| lease.until) else { return };
        assert!(
            now + Duration::from_secs(remaining_ttl as u64) >= until,
            "a checkpoint shortens a renewed lease: {id} has {remaining_ttl} s at {now:?}, not until {until:?}"
        );
    }

    /// Forgets the entries after `index` and the revisions after `revision`, which a forced cluster replaces.
    pub(crate) fn forget_after(&mut self, index: u64, revision: i64) {
        self.effects.retain(|key, _| *key <= index);
        self.states.retain(|key, _| *key <= index);
        self.history.retain(|key, _| *key <= revision);
        self.seen = self.seen.min(revision);
    }

    /// Records that a client sends a renewal.
    pub(crate) fn send_renewal(&self, id: i64, at: Duration) -> SentRenewal {
        SentRenewal { id, at, changes: self.leases.get(&id).map_or(0, |lease| lease.changes) }
    }

    /// Checks and records the TTL that a client received for a renewal.
    pub(crate) fn renewed(&mut self, sent: SentRenewal, ttl: i64) {
        let id = sent.id;
        let until = sent.at + Duration::from_secs(ttl as u64);
        let lease = self.leases.entry(id).or_default();
        if lease.changes == sent.changes {
            assert_eq!(ttl > 0, lease.until.is_some(), "a renewal is stale: lease {id}, TTL {ttl}");
            lease.until = lease.until.map(|before| before.max(until));
            lease.is_renewed = true;
        } else if let Some(at) = lease.expired.filter(|_| lease.changes == sent.changes + 1) {
            assert!(
                ttl == 0 || at >= until,
                "a renewed lease is revoked: {id} at {at:?}, not at {until:?}"
            );
        }
        self.outcome.renewals += u64::from(ttl > 0);
    }

    /// Returns the leases that were due to expire before `before`.
    pub(crate) fn overdue(&self, before: Duration) -> Vec<i64> {
        let is_expired = |lease: &Lease| lease.until.is_some_and(|until| until < before);
        self.leases.iter().filter(|(_, lease)| is_expired(lease)).map(|(id, _)| *id).collect()
    }

    /// Checks the checksum of member `id`'s state at `index` against the other members.
    pub(crate) fn state(&mut self, id: u64, index: u64, sum: Checksum) {
        let first = *self.states.entry(index).or_insert(sum);
        assert_eq!(first.state, sum.state, "states differ: member {id}, index {index}");
        if first.empty_store != sum.empty_store {
            Exemption::HashOfEmptyStore.count();
        }
    }

    /// Checks the hash that member `id` computed for a compaction against the other members.
    pub(crate) fn compaction_hash(&mut self, id: u64, hash: &KvHash) {
        let revisions = (hash.revision, hash.compact_revision);
        let first = *self.hashes.entry(revisions).or_insert(hash.hash);
        assert_eq!(
            first, hash.hash,
            "hashes of a compaction differ: member {id}, revision {}",
            revisions.0
        );
    }

    /// Records that a client got a response from a member that had applied `index`.
    pub(crate) fn record_response(&mut self, index: u64, revision: i64) {
        self.acknowledged = self.acknowledged.max(index);
        self.seen = self.seen.max(revision);
        self.outcome.responses += 1;
    }

    /// Records that a client sends a linearizable read.
    pub(crate) fn send_read(&self) -> SentRead {
        let index = self.effects.last_key_value().map_or(0, |(index, _)| *index);
        SentRead { index, revision: self.seen }
    }

    /// Checks that a read is not stale, which member `id` has served after applying `index`.
    pub(crate) fn read(&mut self, id: u64, sent: SentRead, index: u64, revision: i64) {
        assert!(
            index >= sent.index && revision >= sent.revision,
            "a read is stale: member {id}, index {index} and revision {revision} after {sent:?}"
        );
        self.seen = self.seen.max(revision);
        self.outcome.reads += 1;
    }

    /// Returns the events at the revisions `from..=up_to` whose keys satisfy `matches_key`.
    pub(crate) fn events(
        &self,
        from: i64,
        up_to: i64,
        matches_key: impl Fn(&Bytes) -> bool,
    ) -> Vec<Event> {
        if from > up_to {
            return Vec::new();
        }
        let events = self.history.range(from..=up_to).flat_map(|(_, events)| events);
        let matches = |event: &&Event| event.kv.as_ref().is_some_and(|kv| matches_key(&kv.key));
        events.filter(matches).cloned().collect()
    }

    pub(crate) fn last_revision(&self) -> i64 {
        self.history.last_key_value().map_or(1, |(revision, _)| *revision)
    }
}

/// Converts a record to its watch event.
pub(crate) fn event((revision, record): &(Revision, Record)) -> Event {
    let kv = KeyValue::decode(record.bytes.clone()).expect("a record is a KeyValue");
    if !record.tombstone {
        return Event { kv: Some(kv), ..Event::default() };
    }
    let kv = KeyValue { key: kv.key, mod_revision: revision.main, ..KeyValue::default() };
    Event { r#type: EventType::Delete as i32, kv: Some(kv), prev_kv: None }
}
