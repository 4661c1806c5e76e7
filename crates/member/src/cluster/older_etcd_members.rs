//! Prevents the local data from diverging from that of etcd 3.5 and 3.6 members, which apply some entries that etcd 3.7
//! and etched reject.
//!
//! ```text
//! local request ──> would apply reject it because of a permission or an alarm? ──> rejected without an entry
//!               └─> reads at a revision? ──> the entry repeats the read in a nested Txn, which all releases check
//! entry from an older member ──> rejected locally, but perhaps applied by that member ──> members compare hashes
//!                            └─> likewise, but a change of users, which no hash covers ──> an error is logged
//! ```
//! These measures are taken only at cluster versions 3.5 and 3.6, except that the first check also runs during a
//! NOSPACE alarm. They change neither the behavior of apply nor the responses to clients. See
//! `docs/decisions/0150-entries-that-older-members-apply.md` for the reasons.

use std::sync::Arc;

use bytes::Bytes;
use etched_apply::applier::alarm_error;
use etched_apply::error::Error;
use etched_apply::raft_request::{self, AuthRequest, Request, RequestKind};
use etched_apply::response::{ApplyResponse, Outcome};
use etched_apply::users::permission_for;
use etched_authentication::{Auth, Credentials};
use etched_consensus::Entry;
use etched_permissions::{Action, Caller};
use etched_proto::etcdserverpb as pb;
use etched_settings::Config;
use pb::request_op::Request as Op;
use prost::Message as _;

use crate::auth::callers::Authorizer;
use crate::repair::evidence::repair_state::RepairState;
use crate::state::cluster::SharedCluster;
use crate::state::reads::Reads;

/// The result of checking a request before it is proposed.
pub(crate) enum Prepared {
    /// The entry to propose. If `has_guard` is set, its outcome must be passed to [`remove_guard`].
    Entry {
        data: Bytes,
        has_guard: bool,
    },
    Refused(Error),
}

/// Checks the requests and entries that older members may apply differently.
pub(crate) struct OlderEtcd {
    pub(crate) config: Arc<Config>,
    pub(crate) cluster: SharedCluster,
    pub(crate) auth: Arc<Auth>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) repair: Arc<RepairState>,
}

impl OlderEtcd {
    /// Returns whether requests are checked before they are proposed. During an alarm, rejected requests would
    /// otherwise fill every WAL, even on a member whose disk is full.
    pub(crate) fn checks_before_proposal(&self) -> bool {
        self.cluster.allows_older_etcd() || self.cluster.has_nospace_alarm()
    }

    /// Checks a request before it is proposed. Rejects it if apply would, and otherwise builds an entry that has the
    /// same effect in all releases.
    ///
    /// A permission change after this check is harmless. The entry carries the auth revision, so all members then
    /// reject it.
    pub(crate) async fn prepare_checked(
        &self,
        id: u64,
        credentials: &Credentials,
        kind: RequestKind,
        body: &[u8],
    ) -> Result<Prepared, Error> {
        let mut has_caught_up = false;
        loop {
            let caller = self.authorizer.caller(credentials)?;
            let data = raft_request::encode_with_caller(id, &caller, kind, body);
            if data.len() > self.config.max_request_bytes {
                return Err(Error::RequestTooLarge);
            }
            let decoded = raft_request::decode(data.clone()).ok();
            let Some(request) = decoded.and_then(|decoded| decoded.request) else {
                return Ok(Prepared::Entry { data, has_guard: false });
            };
            let action = permission_for(&request).filter(|_| self.auth.is_enabled());
            // During an alarm, etcd 3.5 does not check the entry's auth revision either.
            let is_only_check = action.is_some() && self.has_alarm_in_3_5();
            let alarm = alarm_error(&self.cluster.read(), &request);
            let refusal =
                alarm.or_else(|| self.authorizer.authorize_caller(&caller, action?).err());
            if !has_caught_up && (refusal.is_some() || is_only_check) {
                // This member may not yet have applied a change that the client has already observed.
                self.reads.wait_for_linearizable_read().await?;
                has_caught_up = true;
                continue;
            }
            return Ok(
                match (refusal, guard(&request).filter(|_| self.cluster.allows_older_etcd())) {
                    (Some(error), _) => Prepared::Refused(error),
                    (None, None) => Prepared::Entry { data, has_guard: false },
                    (None, Some(guard)) => {
                        // When two protobuf messages are concatenated, their repeated fields are concatenated too. This
                        // appends the guard to each branch of the transaction.
                        let body = [body, &guard.encode_to_vec()].concat();
                        let data = raft_request::encode_with_caller(id, &caller, kind, &body);
                        Prepared::Entry { data, has_guard: true }
                    }
                },
            );
        }
    }

    fn has_alarm_in_3_5(&self) -> bool {
        self.cluster.allows_etcd_3_5() && !self.cluster.read().alarms.is_empty()
    }

    /// Called when apply rejects an entry. Triggers a hash comparison, or logs an error, if an older member may have
    /// applied the entry.
    pub(crate) fn check_disputed_refusal(&self, entry: &Entry, caller: &Caller, error: Error) {
        if !self.cluster.allows_older_etcd() {
            return;
        }
        let decoded = raft_request::decode(entry.data.clone()).ok();
        let request = decoded.and_then(|decoded| decoded.request);
        let admin_check = self.authorizer.authorize_caller(caller, Action::Admin);
        // etcd 3.5 also accepts requests from a deleted user for a short time.
        let is_unchecked = self.has_alarm_in_3_5()
            || (admin_check == Err(Error::UserNotFound) && self.cluster.allows_etcd_3_5());
        let is_disputed = match (&request, error) {
            (Some(Request::Auth(request)), _) => {
                if is_unchecked && admin_check.is_err() && changes_users(request) {
                    tracing::error!(
                        index = entry.index,
                        request = request.name(),
                        "refused a change of users or roles that etcd 3.5 may have applied without permission; \
                         compare `ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl auth status` of all members"
                    );
                }
                false
            }
            (Some(request), Error::Compacted | Error::FutureRevision) => lacks_guard(request),
            // `request` is `None` only for unusual requests, such as deeply nested transactions.
            (None, _) | (Some(Request::Txn(_)), Error::NoSpace | Error::PermissionDenied) => true,
            (_, Error::NoSpace | Error::Corrupt) => self.cluster.allows_etcd_3_5(),
            (_, Error::PermissionDenied | Error::UserEmpty | Error::AuthOldRevision) => {
                is_unchecked
            }
            _ => false,
        };
        if is_disputed {
            self.repair.disputed.notify_one();
        }
    }
}

/// Removes the response to the operation that [`guard`] has added.
pub(crate) fn remove_guard(outcome: &mut Outcome) {
    if let Ok(ApplyResponse::Txn(response)) = &mut outcome.result {
        response.responses.pop();
    }
}

const fn changes_users(request: &AuthRequest) -> bool {
    !matches!(
        request,
        AuthRequest::Authenticate(_)
            | AuthRequest::AuthEnable(_)
            | AuthRequest::AuthStatus(_)
            | AuthRequest::AuthUserGet(_)
            | AuthRequest::AuthUserList(_)
            | AuthRequest::AuthRoleGet(_)
            | AuthRequest::AuthRoleList(_)
    )
}

/// Returns whether the request needs a [`guard`] but does not end with one.
fn lacks_guard(request: &Request) -> bool {
    let (Request::Txn(txn), Some(guard)) = (request, guard(request)) else { return false };
    !(txn.success.ends_with(&guard.success) && txn.failure.ends_with(&guard.failure))
}

/// Builds an extra operation for each branch of a transaction that reads at a specific revision. The operation repeats
/// those reads in a nested transaction.
///
/// An older member skips the reads of a branch unless it serves the client, so it would apply the writes even if a read
/// fails. It does not skip reads in a nested transaction. Checking before the proposal is not enough, because a
/// compaction can follow the check.
fn guard(request: &Request) -> Option<pb::TxnRequest> {
    let Request::Txn(txn) = request else { return None };
    let op = |request| pb::RequestOp { request: Some(request) };
    let to_count_read = |read: &pb::RequestOp| match &read.request {
        Some(Op::RequestRange(read)) if read.revision != 0 => {
            Some(op(Op::RequestRange(pb::RangeRequest { count_only: true, ..read.clone() })))
        }
        _ => None,
    };
    let reads = [&txn.success, &txn.failure]
        .map(|ops| Vec::from_iter(ops.iter().filter_map(to_count_read)));
    if reads.iter().all(Vec::is_empty) {
        return None;
    }
    let nested =
        |success| vec![op(Op::RequestTxn(pb::TxnRequest { success, ..Default::default() }))];
    let [success, failure] = reads.map(nested);
    Some(pb::TxnRequest { compare: Vec::new(), success, failure })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn txn_read_at_a_revision_needs_a_matching_guard() {
        let txn_reading_at = |revision| {
            let read = Op::RequestRange(pb::RangeRequest { revision, ..Default::default() });
            let failure = vec![pb::RequestOp { request: Some(read) }];
            pb::TxnRequest { failure, ..Default::default() }.encode_to_vec()
        };
        let request = |body: &[u8]| {
            let data =
                raft_request::encode_with_caller(1, &Caller::default(), RequestKind::Txn, body);
            raft_request::decode(data).unwrap().request.unwrap()
        };
        let guard_of =
            |revision| guard(&request(&txn_reading_at(revision))).unwrap().encode_to_vec();
        assert!(!lacks_guard(&request(&txn_reading_at(0))));
        assert!(lacks_guard(&request(&txn_reading_at(5))));
        assert!(!lacks_guard(&request(&[txn_reading_at(5), guard_of(5)].concat())));
        assert!(lacks_guard(&request(&[txn_reading_at(5), guard_of(6)].concat())));
    }
}
