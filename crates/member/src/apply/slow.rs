//! Logs entries that were slow to apply or failed to apply, with the same messages and fields as etcd.

use std::fmt;
use std::time::Duration;

use etched_apply::error::Error;
use etched_apply::raft_request::RequestKind;
use etched_apply::response::ApplyResponse;
use etched_consensus::Entry;
use etched_proto::etcdserverpb::ResponseHeader;
use etched_proto::raw::Wire as _;
use etched_proto::schema::Schema;
use etched_proto::text;
use etched_system::size_text;
use prost::Message as _;

/// Logs that an entry did not fit into this member's quota.
#[cold]
pub(crate) fn report_exceeded_quota(quota: u64) {
    tracing::warn!(
        "quota-size-bytes" = quota,
        "quota-size" = size_text(quota),
        error = "etcdserver: no space",
        "message exceeded backend quota; raising alarm"
    );
}

/// An entry that was applied.
pub(crate) struct AppliedEntry<'a> {
    pub(crate) entry: &'a Entry,
    pub(crate) took: Duration,
    pub(crate) result: &'a Result<ApplyResponse, Error>,
    /// The revision of the store after this entry.
    pub(crate) revision: i64,
}

impl AppliedEntry<'_> {
    /// Logs that the apply took longer than `expected`.
    #[cold]
    pub(crate) fn report_slow(&self, expected: Duration) {
        tracing::warn!(
            took = ?self.took,
            "expected-duration" = ?expected,
            prefix = "",
            request = %EntryRequest(self.entry),
            response = self.response(),
            error = self.result.as_ref().err().map(|error| error.status().1),
            "apply request took too long"
        );
    }

    /// Logs that apply rejected the request. A client can trigger this often, so the request is formatted only if the
    /// message is actually logged.
    #[cold]
    pub(crate) fn report_failed(&self, error: &Error) {
        if self.repeats_creation_of_root(error) {
            return;
        }
        tracing::warn!(
            took = ?self.took,
            request = %EntryRequest(self.entry),
            response = "",
            error = error.status().1,
            "failed to apply request"
        );
    }

    /// Returns whether the error comes from losing the race to create the root user, which all members of a new cluster
    /// attempt.
    fn repeats_creation_of_root(&self, error: &Error) -> bool {
        let steps =
            [RequestKind::AuthUserAdd, RequestKind::AuthUserGrantRole, RequestKind::AuthEnable];
        self.revision <= 1
            && matches!(error, Error::UserAlreadyExists | Error::UserEmpty)
            && prost::encoding::decode_key(&mut &self.entry.data[..])
                .is_ok_and(|(tag, _)| steps.iter().any(|step| *step as u32 == tag))
    }

    fn response(&self) -> String {
        let size = match self.result {
            Ok(ApplyResponse::Put(response)) => response.wire_len(),
            Ok(ApplyResponse::DeleteRange(response)) => response.wire_len(),
            Ok(ApplyResponse::Txn(response)) => response.wire_len(),
            _ => return String::new(),
        };
        // As in etcd, the size includes the header's revision, but no other header fields.
        let header = ResponseHeader { revision: self.revision, ..ResponseHeader::default() };
        format!("size:{}", size + 2 + header.encoded_len())
    }
}

/// The request in an entry.
struct EntryRequest<'a>(&'a Entry);

impl fmt::Display for EntryRequest<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = Schema::get().find("etcdserverpb.InternalRaftRequest");
        out.write_str(&id.map_or_else(String::new, |id| text::describe(id, &self.0.data)))
    }
}
