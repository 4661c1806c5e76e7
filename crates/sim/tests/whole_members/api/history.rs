//! The true history of the cluster, as reported by the first member to apply each entry. Clients check their responses
//! against it.
//!
//! Revisions put all writes in one order. The calls are therefore linearizable if each response matches the history at
//! its revision, and that revision is at least as high as any that a client had seen before the call began.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etched_member::raft::stepped::Journal;
use etched_proto::etcdserverpb::{InternalRaftRequest, ResponseHeader};
use etched_proto::mvccpb::event::EventType;
use etched_proto::mvccpb::{Event, KeyValue};
use etched_wal::EntryKind;
use prost::Message as _;
use tokio::time::Instant;

/// The name of the user, and of the role, whose permissions change during a run.
pub(super) const GUEST: &str = "guest";
/// The prefix of the keys that the guest may use while it has its rights.
pub(super) const SECRETS: &str = "s/";
/// The prefix of the other ordinary keys. Each value under these two prefixes begins with a unique number and a colon.
pub(super) const KEYS: &str = "k/";
/// The prefix of the keys that bursts write. Their values are numbered too.
pub(super) const BULK: &str = "b/";

/// A range of keys, as in a request.
#[derive(Debug, Clone)]
pub(super) struct Span {
    pub(super) key: Bytes,
    pub(super) end: Bytes,
}

impl Span {
    pub(super) fn key(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), end: Bytes::new() }
    }

    /// `prefix` must end in a slash.
    pub(super) fn prefix(prefix: &str) -> Self {
        Self { key: prefix.to_owned().into(), end: prefix.replace('/', "0").into() }
    }

    fn contains(&self, key: &Bytes) -> bool {
        *key == self.key || (&self.key..&self.end).contains(&key)
    }
}

#[derive(Default)]
pub(super) struct Lease {
    /// The latest expiry time that a response has promised.
    promised_until: Option<Instant>,
    /// Whether the lease's client has requested its revocation.
    is_released: bool,
    pub(super) revoked: Option<Revocation>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Revocation {
    pub(super) at: Instant,
    pub(super) revision: i64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Rights {
    pub(super) is_auth_enabled: bool,
    pub(super) has_permission: bool,
    pub(super) has_role: bool,
    /// The store's revision at which the guest lost its permissions, or `None` while it has them.
    pub(super) denied_since: Option<i64>,
    /// How often the guest has regained its rights.
    grants: u64,
}

#[derive(Default)]
pub(super) struct History {
    index: u64,
    /// The events of each revision.
    events: BTreeMap<i64, Vec<Event>>,
    /// The values of each key by revision. None is a deletion.
    versions: BTreeMap<Bytes, BTreeMap<i64, Option<KeyValue>>>,
    /// When each machine first applied each revision. A machine has no entry for revisions that it received in a
    /// snapshot.
    applied_at: BTreeMap<i64, BTreeMap<usize, Instant>>,
    /// The unique numbers of the values that were written or rejected.
    values: BTreeSet<Bytes>,
    /// The highest revision that any client has seen.
    pub(super) seen: i64,
    pub(super) compacted: i64,
    pub(super) leases: BTreeMap<i64, Lease>,
    pub(super) rights: Rights,
    pub(super) password_changes: u64,
    /// The results of HashKV, by compact revision and revision.
    pub(super) hashes: BTreeMap<(i64, i64), u32>,
}

impl History {
    /// Records the entries that a machine has just applied.
    pub(super) fn record(&mut self, machine: usize, journal: Journal) {
        for (entry, error, revision) in journal.entries {
            if entry.index > self.index {
                self.index = entry.index;
                if entry.kind == EntryKind::Normal && error.is_none() {
                    self.follow(
                        InternalRaftRequest::decode(entry.data).expect("a request"),
                        revision,
                    );
                }
            }
        }
        for records in journal.records.chunk_by(|one, other| one.0.main == other.0.main) {
            let revision = records[0].0.main;
            let events: Vec<Event> = records.iter().map(crate::checks::event).collect();
            self.applied_at.entry(revision).or_default().entry(machine).or_insert(Instant::now());
            match self.events.get(&revision) {
                Some(known) => assert!(*known == events, "members differ: revision {revision}"),
                None => self.add(revision, events),
            }
        }
    }

    fn add(&mut self, revision: i64, events: Vec<Event>) {
        assert_eq!(revision, self.revision() + 1, "revisions have a gap");
        for event in &events {
            let kv = event.kv.as_ref().expect("an event has a key");
            let value = (event.r#type() == EventType::Put).then(|| kv.clone());
            if value.is_some()
                && [KEYS, SECRETS, BULK].iter().any(|it| kv.key.starts_with(it.as_bytes()))
            {
                let id = number_of(&kv.value);
                assert!(
                    self.values.insert(id.clone()),
                    "a write is doubled or was refused: {id:?}"
                );
            }
            self.versions.entry(kv.key.clone()).or_default().insert(revision, value);
        }
        self.events.insert(revision, events);
    }

    fn follow(&mut self, request: InternalRaftRequest, revision: i64) {
        if let Some(compaction) = &request.compaction {
            self.compacted = compaction.revision;
        }
        if let Some(grant) = &request.lease_grant {
            self.leases.insert(grant.id, Lease::default());
        }
        if let Some(revoke) = &request.lease_revoke {
            let lease = self.leases.get_mut(&revoke.id).expect("it was granted");
            lease.revoked = Some(Revocation { at: Instant::now(), revision });
            lease.check(revoke.id);
        }
        self.password_changes += u64::from(request.auth_user_change_password.is_some());
        let rights = &mut self.rights;
        rights.is_auth_enabled |= request.auth_enable.is_some();
        rights.has_permission |=
            request.auth_role_grant_permission.is_some_and(|it| it.name == GUEST);
        rights.has_permission &= request.auth_role_revoke_permission.is_none();
        rights.has_role |= request.auth_user_grant_role.is_some_and(|it| it.user == GUEST);
        rights.has_role &= request.auth_user_revoke_role.is_none();
        if rights.is_auth_enabled && !(rights.has_permission && rights.has_role) {
            rights.denied_since.get_or_insert(revision);
        } else if rights.denied_since.take().is_some() {
            rights.grants += 1;
        }
    }

    pub(super) fn revision(&self) -> i64 {
        self.events.last_key_value().map_or(1, |(revision, _)| *revision)
    }

    /// Checks that a response is not older than `floor`, and returns its revision.
    pub(super) fn observe(&mut self, header: Option<ResponseHeader>, floor: i64) -> i64 {
        let revision = header.expect("a response has a header").revision;
        assert!(revision <= self.revision(), "a response invents a revision: {revision}");
        assert!(revision >= floor, "a response is stale: revision {revision} after {floor}");
        self.seen = self.seen.max(revision);
        revision
    }

    /// Records that a client was told that this value was not written.
    pub(super) fn refuse(&mut self, value: &Bytes) {
        let id = number_of(value);
        assert!(self.values.insert(id.clone()), "a refused write was applied: {id:?}");
    }

    pub(super) fn get(&self, key: &Bytes, revision: i64) -> Option<KeyValue> {
        self.versions.get(key)?.range(..=revision).next_back()?.1.clone()
    }

    pub(super) fn range(&self, span: &Span, revision: i64) -> Vec<KeyValue> {
        let keys = self.versions.keys().filter(|key| span.contains(key));
        keys.filter_map(|key| self.get(key, revision)).collect()
    }

    /// The events of some keys at the revisions `from..=upto`.
    pub(super) fn events(&self, span: &Span, from: i64, upto: i64) -> Vec<Event> {
        let revisions = self.events.range(from..).take_while(|(revision, _)| **revision <= upto);
        let matches = |event: &&Event| event.kv.as_ref().is_some_and(|kv| span.contains(&kv.key));
        revisions.flat_map(|(_, events)| events).filter(matches).cloned().collect()
    }

    /// Returns the revision that deleted this generation of a key.
    pub(super) fn deletion(&self, kv: &KeyValue) -> Option<i64> {
        let mut later = self.versions[&kv.key].range(kv.create_revision..);
        later.find(|(_, value)| value.is_none()).map(|(revision, _)| *revision)
    }

    /// Returns the time at which a revision was first applied on any machine.
    pub(super) fn time_of(&self, revision: i64) -> Instant {
        *self.applied_at[&revision].values().min().expect("one has applied it")
    }

    /// The last revision that any machine had applied at `time`.
    pub(super) fn revision_at(&self, time: Instant) -> i64 {
        self.events.keys().rev().copied().find(|it| self.time_of(*it) <= time).unwrap_or(1)
    }

    pub(super) fn applied_at(&self, machine: usize, revision: i64) -> Option<Instant> {
        self.applied_at[&revision].get(&machine).copied()
    }

    /// Notes that a grant or a renewal has promised that a lease lasts until `end`.
    pub(super) fn promise(&mut self, id: i64, end: Instant) {
        let lease = self.leases.get_mut(&id).expect("a confirmed lease was granted");
        lease.promised_until = lease.promised_until.max(Some(end));
        lease.check(id);
    }

    pub(super) fn release(&mut self, id: i64) {
        self.leases.get_mut(&id).expect("it was granted").is_released = true;
    }
}

impl Lease {
    fn check(&self, id: i64) {
        if let Some((revoked, promised)) = self.revoked.zip(self.promised_until) {
            let early = promised - revoked.at;
            assert!(
                self.is_released || early.is_zero(),
                "a lease ends early: {id:x}, by {early:?}"
            );
        }
    }
}

fn number_of(value: &Bytes) -> Bytes {
    value.slice(..value.iter().position(|byte| *byte == b':').expect("a numbered value"))
}
