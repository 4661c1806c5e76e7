//! The true history of the cluster. The model computes it from the committed entries, and every member must apply each
//! entry with the model's result. Clients check their responses against it.
//!
//! The log puts all writes in one order. The calls are therefore linearizable if each response is the model's result at
//! a point of the log between the start and the end of its call.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etched_apply::error::Error;
use etched_cluster::member::Member;
use etched_member::raft::stepped::Journal;
use etched_proto::etcdserverpb::{InternalRaftRequest, ResponseHeader};
use etched_proto::mvccpb::{Event, KeyValue};
use etched_wal::{Entry, EntryKind};
use prost::Message as _;
use tokio::time::Instant;

use super::client::ServerInstance;
use super::model::{Access, Caller, Command, Model, Span, UserCommand};

/// The name of the user, and of the role, whose permissions change during a run.
pub(super) const GUEST: &str = "guest";
/// The prefix of the keys that the guest may use while it has its rights.
pub(super) const SECRETS: &str = "s/";
/// The prefix of the other ordinary keys. Each value under these two prefixes begins with a unique number and a colon.
pub(super) const KEYS: &str = "k/";
/// The prefix of the keys that bursts write. Their values are numbered too.
pub(super) const BULK: &str = "b/";
/// The highest prefix, so a deletion from here to the end of all keys spares the others. Its values are numbered too.
pub(super) const LAST: &str = "x/";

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
    /// The store's revision at which the guest lost its permissions, or `None` while it has them.
    pub(super) denied_since: Option<i64>,
    /// How often the guest has regained its rights.
    grants: u64,
}

#[derive(Default)]
pub(super) struct History {
    pub(super) model: Model,
    /// The last entry that any member has applied.
    pub(super) index: u64,
    /// The indexes that each process has reached, and when.
    progress: BTreeMap<ServerInstance, Vec<(Instant, u64)>>,
    /// The members from each index on.
    members: Vec<(u64, Vec<Member>)>,
    /// The events of each revision.
    events: BTreeMap<i64, Vec<Event>>,
    /// When each machine first applied each revision. A machine has no entry for revisions that it received in a
    /// snapshot.
    applied_at: BTreeMap<i64, BTreeMap<usize, Instant>>,
    /// The unique numbers of the values that were written or rejected.
    values: BTreeSet<Bytes>,
    /// The highest revision that any client has seen.
    pub(super) seen: i64,
    pub(super) leases: BTreeMap<i64, Lease>,
    pub(super) rights: Rights,
    pub(super) password_changes: u64,
    /// The results of HashKV, by compact revision and revision.
    pub(super) hashes: BTreeMap<(i64, i64), u32>,
}

impl History {
    /// Checks and records the entries that a process has just applied. `members` returns its members after them.
    pub(super) fn record(
        &mut self,
        instance: ServerInstance,
        journal: Journal,
        members: impl FnOnce() -> Vec<Member>,
    ) {
        let Some(last) = journal.entries.last().map(|(entry, ..)| entry.index) else { return };
        let changes_members =
            |entry: &Entry| entry.index > self.index && entry.kind != EntryKind::Normal;
        if self.members.is_empty() || journal.entries.iter().any(|entry| changes_members(&entry.0))
        {
            self.members.push((last, members()));
        }
        for (entry, error, revision) in journal.entries {
            let index = entry.index;
            if index > self.index {
                self.index = index;
                if entry.kind == EntryKind::Normal {
                    self.follow(
                        index,
                        InternalRaftRequest::decode(entry.data)
                            .expect("the entry decodes as a request"),
                    );
                }
            }
            self.check_result(index, error, revision);
        }
        self.progress.entry(instance).or_default().push((Instant::now(), last));
        for records in journal.records.chunk_by(|left, right| left.0.main == right.0.main) {
            let revision = records[0].0.main;
            let events: Vec<Event> = records.iter().map(crate::checks::event).collect();
            let times = self.applied_at.entry(revision).or_default();
            times.entry(instance.machine).or_insert(Instant::now());
            let is_expected = self.events.get(&revision) == Some(&events);
            assert!(is_expected, "a member's events differ from the model: revision {revision}");
        }
    }

    fn check_result(&self, index: u64, error: Option<Error>, revision: i64) {
        let logged =
            self.model.entries_after(index - 1).first().filter(|entry| entry.index == index);
        let command = logged.map(|entry| &entry.command);
        if let Some(logged) = logged {
            let expected = logged.result.as_ref().err().copied();
            assert_eq!(error, expected, "an entry's result differs from the model: {command:?}");
        }
        let expected = self.model.states_since(index)[0].revision;
        assert_eq!(revision, expected, "an entry's revision differs from the model: {command:?}");
    }

    fn follow(&mut self, index: u64, mut request: InternalRaftRequest) {
        let header = request.header.take().unwrap_or_default();
        let Some(command) = Command::from_entry(request) else { return };
        let caller = Caller { name: &header.username, revision: header.auth_revision };
        let Ok(events) = self.model.apply(index, caller, command.clone()) else { return };
        let revision = self.revision();
        if !events.is_empty() {
            self.events.insert(revision, events);
        }
        for id in value_ids(&command) {
            assert!(
                self.values.insert(id.clone()),
                "a write is applied twice or after its rejection: {id:?}"
            );
        }
        match command {
            Command::Grant { id, .. } => _ = self.leases.insert(id, Lease::default()),
            Command::Revoke(id) => {
                let lease = self.leases.get_mut(&id).expect("the lease was granted");
                lease.revoked = Some(Revocation { at: Instant::now(), revision });
                lease.check(id);
            }
            Command::Users(change) => self.follow_rights(&change),
            _ => {}
        }
    }

    fn follow_rights(&mut self, change: &UserCommand) {
        self.password_changes += u64::from(*change == UserCommand::ChangePassword(GUEST.into()));
        let state = self.model.current();
        let rights = &mut self.rights;
        rights.is_auth_enabled = state.users.is_enabled;
        let is_permitted = state.users.permits(GUEST, Access::Read, &Span::prefix(SECRETS));
        if rights.is_auth_enabled && !is_permitted {
            rights.denied_since.get_or_insert(state.revision);
        } else if rights.denied_since.take().is_some() {
            rights.grants += 1;
        }
    }

    pub(super) fn revision(&self) -> i64 {
        self.model.current().revision
    }

    pub(super) fn compacted(&self) -> i64 {
        self.model.current().compacted
    }

    /// The last entry that a process had applied before `time`. A snapshot or a restart may have brought it further.
    pub(super) fn known_at(&self, instance: ServerInstance, time: Instant) -> u64 {
        let steps = self.progress.get(&instance).map_or(&[][..], Vec::as_slice);
        steps[..steps.partition_point(|(at, _)| *at < time)].last().map_or(0, |(_, index)| *index)
    }

    /// The last entry that any member had applied before `time`.
    pub(super) fn index_at(&self, time: Instant) -> u64 {
        self.progress
            .keys()
            .map(|instance| self.known_at(*instance, time))
            .max()
            .unwrap_or_default()
    }

    /// The lists of members at `index` and later.
    pub(super) fn members_since(&self, index: u64) -> impl Iterator<Item = &[Member]> {
        let first = self.members.partition_point(|(from, _)| *from <= index).saturating_sub(1);
        self.members[first..].iter().map(|(_, members)| &members[..])
    }

    /// Whether a revision has deleted a key and put it again.
    pub(super) fn has_recreated_key(&self, revision: i64) -> bool {
        let events = self.events.get(&revision).into_iter().flatten();
        let mut keys = BTreeSet::new();
        !events.flat_map(|event| &event.kv).all(|kv| keys.insert(&kv.key))
    }

    /// Checks that a response is not older than `floor`, and returns its revision.
    pub(super) fn observe(&mut self, header: Option<ResponseHeader>, floor: i64) -> i64 {
        let revision = header.expect("a response has a header").revision;
        assert!(revision <= self.revision(), "a response has a future revision: {revision}");
        assert!(revision >= floor, "a response is stale: revision {revision} after {floor}");
        self.seen = self.seen.max(revision);
        revision
    }

    /// Records that a client was told that this write has had no effect.
    pub(super) fn refuse(&mut self, command: &Command) {
        for id in value_ids(command) {
            assert!(self.values.insert(id.clone()), "a refused write was applied: {id:?}");
        }
    }

    pub(super) fn get(&self, key: &Bytes, revision: i64) -> Option<KeyValue> {
        self.model.versions.get(key, revision)
    }

    pub(super) fn range(&self, span: &Span, revision: i64) -> Vec<KeyValue> {
        self.model.versions.range(span, revision)
    }

    /// The events of some keys at the revisions `from..=up_to`.
    pub(super) fn events(&self, span: &Span, from: i64, up_to: i64) -> Vec<Event> {
        let revisions = self.events.range(from..).take_while(|(revision, _)| **revision <= up_to);
        let matches = |event: &&Event| event.kv.as_ref().is_some_and(|kv| span.contains(&kv.key));
        revisions.flat_map(|(_, events)| events).filter(matches).cloned().collect()
    }

    /// Returns the revision that deleted this generation of a key.
    pub(super) fn deletion(&self, kv: &KeyValue) -> Option<i64> {
        self.model.versions.deletion(kv)
    }

    /// Returns the time at which a revision was first applied on any machine.
    pub(super) fn time_of(&self, revision: i64) -> Instant {
        *self.applied_at[&revision].values().min().expect("a member has applied the revision")
    }

    /// The last revision that any machine had applied at `time`.
    pub(super) fn revision_at(&self, time: Instant) -> i64 {
        self.events
            .keys()
            .rev()
            .copied()
            .find(|revision| self.time_of(*revision) <= time)
            .unwrap_or(1)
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
        self.leases.get_mut(&id).expect("the lease was granted").is_released = true;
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

/// The unique numbers of the values in all branches of a write. Locks and elections have none.
fn value_ids(command: &Command) -> Vec<Bytes> {
    let number = |value: &Bytes| Some(value.slice(..value.iter().position(|byte| *byte == b':')?));
    command.puts().into_iter().filter_map(|put| number(&put.value)).collect()
}
