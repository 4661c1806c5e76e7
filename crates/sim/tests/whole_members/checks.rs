//! What must hold in every run, and the simple models: the history of all keys, and how long leases must live.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use etched_mvcc::KvHash;
use etched_proto::mvccpb::{Event, KeyValue, event::EventType};
use prost::Message as _;

use crate::host::ELECTION_TIMEOUT;
use crate::requests::TTL_MAX;
use crate::state::{Effect, LeaseEffect};

/// Totals of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Outcome {
    /// Entries, each once.
    pub(crate) entries: u64,
    /// Revisions of the store.
    pub(crate) revisions: u64,
    /// Requests whose clients got an answer.
    pub(crate) answers: u64,
    pub(crate) reads: u64,
    pub(crate) renewals: u64,
    /// Leases that were revoked because they expired.
    pub(crate) expired: u64,
    /// Events that watches got.
    pub(crate) events: u64,
    /// Progress notifications.
    pub(crate) progress: u64,
    /// Watches that a compaction ended.
    pub(crate) canceled: u64,
    pub(crate) compactions: u64,
    /// Crashes of all kinds.
    pub(crate) crashes: u64,
    /// Those that came in the middle of the disk's work.
    pub(crate) interrupted: u64,
    /// Those that lost all unsynced data.
    pub(crate) power_losses: u64,
    /// Those that lost a part of it.
    pub(crate) torn: u64,
    pub(crate) pauses: u64,
    pub(crate) partitions: u64,
    pub(crate) lost_messages: u64,
    /// Snapshots that were sent with more data than their message says.
    pub(crate) snapshots_ahead: u64,
    /// Snapshots that replaced the store of a member.
    pub(crate) snapshots: u64,
    pub(crate) defragmentations: u64,
    /// Membership changes.
    pub(crate) changes: u64,
    /// Over all that happened.
    pub(crate) trace: u64,
}

impl Outcome {
    /// Adds the totals of another run.
    pub(crate) fn add(&mut self, other: &Self) {
        self.entries += other.entries;
        self.revisions += other.revisions;
        self.answers += other.answers;
        self.reads += other.reads;
        self.renewals += other.renewals;
        self.expired += other.expired;
        self.events += other.events;
        self.progress += other.progress;
        self.canceled += other.canceled;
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
        self.changes += other.changes;
    }
}

/// The models, and what the first member had at each index.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    effects: BTreeMap<u64, u64>,
    answers: BTreeMap<u64, u64>,
    states: BTreeMap<u64, u64>,
    hashes: BTreeMap<(i64, i64), u32>,
    /// The events of each revision.
    history: BTreeMap<i64, Vec<Event>>,
    pub(crate) compacted: i64,
    /// Index of the last entry whose client got an answer.
    pub(crate) acknowledged: u64,
    /// The highest revision that a client has seen.
    pub(crate) seen: i64,
    /// The time before which each lease must not expire.
    leases: BTreeMap<i64, Duration>,
    /// Proposals to revoke expired leases.
    pub(crate) expiries: BTreeSet<u64>,
    pub(crate) outcome: Outcome,
}

impl Checks {
    /// Member `id` has applied the entry at `index`.
    pub(crate) fn applied(&mut self, id: u64, index: u64, effect: &Effect, now: Duration) {
        if let Some(answer) = effect.answer {
            let first = *self.answers.entry(index).or_insert(answer);
            assert_eq!(first, answer, "answers differ: member {id}, index {index}");
        }
        let known = self.effects.len();
        let first = *self.effects.entry(index).or_insert(effect.sum);
        assert_eq!(first, effect.sum, "members differ: member {id}, index {index}");
        if self.effects.len() == known {
            return;
        }
        self.outcome.entries += 1;
        self.outcome.trace = self.outcome.trace.rotate_left(5) ^ effect.sum;
        for (revision, record) in &effect.records {
            let kv = KeyValue::decode(record.bytes.clone()).expect("a record is a KeyValue");
            let event = match record.tombstone {
                false => Event { kv: Some(kv), ..Event::default() },
                true => {
                    let kv = KeyValue {
                        key: kv.key,
                        mod_revision: revision.main,
                        ..KeyValue::default()
                    };
                    Event { r#type: EventType::Delete as i32, kv: Some(kv), prev_kv: None }
                }
            };
            self.history.entry(revision.main).or_default().push(event);
        }
        self.outcome.revisions = self.history.len() as u64;
        if let Some(revision) = effect.compacted {
            self.compacted = revision;
            self.outcome.compactions += 1;
        }
        match effect.lease {
            Some(LeaseEffect::Granted { id, ttl }) => self.renewed(id, ttl, now),
            Some(LeaseEffect::Revoked { id }) => self.revoked(id, effect.id, now),
            None => {}
        }
    }

    /// A lease got its whole time again.
    pub(crate) fn renewed(&mut self, id: i64, ttl: i64, now: Duration) {
        let until = now + Duration::from_secs(ttl as u64);
        let before = self.leases.entry(id).or_insert(until);
        *before = until.max(*before);
    }

    fn revoked(&mut self, id: i64, request: u64, now: Duration) {
        let until = self.leases.remove(&id).unwrap_or_default();
        if self.expiries.contains(&request) {
            self.outcome.expired += 1;
            assert!(
                now >= until,
                "a live lease is revoked: {id} at {now:?}, it had time until {until:?}"
            );
        }
    }

    /// The leases that should be gone at `now`, if the last leader began at `since`.
    pub(crate) fn overdue(&self, since: Duration, now: Duration) -> Vec<i64> {
        let slack = Duration::from_secs(TTL_MAX as u64 + 3) + ELECTION_TIMEOUT;
        let is_over = |until: Duration| until.max(since) + slack < now;
        self.leases.iter().filter(|(_, until)| is_over(**until)).map(|(id, _)| *id).collect()
    }

    /// The sum over the state of member `id` at `index`.
    pub(crate) fn state(&mut self, id: u64, index: u64, sum: u64) {
        let first = *self.states.entry(index).or_insert(sum);
        assert_eq!(first, sum, "states differ: member {id}, index {index}");
    }

    /// The hash that member `id` has computed for a compaction.
    pub(crate) fn compaction_hash(&mut self, id: u64, hash: &KvHash) {
        let at = (hash.revision, hash.compact_revision);
        let first = *self.hashes.entry(at).or_insert(hash.hash);
        assert_eq!(
            first, hash.hash,
            "hashes of a compaction differ: member {id}, revision {}",
            at.0
        );
    }

    /// A client got the answer to the entry at `index`.
    pub(crate) fn answered(&mut self, index: u64, revision: i64) {
        self.acknowledged = self.acknowledged.max(index);
        self.seen = self.seen.max(revision);
        self.outcome.answers += 1;
    }

    /// A read that began when a client had seen `must_see` is answered at `revision`.
    pub(crate) fn read(&mut self, id: u64, must_see: i64, revision: i64) {
        assert!(revision >= must_see, "a read is stale: member {id}, {revision} after {must_see}");
        self.seen = self.seen.max(revision);
        self.outcome.reads += 1;
    }

    /// The events of some keys at the revisions `from..=upto`.
    pub(crate) fn events(&self, from: i64, upto: i64, has: impl Fn(&Bytes) -> bool) -> Vec<Event> {
        if from > upto {
            return Vec::new();
        }
        let events = self.history.range(from..=upto).flat_map(|(_, events)| events);
        let matches = |event: &&Event| event.kv.as_ref().is_some_and(|kv| has(&kv.key));
        events.filter(matches).cloned().collect()
    }

    pub(crate) fn last_revision(&self) -> i64 {
        self.history.last_key_value().map_or(1, |(revision, _)| *revision)
    }
}
