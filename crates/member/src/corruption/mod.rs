//! Corruption checks, which compare the store's hash with the peers' hashes at startup, periodically, and after
//! compactions.
//!
//! ```text
//! --corrupt-check-time ──> local hash, peer hashes, read index, hash again ──┐
//! gate CompactHashCheck ──> saved compaction hashes, peer hashes ────────────┴──> verdict ──> alarm CORRUPT
//! gate InitialCorruptCheck ──> local hash, peer hashes ──> mismatch ──> startup fails
//! ```
//! Only the leader runs checks, except after an entry that an older etcd may have applied differently. A single member
//! compares two of its own hashes taken at different times. A check reads every record, so checksums also reveal
//! damaged bytes on disk. If it finds damage, the member stops, as it would at startup. Hashes are computed on
//! dedicated threads, at low priority unless a peer is waiting for the result. This module never modifies the store
//! directly: it raises an alarm through a raft entry.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_datadir::error::StartError;
use etched_member_metrics::Metrics;
use etched_mvcc::{CurrentHash, Reader};
use etched_proto::etcdserverpb::AlarmType;
use etched_settings::Gate;

use crate::raft::interface::event::Event;
use crate::state::clock;
use crate::state::member::MemberState;
use crate::store::database::Store;

mod peer_hashes;
mod verdict;

pub(crate) use peer_hashes::spawn_with_permit;
pub use peer_hashes::{
    HASH_KV, HashError, HashResponse, OTHER_CLUSTER, PEER_HASHES_MAX, hash_for_peer,
    hash_with_permit,
};
use verdict::{Comparison, LocalHashes};

/// Delay before the second check of a disputed entry, which is an entry that apply rejected but an older etcd may have
/// applied. The delay also limits how often clients can trigger checks.
const DISPUTE_RECHECK_DELAY: Duration = Duration::from_mins(1);
/// How long the leader keeps polling peers that have started the latest compaction but have no hash for it. Polling is
/// limited because each request makes a peer read its whole store. The leader resumes after the next compaction.
const COMPACTION_HASH_TIMEOUT: Duration = Duration::from_mins(2);

/// The progress of the comparison of compaction hashes.
#[derive(Default)]
struct CompactionProgress {
    /// The newest revision on which all members agreed. Older ones are not compared again.
    checked: i64,
    /// The latest compaction that peers have started without returning its hash, and when that was first seen.
    missing: Option<(i64, Instant)>,
}

impl CompactionProgress {
    fn note_missing(&mut self, revision: i64, now: Instant) {
        if self.missing.is_none_or(|(missing_revision, _)| missing_revision < revision) {
            self.missing = Some((revision, now));
        }
    }

    fn has_timed_out(&self, newest: i64, now: Instant) -> bool {
        self.missing.is_some_and(|(revision, since)| {
            revision == newest && now.duration_since(since) >= COMPACTION_HASH_TIMEOUT
        })
    }
}

/// Why a check has no result.
#[derive(Debug, PartialEq, Eq)]
enum CheckError {
    /// The member is stopping.
    Stopping,
    /// The next check may succeed.
    Temporary(String),
    /// A part of the store cannot be read.
    Unreadable(String),
}

/// Compares the local store with those of the other members before serving clients, if the `InitialCorruptCheck` gate
/// is enabled.
///
/// # Errors
/// [`StartError::NoHash`]: the store cannot be read; [`StartError::Inconsistent`].
pub async fn initial_check(state: &MemberState) -> Result<(), StartError> {
    if !state.config.has(Gate::InitialCorruptCheck) {
        return Ok(());
    }
    let local_id = format!("{:x}", state.member_id);
    let timeout = state.config.request_timeout();
    tracing::info!("local-member-id" = local_id, ?timeout, "starting initial corruption check");
    let CurrentHash { hash: first, has_live_keys: comparable } =
        hash_now(&state.store, &state.reader, &state.metrics).map_err(|error| {
            StartError::NoHash {
                member: local_id.clone(),
                reason: match error {
                    CheckError::Temporary(reason) | CheckError::Unreadable(reason) => reason,
                    CheckError::Stopping => "the member is stopping".to_owned(),
                },
            }
        })?;
    let results = peer_hashes::fetch_all(state, first.revision).await;
    let hashes = LocalHashes { id: state.member_id, first, second: first, comparable };
    if verdict::is_inconsistent(&hashes, &results) {
        return Err(StartError::Inconsistent { member: local_id });
    }
    tracing::info!(
        "local-member-id" = local_id,
        "initial corruption checking passed; no corruption"
    );
    Ok(())
}

/// Runs a check every `--corrupt-check-time`.
pub async fn run_periodic_checks(member: Arc<MemberState>) {
    let interval = member.config.corrupt_check_time;
    if interval.is_zero() {
        return;
    }
    let local_id = format!("{:x}", member.member_id);
    tracing::info!("local-member-id" = local_id, ?interval, "enabled corruption checking");
    loop {
        tokio::time::sleep(interval).await;
        if member.raft.is_leader() && check_and_report(&member).await.is_break() {
            return;
        }
    }
}

/// Runs a check whenever apply rejects an entry that an older etcd member may have applied.
pub async fn run_dispute_checks(member: Arc<MemberState>) {
    while member.config.has(Gate::SelfRepair) {
        member.repair.disputed.notified().await;
        member.lifecycle.published().await;
        // The second check covers members that had not yet applied the entry at the first check.
        for pause in [member.config.election_timeout, DISPUTE_RECHECK_DELAY] {
            tokio::time::sleep(pause).await;
            if member.cluster.members().len() == 1
                || member.cluster.read().has_alarm(AlarmType::Corrupt)
            {
                break;
            }
            tracing::info!(
                "comparing hashes, because an older etcd may have applied a refused entry"
            );
            if check_and_report(&member).await.is_break() {
                return;
            }
        }
    }
}

/// Runs one check. Breaks if that has stopped the member.
async fn check_and_report(member: &Arc<MemberState>) -> ControlFlow<()> {
    match check(member).await {
        Ok(()) | Err(CheckError::Stopping) => {}
        Err(CheckError::Temporary(reason)) => {
            tracing::warn!(error = reason, "failed to check hash KV");
        }
        // Stop the member, because further responses from this database file could be wrong. Stopping loses no
        // acknowledged write: either the WAL contains it, or the damage has already destroyed it.
        Err(CheckError::Unreadable(reason)) => {
            member.raft.send(Event::unreadable(reason));
            return ControlFlow::Break(());
        }
    }
    ControlFlow::Continue(())
}

/// Compares the hashes of compactions every `--compact-hash-check-time`.
pub async fn run_compact_hash_checks(member: Arc<MemberState>) {
    if !member.config.has(Gate::CompactHashCheck) {
        return;
    }
    let mut progress = CompactionProgress::default();
    loop {
        tokio::time::sleep(member.config.compact_hash_check_time).await;
        if member.raft.is_leader() {
            check_compactions(&member, &mut progress).await;
        }
    }
}

/// Compares compaction hashes, newest first, until it reaches a compaction for which all members have a hash.
async fn check_compactions(member: &MemberState, progress: &mut CompactionProgress) {
    let mut hashes = member.reader.compaction_hashes();
    hashes.retain(|hash| hash.revision > progress.checked);
    let Some(newest) = hashes.last().map(|hash| hash.revision) else { return };
    if progress.has_timed_out(newest, clock::now()) {
        return;
    }
    let local_id = format!("{:x}", member.member_id);
    let timeout = member.config.request_timeout();
    tracing::info!("local-member-id" = local_id, ?timeout, "starting compact hash check");
    let mut count = hashes.len();
    let mut is_single_member = true;
    for (position, hash) in hashes.iter().rev().enumerate() {
        let results = peer_hashes::fetch_all(member, hash.revision).await;
        if results.is_empty() {
            continue;
        }
        is_single_member = false;
        match verdict::compare(member.member_id, hash, &results) {
            Comparison::Partial { checked: count, has_begun } => {
                if has_begun {
                    progress.note_missing(hash.revision, clock::now());
                }
                tracing::warn!(
                    "number-of-peers-checked" = count,
                    "number-of-peers" = results.len(),
                    revision = hash.revision,
                    "compactRevision" = hash.compact_revision,
                    "skipped revision in compaction hash check; was not able to check all peers"
                );
                continue;
            }
            Comparison::Consistent => {
                tracing::info!(
                    "number-of-peers-checked" = results.len(),
                    revision = hash.revision,
                    "compactRevision" = hash.compact_revision,
                    "successfully checked hash on whole cluster"
                );
                progress.checked = hash.revision;
            }
            Comparison::Corrupt(ids) => {
                for id in ids {
                    member.alarms.raise_alarm_for(id, AlarmType::Corrupt);
                }
            }
        }
        count = position + 1;
        break;
    }
    if is_single_member {
        progress.checked = newest;
    }
    tracing::info!("number-of-hashes-checked" = count, "finished compaction hash check");
}

async fn check(member: &Arc<MemberState>) -> Result<(), CheckError> {
    let CurrentHash { hash: first, has_live_keys: comparable } = hash_on_thread(member).await?;
    let results = peer_hashes::fetch_all(member, first.revision).await;
    // Go through the raft thread even if this member is the only voter. Once the read completes, this member has
    // applied everything that any learner had applied when it responded.
    let read = member.raft.mailbox().read_index(member.config.request_timeout()).await;
    read.map_err(|error| CheckError::Temporary(error.status().1.to_owned()))?;
    let second = hash_on_thread(member).await?.hash;
    let local = LocalHashes { id: member.member_id, first, second, comparable };
    if let Some(corrupt_id) = verdict::find_corrupt_member(&local, &results) {
        member.alarms.raise_alarm_for(corrupt_id, AlarmType::Corrupt);
    }
    let checked = results.iter().filter(|results| results.response.is_ok()).count();
    tracing::info!("number-of-peers-checked" = checked, "finished peer corruption check");
    Ok(())
}

/// Computes the hash on a dedicated low-priority thread, because hashing can take a long time.
async fn hash_on_thread(state: &Arc<MemberState>) -> Result<CurrentHash, CheckError> {
    let member = Arc::clone(state);
    let work = move || {
        etched_system::lower_priority();
        hash_now(&member.store, &member.reader, &member.metrics)
    };
    let spawned = state.lifecycle.threads.run("corrupt-check", work);
    let hash = spawned.map_err(|error| CheckError::Temporary(error.to_string()))?;
    hash.await.map_err(|error| CheckError::Temporary(error.to_string()))?
}

/// Computes the hash on this thread, and records the duration.
fn hash_now(store: &Store, reader: &Reader, metrics: &Metrics) -> Result<CurrentHash, CheckError> {
    let started = Instant::now();
    let hash = reader.hash_now(&|| !store.flush.is_stopping());
    let hash = hash.map_err(|error| CheckError::Unreadable(error.to_string()))?;
    metrics.hash_rev.observe(started.elapsed().as_secs_f64());
    hash.ok_or(CheckError::Stopping)
}

#[cfg(test)]
mod tests {
    use etched_apply::error::Error;
    use etched_apply::raft_request::RequestKind;
    use etched_authentication::NoCredentials;
    use etched_mvcc::KvHash;
    use etched_proto::etcdserverpb as pb;
    use etched_sim::SimDisk;
    use prost::Message as _;

    use super::*;
    use crate::testing;
    use etched_settings::Config;

    async fn put(member: &MemberState, key: &str, value: &[u8]) -> Result<(), Error> {
        let key = key.to_owned().into();
        let value = value.to_vec().into();
        let put = pb::PutRequest { key, value, ..Default::default() };
        let outcome =
            member.proposals.submit(NoCredentials, RequestKind::Put, &put.encode_to_vec()).await;
        outcome.and_then(|outcome| outcome.result).map(drop)
    }

    #[test]
    fn each_missing_compaction_hash_has_its_own_timeout() {
        let mut progress = CompactionProgress::default();
        let start = Instant::now();
        let soon = start + COMPACTION_HASH_TIMEOUT / 2;
        let late = start + COMPACTION_HASH_TIMEOUT;
        progress.note_missing(9, start);
        assert!(!progress.has_timed_out(9, soon));
        progress.note_missing(9, soon);
        progress.note_missing(5, soon);
        assert!(progress.has_timed_out(9, late));
        assert!(!progress.has_timed_out(12, late));
    }

    #[test]
    fn contradicting_hashes_raise_a_corrupt_alarm_that_rejects_writes() {
        let disk = SimDisk::new();
        let parts = testing::start_as(&disk, testing::config()).expect("the member starts");
        testing::with_member(parts, async |member, _| {
            put(&member, "k", b"v").await.expect("no alarm is active");
            check(&member).await.expect("the store is intact");
            let CurrentHash { hash, has_live_keys } =
                hash_now(&member.store, &member.reader, &member.metrics)
                    .expect("the store is intact");
            assert!(has_live_keys, "there is a key");
            put(&member, "k", b"v").await.expect("no alarm is active");
            let second = KvHash { hash: !hash.hash, ..hash };
            let own = LocalHashes { id: member.member_id, first: hash, second, comparable: true };
            let corrupt_id = verdict::find_corrupt_member(&own, &[]);
            member
                .alarms
                .raise_alarm_for(corrupt_id.expect("the hashes differ"), AlarmType::Corrupt);
            // The alarm is in the log before this request.
            let refused = put(&member, "k", b"v").await;
            assert!(matches!(refused, Err(Error::Corrupt)), "{refused:?}");
            let alarm = (member.member_id.get(), AlarmType::Corrupt as i32);
            assert!(member.cluster.read().alarms.contains(&alarm));
        });
        let member = testing::start_as(&disk, testing::config()).expect("the member starts").state;
        assert_eq!(member.cluster.read().alarms.len(), 1, "the alarm survives a restart");
    }

    #[test]
    fn periodic_check_stops_the_member_on_a_damaged_database() {
        const DB: &str = "/data/member/snap/db";
        let disk = SimDisk::new();
        let config = Config {
            corrupt_check_time: Duration::from_millis(1),
            // Avoid writes to the database file, which would also detect the damage.
            commit_bytes: usize::MAX,
            checkpoint_log_bytes: u64::MAX,
            ..testing::config()
        };
        let member = || testing::start_as(&disk, config.clone()).expect("the member starts");
        testing::with_member(member(), async |state, _| {
            for key in 0..40_u64 {
                let value = etched_sim::Rng::new(key).bytes(100_000);
                put(&state, &key.to_string(), &value).await.expect("no alarm is active");
            }
        });
        let parts = member();
        let mut bytes = disk.read(DB.as_ref()).expect("the database file exists");
        for key in 0..40_u64 {
            // Damage more values than the cache holds, so that some of them must be read from the file again.
            let value = etched_sim::Rng::new(key).bytes(100);
            let at = bytes.windows(value.len()).position(|window| window == value);
            bytes[at.expect("the value is in the file") + 50] ^= 1;
        }
        disk.put(DB.as_ref(), &bytes).expect("the disk works");
        testing::with_member(parts, async |state, mut end| {
            run_periodic_checks(Arc::clone(&state)).await;
            end.wait_for(|ended| *ended).await.expect("the raft thread signals its exit");
            // Inspect the recorded damage, because computing another hash would race with the shutdown.
            let damage = state.store.storage.damage();
            assert!(damage.as_ref().is_some_and(|line| line.contains(DB)), "{damage:?}");
        });
    }
}
