//! A checksum of a member's replicated state.

use std::time::Duration;

use etched_mvcc::KvHash;

use crate::host::{BoxError, Member};
use crate::sum::Sum;

/// A member's state at one index.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Checksum {
    /// Equal on all members.
    pub(crate) state: u64,
    /// The hash of a store without live keys. As in etcd, it depends on the progress of the last compaction.
    pub(crate) empty_store: Option<u32>,
}

pub(crate) fn sum(member: &Member) -> Result<Checksum, BoxError> {
    let state = &member.state;
    let now = state.reader.hash_now(&|| true)?.expect("hashing is never cancelled");
    let KvHash { hash, revision, compact_revision } = now.hash;
    let empty_store = (!now.has_live_keys).then_some(hash);
    let hash = if now.has_live_keys { hash } else { 0 };
    let mut sum = Sum::new(&[u64::from(hash), revision as u64, compact_revision as u64]);
    let lessor = state.leases.lessor();
    let mut leases = lessor.leases();
    leases.sort_unstable();
    for id in leases {
        let lease = lessor.time_to_live(id, Duration::ZERO, true).expect("a listed lease exists");
        sum.number(id as u64).number(lease.granted as u64).text(&lease.keys);
    }
    sum.number(state.auth.revision()).number(u64::from(state.auth.is_enabled()));
    sum.text(&*state.cluster.read()).text(&member.node().conf_state());
    Ok(Checksum { state: sum.value(), empty_store })
}
