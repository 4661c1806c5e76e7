//! Proposes compactions, avoiding revisions at which a compaction would corrupt etcd members.
//!
//! If one revision deletes a key and puts it again, etcd loses the put in a compaction at that revision, and exits when
//! the key is read. A transaction with an open-ended range deletion can create such a revision. etched keeps the put,
//! but other members may run etcd. In a multi-member cluster, etched therefore proposes such a compaction at a lower
//! revision (see [`Reader::safe_compact_revision`](etched_mvcc::Reader::safe_compact_revision)).

use etched_apply::error::Error;
use etched_apply::raft_request::RequestKind;
use etched_apply::response::{ApplyResponse, Outcome};
use etched_authentication::HasCredentials;
use etched_proto::etcdserverpb::CompactionRequest;
use prost::Message as _;

use crate::state::blocking::{self, IfRefused};
use crate::state::member::MemberState;

/// Proposes a compaction at the requested revision, or at one just below it.
///
/// # Errors
/// The errors of any proposal. An error of apply is inside the outcome.
pub async fn propose(
    member: &MemberState,
    credentials: impl HasCredentials,
    request: CompactionRequest,
) -> Result<Outcome, Error> {
    let revision = safe_revision(member, request.revision).await?;
    let body = CompactionRequest { revision, ..request }.encode_to_vec();
    let mut outcome = member.propose(credentials, RequestKind::Compaction, &body).await?;
    if revision < request.revision && matches!(outcome.result, Err(Error::Compacted)) {
        // The last compaction removed everything that this one may remove.
        outcome.result = Ok(ApplyResponse::Done);
    }
    Ok(outcome)
}

async fn safe_revision(member: &MemberState, revision: i64) -> Result<i64, Error> {
    let alone = member.cluster.read().members.len() < 2;
    if alone || revision <= member.reader.compact_revision() {
        return Ok(revision);
    }
    if revision > member.reader.current_revision() {
        // Another member may be ahead.
        member.wait_for_linearizable_read().await?;
    }
    let reader = member.reader.clone();
    let found =
        blocking::run(IfRefused::RunHere, move || match reader.safe_compact_revision(revision) {
            // No later revision is safe, or there was another compaction in between.
            Err(etched_mvcc::Error::Compacted) => reader.compact_revision(),
            // Ignore other errors. Damaged records are reported by the threads that need them.
            found => found.unwrap_or(revision),
        });
    found.await.ok_or(Error::Stopped)
}
