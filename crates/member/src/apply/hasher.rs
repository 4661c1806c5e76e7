//! Updates the [rolling hashes](crate::repair::evidence::rolling) and the [history](crate::repair::evidence::history)
//! as entries are applied.

use etched_apply::error::Error;
use etched_apply::response::ApplyResponse;
use etched_authentication::Auth;
use etched_consensus::{ConfChange, ConfChangeKind, Entry, EntryKind};
use etched_mvcc::{Record, Revision};
use etched_settings::Gate;

use crate::repair::evidence::removed_members::Removal;
use crate::repair::evidence::repair_state::RepairState;
use crate::state::cluster::SharedCluster;
use crate::state::member::MemberState;

/// Computes the rolling hashes during apply.
#[derive(Debug)]
pub(crate) struct Hasher {
    is_enabled: bool,
    /// The wrapping sum of the hashed ids of all leases.
    lease_sum: u64,
    /// The revision of the auth store, or 0 while authentication is disabled.
    auth_revision: u64,
    /// The store's revision and the state hashes after each entry of the current batch.
    batch: Vec<(i64, [u32; 2])>,
    /// The term of the last entry, and whether the history contains a request from that term.
    term: (u64, bool),
}

impl Hasher {
    /// Creates a hasher for a store that has applied all entries up to `applied`.
    pub(crate) fn new(member: &MemberState, applied: u64) -> Self {
        let ids = member.leases.lessor.lock().listing().ids();
        let lease_sum = ids.into_iter().fold(0, |sum: u64, id| sum.wrapping_add(mix(id as u64)));
        let is_enabled = member.config.has(Gate::SelfRepair);
        let hasher = Self {
            is_enabled,
            lease_sum,
            auth_revision: auth_revision(&member.auth),
            batch: Vec::new(),
            term: (0, false),
        };
        member
            .repair
            .hashes
            .lock()
            .restart_at(applied, hasher.state(member.reader.current_revision()));
        hasher
    }

    /// Updates the hashed state with the result of a request. `revoked_lease` is the lease that the request tried to
    /// revoke.
    pub(crate) fn on_result(
        &mut self,
        auth: &Auth,
        response: &Result<ApplyResponse, Error>,
        revoked_lease: i64,
    ) {
        match response {
            Ok(ApplyResponse::LeaseGranted { id, .. }) => {
                self.lease_sum = self.lease_sum.wrapping_add(mix(*id as u64))
            }
            Ok(ApplyResponse::LeaseRevoked) => {
                self.lease_sum = self.lease_sum.wrapping_sub(mix(revoked_lease as u64))
            }
            Ok(ApplyResponse::Auth(_)) => self.auth_revision = auth_revision(auth),
            _ => {}
        }
    }

    /// Called after each entry.
    pub(crate) fn on_applied(&mut self, repair: &RepairState, entry: &Entry, revision: i64) {
        self.batch.push((revision, self.state(revision)));
        if self.term == (entry.term, true) {
            return;
        }
        let is_request = entry.kind == EntryKind::Normal && !entry.data.is_empty();
        let mut history = repair.history.lock();
        history.record(entry.index - 1, self.term.0, None);
        history.record(entry.index, entry.term, is_request.then(|| crc32c::crc32c(&entry.data)));
        repair.forks.compare(&history);
        self.term = (entry.term, is_request);
        repair.changed.notify_one();
    }

    /// Records a member's removal. Called before a valid membership change is applied.
    pub(crate) fn before_conf_change(
        cluster: &SharedCluster,
        repair: &RepairState,
        index: u64,
        change: &ConfChange,
    ) {
        // Removals created by `--force-new-cluster` have no request id. They are not recorded, because those members
        // are expected to rejoin.
        if change.kind != ConfChangeKind::RemoveNode || change.id == 0 {
            return;
        }
        let member_id = change.node_id;
        let replaced = serde_json::from_slice(&change.context).ok();
        let peer_urls = cluster.peer_urls(member_id).unwrap_or_default();
        let removal = Removal { index, member_id, peer_urls, replaced };
        repair.forks.forget(member_id);
        repair.removals.lock().add(removal);
        repair.changed.notify_one();
    }

    /// Adds the rolling hashes of a batch that ends at index `applied`. `records` are the new records of that batch.
    pub(crate) fn finish_batch(
        &mut self,
        cluster: &SharedCluster,
        repair: &RepairState,
        applied: u64,
        mut records: &[(Revision, Record)],
    ) {
        repair.history.lock().record(applied, self.term.0, None);
        let has_peers = self.is_enabled && cluster.read().members.len() > 1;
        let mut hashes = repair.hashes.lock();
        if !has_peers && let Some((_, state)) = self.batch.drain(..).next_back() {
            hashes.restart_at(applied, state);
        }
        for (revision, state) in self.batch.drain(..) {
            let entry_records;
            (entry_records, records) = records.split_at(
                records
                    .iter()
                    .take_while(|(record_revision, _)| record_revision.main <= revision)
                    .count(),
            );
            let hash = entry_records.iter().fold(state, |pair, (_, record)| {
                pair.map(|hash| crc32c::crc32c_append(hash, &record.bytes))
            });
            hashes.push(hash, state);
        }
        assert_eq!(hashes.last(), applied, "each entry has a hash");
    }

    /// Returns two state hashes: one that covers the set of leases, and one that does not.
    fn state(&self, revision: i64) -> [u32; 2] {
        [self.lease_sum, 0].map(|lease_sum| state(revision, self.auth_revision, lease_sum))
    }
}

/// The state hash of an empty store.
pub(crate) const EMPTY_STATE: u32 = state(1, 0, 0);

const fn state(revision: i64, auth_revision: u64, lease_sum: u64) -> u32 {
    mix(mix(revision as u64 ^ auth_revision << 40) ^ lease_sum) as u32
}

fn auth_revision(auth: &Auth) -> u64 {
    if auth.is_enabled() { auth.revision() } else { 0 }
}

/// Mixes the bits of a number. All members must compute the same result, so this function must never change.
const fn mix(number: u64) -> u64 {
    let number = (number ^ number >> 32).wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    number ^ number >> 29
}
