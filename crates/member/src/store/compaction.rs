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
use etched_mvcc::Reader;
use etched_proto::etcdserverpb::CompactionRequest;
use prost::Message as _;

use crate::state::blocking::{self, IfRefused};
use crate::state::cluster::SharedCluster;
use crate::state::member::MemberState;
use crate::state::reads::Reads;

/// Proposes a compaction at the requested revision, or at one just below it.
///
/// # Errors
/// The errors of any proposal. An error from apply is returned inside the outcome.
pub async fn propose(
    member: &MemberState,
    credentials: impl HasCredentials,
    request: CompactionRequest,
) -> Result<Outcome, Error> {
    let revision =
        safe_revision(&member.reads, &member.cluster, &member.reader, request.revision).await?;
    let body = CompactionRequest { revision, ..request }.encode_to_vec();
    let mut outcome = member.proposals.submit(credentials, RequestKind::Compaction, &body).await?;
    if revision < request.revision && matches!(outcome.result, Err(Error::Compacted)) {
        // Report success, because the previous compaction already removed everything that this compaction may safely
        // remove.
        outcome.result = Ok(ApplyResponse::Done);
    }
    Ok(outcome)
}

async fn safe_revision(
    reads: &Reads,
    cluster: &SharedCluster,
    reader: &Reader,
    revision: i64,
) -> Result<i64, Error> {
    let is_single_member = cluster.read().members.len() < 2;
    if is_single_member || revision <= reader.compact_revision() {
        return Ok(revision);
    }
    if revision > reader.current_revision() {
        // Catch up first, because the client may have seen the revision on a member that is further ahead.
        reads.wait_for_linearizable_read().await?;
    }
    let reader = reader.clone();
    let result =
        blocking::run(IfRefused::RunHere, move || match reader.safe_compact_revision(revision) {
            // No revision after the last compaction is safe, or another compaction has happened in the meantime.
            Err(etched_mvcc::Error::Compacted) => reader.compact_revision(),
            // Ignore other errors. Damaged records are reported by the threads that need them.
            result => result.unwrap_or(revision),
        });
    result.await.ok_or(Error::Stopped)
}
