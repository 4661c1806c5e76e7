//! Compares this member's data with those of the other members of etched. This module has both sides.
//!
//! ```text
//! twice a second: the rolling hash of the new entries ─┬─> a quorum has another hash ──> this member is repaired
//! once for each member that it meets: HashKV ──────────┴─> they differ, and no hash has a quorum ──> alarm CORRUPT
//! ```
//! Each member judges only itself. So one with wrong data cannot stop a sound one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use etched_apply::fatal::Fatal;
use etched_cluster::member::Member;
use etched_mvcc::KvHash;
use etched_proto::etcdserverpb::AlarmType;
use etched_wal::disk::Disk;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::SELF_REPAIR;
use super::damage::{Damage, Kind};
use super::files::{Peers, RepairFiles};
use super::hasher::EMPTY_STATE;
use super::protocol::{
    self, CallError, Caller, ROLLING_HASH, RollingHash, RollingRequest, STORE_HASH, StoreHash,
    StoreHashRequest,
};
use crate::clock;
use crate::corruption::in_turn;
use crate::member_state::MemberState;
use crate::version_monitor::wait_unless_stopped;

/// The pause between two comparisons of new entries.
const INTERVAL: Duration = Duration::from_millis(400);
/// A member that is behind waits for so long before it answers, in steps of a tenth.
const BEHIND_WAIT: Duration = Duration::from_millis(200);
/// A comparison without a result is made so often. If members still differ then, the alarm is raised.
const ATTEMPTS: u32 = 8;
/// A member that does not know these requests is asked again after this time, because it may have been upgraded.
const UNSUPPORTED_FOR: Duration = Duration::from_secs(30);
/// The hash of a large store takes minutes on a busy machine.
const STORE_HASH_WAIT: Duration = Duration::from_mins(30);

/// Answers a member that compares its new entries.
pub async fn rolling_hash(shared: &MemberState, request: RollingRequest) -> RollingHash {
    let RollingRequest { caller, from, to } = request;
    if shared.cluster.read().members.contains_key(&caller.member_id) {
        let mut applied = shared.repair.applied.lock();
        let known = applied.entry(caller.member_id).or_default();
        *known = to.max(*known);
    }
    for _ in 0..10 {
        if shared.repair.hashes.lock().last() >= to {
            break;
        }
        tokio::time::sleep(BEHIND_WAIT / 10).await;
    }
    shared.repair.hashes.lock().get(from, to)
}

/// Answers a member that compares its whole store.
///
/// # Errors
/// Why there is no hash of that revision.
pub async fn store_hash(shared: &Arc<MemberState>, revision: i64) -> Result<StoreHash, String> {
    let hashed =
        hash_slowly(shared, move |member, goes_on| member.reader.hash_kv_while(revision, goes_on));
    let (KvHash { hash, compact_revision, .. }, _) = hashed.await?;
    Ok(StoreHash { hash, compact_revision })
}

/// Runs `hash` on a thread with a low priority.
async fn hash_slowly<T: Send + 'static>(
    shared: &Arc<MemberState>,
    hash: impl FnOnce(&MemberState, &dyn Fn() -> bool) -> Result<Option<T>, etched_mvcc::Error>
    + Send
    + 'static,
) -> Result<T, String> {
    let member = Arc::clone(shared);
    let work = move |waits: &dyn Fn() -> bool| {
        crate::background::lower_priority();
        hash(&member, &|| waits() && !member.flush.is_stopping())
    };
    let hashed = in_turn(shared, &shared.repair.hashing, work).await?.transpose();
    hashed.map_err(|error| error.to_string())?.flatten().ok_or_else(|| "the member ends".to_owned())
}

/// Compares, and watches for damage, until the member ends. Also keeps the file with the members up to date.
pub async fn run<D: Disk>(
    shared: Arc<MemberState>,
    files: RepairFiles<D>,
    mut stop: watch::Receiver<bool>,
) {
    let (met, meetings) = watch::channel(BTreeSet::new());
    let (mut stop_entries, mut stop_files) = (stop.clone(), stop.clone());
    let entries = async {
        let mut entries = Entries::new(&shared, met);
        while shared.config.is_on(SELF_REPAIR) {
            entries.compare().await;
            if !wait_unless_stopped(INTERVAL, &mut stop_entries).await {
                break;
            }
        }
    };
    let own_files = async {
        let mut saved = files.peers();
        loop {
            look_after_files(&shared, &files, &mut saved);
            if !wait_unless_stopped(INTERVAL, &mut stop_files).await {
                break;
            }
        }
    };
    tokio::select! {
        _ = async { tokio::join!(entries, own_files, compare_stores(&shared, meetings)) } => {}
        _ = stop.wait_for(|stop| *stop) => {}
    }
}

/// Ends the member if any reader has found damage, because redb then refuses other reads too. Saves the members after a change.
fn look_after_files<D: Disk>(
    shared: &MemberState,
    files: &RepairFiles<D>,
    saved: &mut Option<Peers>,
) {
    let members: Vec<Member> = shared.cluster.read().members.values().cloned().collect();
    if let Some(damage) = shared.storage.damage() {
        shared.fail(Fatal::Unreadable(damage));
    }
    // A learner that replays the log passes through members of the past.
    let is_member = members.iter().any(|member| member.id == shared.member_id);
    let was_always_alone =
        members.len() == 1 && saved.is_none() && shared.config.initial_cluster.len() < 2;
    let peers = Peers { cluster_id: shared.cluster_id, member_id: shared.member_id, members };
    if !is_member || was_always_alone || saved.as_ref() == Some(&peers) {
        return;
    }
    *saved = Some(peers.clone());
    let files = files.clone();
    // Without the file, a repair asks the members of `--initial-cluster`.
    let _ = shared.threads.spawn("peers-file", move || drop(files.set_peers(&peers)));
}

/// The result of comparing one hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    /// A quorum has this member's hash.
    Agreed,
    /// Too few members have answered.
    Unknown,
    /// Voters differ, and no hash has a quorum.
    Split,
    /// A quorum has another hash.
    Outvoted,
}

/// `hashes` are those of the members that have one, with that of this member first.
fn judge(hashes: &[(u64, u32)], voters: &BTreeSet<u64>) -> Verdict {
    let mut votes = BTreeMap::<u32, usize>::new();
    for (_, hash) in hashes.iter().filter(|(id, _)| voters.contains(id)) {
        *votes.entry(*hash).or_default() += 1;
    }
    match votes.iter().find(|(_, count)| **count > voters.len() / 2) {
        Some((hash, _)) if *hash == hashes[0].1 => Verdict::Agreed,
        Some(_) => Verdict::Outvoted,
        None if votes.len() > 1 => Verdict::Split,
        None => Verdict::Unknown,
    }
}

/// Judges this member, and acts on the verdict. Returns whether the comparison is over.
fn conclude(shared: &MemberState, all: &[Vec<(u64, u32)>], attempt: u32, what: &str) -> bool {
    let cluster = shared.cluster.read();
    let voters = cluster
        .members
        .values()
        .filter(|member| !member.is_learner)
        .map(|member| member.id)
        .collect();
    let is_corrupt = cluster.has_alarm(AlarmType::Corrupt);
    drop(cluster);
    let verdict = all.iter().map(|hashes| judge(hashes, &voters)).max().unwrap_or(Verdict::Agreed);
    let differing =
        all.iter().flat_map(|hashes| hashes.iter().filter(|(_, hash)| *hash != hashes[0].1));
    let differing: BTreeSet<String> = differing.map(|(id, _)| format!("{id:x}")).collect();
    match verdict {
        Verdict::Agreed if !differing.is_empty() => {
            tracing::warn!("peer-ids" = ?differing, "other members have different data {what}; a quorum agrees with this one");
        }
        // An operator decides which data are right, and needs all copies for that.
        Verdict::Outvoted if is_corrupt => {}
        Verdict::Outvoted if shared.repair.has_met_empty.load(Ordering::Relaxed) => {
            tracing::error!("peer-ids" = ?differing, "this member has data {what}, but a quorum has begun with an empty store");
            shared.raise_for(0, AlarmType::Corrupt);
        }
        Verdict::Outvoted => {
            let reason = format!("its data differ from those of a quorum of the members {what}");
            shared
                .repair
                .divergence
                .get_or_init(|| Damage { kind: Kind::Divergence, reason: reason.clone() });
            shared.fail(Fatal::Unreadable(reason));
        }
        Verdict::Split if attempt >= ATTEMPTS => {
            tracing::error!("peer-ids" = ?differing, "members have different data {what}, and no quorum agrees");
            shared.raise_for(0, AlarmType::Corrupt);
        }
        Verdict::Split | Verdict::Unknown => return attempt >= ATTEMPTS,
        Verdict::Agreed => {}
    }
    true
}

/// Sends a request to those other members that `is_asked` chooses, all at the same time.
async fn ask_others<T: DeserializeOwned + Send + 'static>(
    shared: &MemberState,
    is_asked: impl Fn(u64) -> bool,
    (path, wait): (&'static str, Duration),
    request: impl Serialize + Copy + Send + Sync + 'static,
) -> Vec<(u64, Result<T, CallError>)> {
    let mut asking = JoinSet::new();
    for member in shared.cluster.read().members.values() {
        if member.id != shared.member_id && is_asked(member.id) {
            let (client, id, urls) =
                (shared.peer_client.clone(), member.id, member.peer_urls.clone());
            asking.spawn(async move {
                (id, protocol::call(&client, &urls, path, &request, wait).await)
            });
        }
    }
    asking.join_all().await
}

const fn caller(shared: &MemberState) -> Caller {
    Caller { cluster_id: shared.cluster_id, member_id: shared.member_id }
}

/// The comparison of new entries.
struct Entries<'e> {
    shared: &'e MemberState,
    /// The range that is being compared, and the attempts so far. It stays the same until the others have reached it.
    range: (u64, u64),
    attempts: u32,
    unsupported: BTreeMap<u64, Instant>,
    /// The members that have answered since this start.
    met: watch::Sender<BTreeSet<u64>>,
}

impl<'e> Entries<'e> {
    fn new(shared: &'e MemberState, met: watch::Sender<BTreeSet<u64>>) -> Self {
        let last = shared.repair.hashes.lock().last();
        Self { shared, range: (last, last), attempts: 0, unsupported: BTreeMap::new(), met }
    }

    async fn compare(&mut self) {
        let shared = self.shared;
        if self.attempts == 0 {
            let last = shared.repair.hashes.lock().last();
            self.unsupported.retain(|_, since| clock::since(*since) < UNSUPPORTED_FOR);
            let is_known = |id: &u64| {
                *id == shared.member_id
                    || self.met.borrow().contains(id)
                    || self.unsupported.contains_key(id)
            };
            if last == self.range.1 && shared.cluster.read().members.keys().all(is_known) {
                return;
            }
            self.range = (self.range.1, last);
        }
        let (from, to) = self.range;
        let own = shared.repair.hashes.lock().get(from, to);
        let (request, wait) =
            (RollingRequest { caller: caller(shared), from, to }, shared.config.election_timeout);
        let is_asked = |id| !self.unsupported.contains_key(&id);
        let mut hashes = vec![(shared.member_id, own)];
        for (id, answer) in
            ask_others(shared, is_asked, (ROLLING_HASH, wait + BEHIND_WAIT), request).await
        {
            match answer {
                Ok(hash) => {
                    self.met.send_if_modified(|met| met.insert(id));
                    hashes.push((id, hash));
                }
                Err(CallError::Unsupported) => _ = self.unsupported.insert(id, clock::now()),
                Err(CallError::Failed(_)) => {}
            }
        }
        let is_empty = |hash: &RollingHash| hash.state == Some(EMPTY_STATE);
        let empty = hashes.iter().filter(|(_, hash)| is_empty(hash)).count();
        if own.state.is_some() && !is_empty(&own) && empty > shared.cluster.read().members.len() / 2
        {
            shared.repair.has_met_empty.store(true, Ordering::Relaxed);
        }
        let parts: [fn(&RollingHash) -> Option<u32>; 2] = [|hash| hash.state, |hash| hash.changes];
        let known = parts.into_iter().filter(|part| part(&own).is_some());
        let of_all = |part: fn(&RollingHash) -> Option<u32>| {
            hashes.iter().filter_map(|(id, hash)| Some((*id, part(hash)?))).collect()
        };
        let all: Vec<_> = known.map(of_all).collect();
        self.attempts += 1;
        if hashes.len() == 1 || conclude(shared, &all, self.attempts, &format!("at index {to}")) {
            self.attempts = 0;
        }
    }
}

/// Compares the whole store whenever this member has met another one.
async fn compare_stores(shared: &Arc<MemberState>, mut meetings: watch::Receiver<BTreeSet<u64>>) {
    let mut published = shared.published.subscribe();
    let _ = published.wait_for(|published| *published).await;
    while meetings.changed().await.is_ok() {
        for attempt in 1..=ATTEMPTS {
            let met = meetings.borrow_and_update().clone();
            let own = hash_slowly(shared, |member, goes_on| member.reader.hash_now(goes_on)).await;
            // Without a key, sound members can have different hashes.
            let Ok((own, true)) = own else { break };
            let request = StoreHashRequest { caller: caller(shared), revision: own.revision };
            let answers = ask_others::<StoreHash>(
                shared,
                |id| met.contains(&id),
                (STORE_HASH, STORE_HASH_WAIT),
                request,
            );
            let mut hashes = vec![(shared.member_id, own.hash)];
            for (id, answer) in answers.await {
                let comparable =
                    answer.ok().filter(|hash| hash.compact_revision == own.compact_revision);
                hashes.extend(comparable.map(|hash| (id, hash.hash)));
            }
            let is_complete =
                hashes.len() > met.len() && hashes.iter().all(|(_, hash)| *hash == own.hash);
            if is_complete
                || conclude(shared, &[hashes], attempt, &format!("at revision {}", own.revision))
            {
                break;
            }
            tokio::time::sleep(INTERVAL * attempt).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quorum_of_voters_decides() {
        use Verdict::{Agreed, Outvoted, Split, Unknown};
        for (hashes, wanted) in [
            (&[(1, 7), (2, 7), (3, 8)][..], Agreed),
            (&[(1, 7), (2, 8), (3, 8)], Outvoted),
            (&[(1, 7), (2, 8), (3, 9)], Split),
            (&[(1, 7), (2, 8)], Split),
            (&[(1, 7)], Unknown),
            // Member 4 is a learner.
            (&[(1, 7), (4, 8)], Unknown),
            (&[(1, 7), (2, 8), (4, 8)], Split),
            (&[(4, 7), (2, 8), (3, 8)], Outvoted),
        ] {
            assert_eq!(judge(hashes, &BTreeSet::from([1, 2, 3])), wanted, "{hashes:?}");
        }
    }
}
