//! Compares the local data with the data of the etched peers. This module both sends and handles the requests.
//!
//! ```text
//! every 400 ms: the rolling hash of the new entries ───┬─> verdict
//! once for each newly seen peer: HashKV ───────────────┘
//! ```
//! Each member judges only itself, so a member with wrong data cannot stop a healthy one.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_apply::error::Error;
use etched_mvcc::{CurrentHash, KvHash};
use etched_proto::etcdserverpb::AlarmType;
use etched_settings::Gate;
use futures_util::future::join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::hash_votes::{HashVote, HashVoteOutcome, tally};
use super::stray_leases::StrayLeases;
use crate::apply::hasher::EMPTY_STATE;
use crate::corruption::spawn_with_permit;
use crate::repair::evidence::damage::{Damage, DamageKind, DataFault};
use crate::repair::evidence::repair_state::RepairState;
use crate::repair::protocol::refusal::Refusal;
use crate::repair::protocol::{
    self, CallError, Hashed, ROLLING_HASH, RollingHash, RollingRequest, STORE_HASH, StoreHash,
    StoreHashRequest,
};
use crate::state::clock;
use crate::state::member::MemberState;

/// The pause before a comparison is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(400);
/// How long a lagging member waits to catch up before it responds. It polls ten times during this period.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum number of attempts for an inconclusive comparison. If members still differ after the last attempt, the
/// CORRUPT alarm is raised.
const ATTEMPTS: u32 = 8;
/// How long to wait before retrying a peer that does not support these requests. It may have been upgraded by then.
const UNSUPPORTED_TTL: Duration = Duration::from_secs(30);
/// Timeout for a store hash request. Hashing a large store takes minutes on a busy machine.
const STORE_HASH_TIMEOUT: Duration = Duration::from_mins(30);

/// Handles a peer's request for the hash of a range of entries.
pub(crate) async fn rolling_hash(repair: &RepairState, from: u64, to: u64) -> Hashed<RollingHash> {
    for _ in 0..10 {
        if repair.hashes.lock().last() >= to {
            break;
        }
        tokio::time::sleep(CATCH_UP_TIMEOUT / 10).await;
    }
    Hashed { hash: repair.hashes.lock().get(from, to), nonce: repair.nonce }
}

/// Handles a peer's request for the hash of the whole store.
///
/// # Errors
/// Fails if the hash at `revision` cannot be computed.
pub(crate) async fn store_hash(
    state: &Arc<MemberState>,
    revision: i64,
) -> Result<Hashed<StoreHash>, Refusal> {
    let hashed = hash_in_background(state, move |member, should_continue| {
        member.reader.hash_kv_while(revision, should_continue)
    });
    let (KvHash { hash, compact_revision, .. }, _) = hashed.await?;
    Ok(Hashed { hash: StoreHash { hash, compact_revision }, nonce: state.repair.nonce })
}

/// Runs `hash` on a thread with a low priority.
async fn hash_in_background<T: Send + 'static>(
    state: &Arc<MemberState>,
    hash: impl FnOnce(&MemberState, &dyn Fn() -> bool) -> Result<Option<T>, etched_mvcc::Error>
    + Send
    + 'static,
) -> Result<T, Refusal> {
    let member = Arc::clone(state);
    let work = move |is_awaited: &dyn Fn() -> bool| {
        etched_system::lower_priority();
        hash(&member, &|| is_awaited() && !member.store.flush.is_stopping())
    };
    let hashed = spawn_with_permit(&state.lifecycle, &state.repair.hash_permit, work)
        .await
        .map_err(|error| Refusal::Failed(error.to_string()))?
        .transpose();
    hashed
        .map_err(|error| Refusal::Failed(error.to_string()))?
        .flatten()
        .ok_or(Error::Stopped.into())
}

/// Runs the comparisons until the member stops.
pub(crate) async fn run(member: Arc<MemberState>) {
    if !member.config.has(Gate::SelfRepair) {
        return;
    }
    let has_joined = member.raft.replayed == 0 && member.identity.history().origin.is_none();
    let comparison = Comparison {
        member,
        has_joined,
        seen_peers: watch::Sender::default(),
        agreed: RefCell::default(),
        stray_leases: RefCell::default(),
    };
    tokio::join!(comparison.run_entry_comparisons(), comparison.run_store_comparisons());
}

/// The state shared by the entry comparisons and the store comparisons.
struct Comparison {
    member: Arc<MemberState>,
    /// Whether this process joined the cluster without data. If so, it has no data that its peers lack.
    has_joined: bool,
    /// The peers that have responded since startup.
    seen_peers: watch::Sender<BTreeSet<u64>>,
    /// The peers whose whole store has matched ours, each with the nonce of its process at the last match.
    agreed: RefCell<BTreeMap<u64, u64>>,
    stray_leases: RefCell<StrayLeases>,
}

impl Comparison {
    async fn run_entry_comparisons(&self) {
        let member = &self.member;
        let mut from = member.repair.hashes.lock().last();
        let mut unsupported = BTreeMap::new();
        loop {
            let to = member.repair.hashes.lock().last();
            unsupported.retain(|_, since| clock::since(*since) < UNSUPPORTED_TTL);
            let is_known = |id: &u64| {
                *id == member.member_id.get()
                    || self.seen_peers.borrow().contains(id)
                    || unsupported.contains_key(id)
            };
            let is_due = to > from || !member.cluster.read().members.keys().all(is_known);
            let mut attempt = 1;
            // Retry the same range until the peers have applied it.
            while is_due && !self.compare_range((from, to), attempt, &mut unsupported).await {
                attempt += 1;
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            from = to;
            tokio::time::sleep_until(member.lifecycle.job_ticker().next_tick()).await;
        }
    }

    /// Compares the hashes of a range of entries with the peers. Returns false if the comparison must be retried.
    async fn compare_range(
        &self,
        (from, to): (u64, u64),
        attempt: u32,
        unsupported: &mut BTreeMap<u64, Instant>,
    ) -> bool {
        let member = &self.member;
        // Until this member is published, a fork in the history may not be visible yet.
        let is_published = member.lifecycle.is_published();
        let own = member.repair.hashes.lock().get(from, to);
        let request = RollingRequest {
            caller: member.identity.as_caller(),
            history: member.identity.history(),
            from,
            to,
        };
        let endpoint = (ROLLING_HASH, member.config.election_timeout + CATCH_UP_TIMEOUT);
        let mut hashes =
            vec![(member.member_id.get(), Hashed { hash: own, nonce: member.repair.nonce })];
        for (id, response) in self
            .request_hashes::<RollingHash>(|id| !unsupported.contains_key(&id), endpoint, &request)
            .await
        {
            match response {
                Ok(hashed) => {
                    self.seen_peers.send_if_modified(|seen| seen.insert(id));
                    if is_published && hashed.hash.state.is_some() {
                        member.repair.applied.lock().insert(id, to);
                    }
                    // Stores that were never written are trivially equal. A peer that has restarted counts as agreeing
                    // again only once its hashes match.
                    let was_equal =
                        own.state == Some(EMPTY_STATE) || self.agreed.borrow().contains_key(&id);
                    if was_equal
                        && own.state.is_some()
                        && hashed.hash.without_leases == own.without_leases
                    {
                        self.agreed.borrow_mut().insert(id, hashed.nonce);
                    }
                    hashes.push((id, hashed));
                }
                Err(CallError::Unsupported) => _ = unsupported.insert(id, clock::now()),
                Err(CallError::Failed(_)) => {}
            }
        }
        self.stray_leases.borrow_mut().exclude(&mut hashes);
        let parts: [fn(&RollingHash) -> Option<u32>; 2] = [|hash| hash.state, |hash| hash.changes];
        let votes = parts.into_iter().filter(|part| part(&own).is_some()).map(|part| {
            hashes
                .iter()
                .filter_map(|(id, reply)| Some(self.vote(*id, reply.nonce, part(&reply.hash)?)))
                .collect()
        });
        hashes.len() == 1
            || self.conclude(&votes.collect::<Vec<_>>(), attempt, &format!("at index {to}"))
    }

    /// Compares the whole store each time a new peer is seen.
    async fn run_store_comparisons(&self) {
        let mut seen_peers = self.seen_peers.subscribe();
        self.member.lifecycle.published().await;
        while seen_peers.changed().await.is_ok() {
            for attempt in 1..=ATTEMPTS {
                let seen = seen_peers.borrow_and_update().clone();
                if self.compare_store(&seen, attempt).await {
                    break;
                }
                tokio::time::sleep(RETRY_INTERVAL * attempt).await;
            }
        }
    }

    /// Compares the hash of the whole store with the peers in `seen`. Returns false if the comparison must be retried.
    async fn compare_store(&self, seen: &BTreeSet<u64>, attempt: u32) -> bool {
        let state = &self.member;
        let own = hash_in_background(state, |member, should_continue| {
            member.reader.hash_now(should_continue)
        })
        .await;
        // If the store has no keys, healthy members can have different hashes.
        let Ok(CurrentHash { hash: own, has_live_keys: true }) = own else { return true };
        let caller = state.identity.as_caller();
        let history = state.identity.history();
        let request = StoreHashRequest { caller, history, revision: own.revision };
        let mut votes = vec![self.vote(state.member_id.get(), state.repair.nonce, own.hash)];
        for (id, response) in self
            .request_hashes::<StoreHash>(
                |id| seen.contains(&id),
                (STORE_HASH, STORE_HASH_TIMEOUT),
                &request,
            )
            .await
        {
            if let Ok(Hashed { hash, nonce }) = response
                && hash.compact_revision == own.compact_revision
            {
                votes.push(self.vote(id, nonce, hash.hash));
                if hash.hash == own.hash {
                    self.agreed.borrow_mut().insert(id, nonce);
                }
            }
        }
        let is_complete =
            votes.len() > seen.len() && votes.iter().all(|vote| vote.hash == own.hash);
        is_complete || self.conclude(&[votes], attempt, &format!("at revision {}", own.revision))
    }

    fn vote(&self, member_id: u64, nonce: u64, hash: u32) -> HashVote {
        let has_agreed = self.agreed.borrow().get(&member_id) == Some(&nonce);
        HashVote { member_id, hash, has_agreed: has_agreed || self.has_joined }
    }

    /// Tallies the votes on the local member's data, and acts on the verdict. Returns whether the comparison is
    /// finished.
    fn conclude(&self, ballots: &[Vec<HashVote>], attempt: u32, position: &str) -> bool {
        let state = &self.member;
        let voters = state.cluster.members().into_iter().filter(|member| !member.is_learner);
        let voters = voters.map(|member| member.id).collect();
        let verdict = ballots
            .iter()
            .map(|votes| tally(votes, &voters))
            .max()
            .unwrap_or(HashVoteOutcome::Agreed);
        let differing =
            ballots.iter().flat_map(|votes| votes.iter().filter(|vote| vote.hash != votes[0].hash));
        let differing: BTreeSet<String> =
            differing.map(|vote| format!("{:x}", vote.member_id)).collect();
        let reason = || format!("its data differ from those of a quorum of the members {position}");
        match verdict {
            HashVoteOutcome::Agreed if !differing.is_empty() => {
                tracing::warn!("peer-ids" = ?differing, "other members have different data {position}; a quorum agrees with this one");
            }
            HashVoteOutcome::Outvoted => state.stop_for(DataFault::Outvoted(reason())),
            HashVoteOutcome::Diverged => state.stop_for(DataFault::Damage(Damage {
                kind: DamageKind::Divergence,
                reason: reason(),
            })),
            HashVoteOutcome::Split if attempt >= ATTEMPTS => {
                tracing::error!("peer-ids" = ?differing, "members have different data {position}, and no quorum agrees");
                state.alarms.raise_alarm_for(0, AlarmType::Corrupt);
            }
            HashVoteOutcome::Split | HashVoteOutcome::Unknown => return attempt >= ATTEMPTS,
            HashVoteOutcome::Agreed => {}
        }
        true
    }

    /// Sends `request` concurrently to every peer for which `should_ask` returns true.
    async fn request_hashes<T: DeserializeOwned>(
        &self,
        should_ask: impl Fn(u64) -> bool,
        (path, timeout): (&str, Duration),
        request: &impl Serialize,
    ) -> Vec<(u64, Result<Hashed<T>, CallError>)> {
        let state = &self.member;
        let mut members = self.member.cluster.members();
        members.retain(|member| !member.has_id(state.member_id) && should_ask(member.id));
        let requests = members.iter().map(|member| async {
            (
                member.id,
                protocol::call(
                    &state.identity.client_for(member.id),
                    &member.peer_urls,
                    path,
                    request,
                    timeout,
                )
                .await,
            )
        });
        join_all(requests).await
    }
}
