//! Proposes a Put, DeleteRange or Txn through the admission queue, and sends its response within the memory budget.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use etched_apply::raft_request::RequestKind;
use etched_apply::response::{ApplyResponse, Outcome};
use etched_authentication::{Credentials, HasCredentials};
use etched_member::lifecycle::Phase;
use etched_permissions::Action;
use etched_proto::etcdserverpb as pb;
use etched_proto::raw::{
    RawDeleteRangeResponse, RawPutResponse, RawRangeResponse, RawResponseOp, RawTxnResponse,
};
use tonic::Status;

use super::prefetch;
use crate::admission::quotas;
use crate::state::Api;
use crate::state::memory::{MemoryPermit, POLL_INTERVAL, SMALL_BYTES};
use crate::v3rpc::read_pool::on_read_pool;
use crate::v3rpc::responses::buffered_response::{Reservation, check_size, is_too_large, send};
use crate::v3rpc::responses::estimate::{Estimate, Estimator};
use crate::v3rpc::responses::reply::{mismatch, respond};
use etched_net::grpc::Framed;
use etched_net::origin::CallContext;

/// A write that has passed its checks, with a quick estimate.
pub(crate) struct Write {
    pub(crate) context: CallContext,
    pub(crate) kind: RequestKind,
    pub(crate) body: Bytes,
    pub(crate) estimate: Estimate,
    /// Whether the write may change the key that holds the quotas.
    pub(crate) touches_quotas: bool,
}

impl Write {
    pub(crate) async fn run(
        self,
        api: Arc<Api>,
        credentials: impl HasCredentials,
    ) -> Result<Framed, Status> {
        if self.estimate.response_bytes > SMALL_BYTES
            || self.estimate.is_rough
            || self.touches_quotas
            || self.must_catch_up(&api)
            || api.member.reader.is_cold()
        {
            // Boxed to keep the future of a small write small.
            return Box::pin(self.run_with_values(api, credentials)).await;
        }
        let outcome = self.execute(&api, credentials).await?;
        let header = Some(api.member.raft.header(outcome.revision));
        match outcome.result? {
            ApplyResponse::Put(response) => respond(&RawPutResponse { header, ..response }),
            ApplyResponse::DeleteRange(response) => {
                respond(&RawDeleteRangeResponse { header, ..response })
            }
            ApplyResponse::Txn(response) => respond(&RawTxnResponse { header, ..response }),
            _ => Err(mismatch()),
        }
    }

    fn execute(
        &self,
        api: &Api,
        credentials: impl HasCredentials,
    ) -> impl Future<Output = Result<Outcome, Status>> {
        api.writes.execute(self.context, credentials, self.kind, &self.body, self.estimate.work)
    }

    /// Whether this member must catch up before measuring the response. That is the case if there is a memory limit,
    /// the response could be too large, and the member may not have applied the latest keys or permissions.
    ///
    /// Catching up costs a round trip, even if the range has three keys. Without a configured limit, the member pays
    /// that only while it is known to be impaired.
    fn must_catch_up(&self, api: &Api) -> bool {
        let max_bytes =
            api.member.config.message_limit().saturating_mul(self.estimate.values_max.into());
        let may_lag = || {
            if api.memory.is_machine_limit {
                return matches!(api.member.lifecycle.phase(), Phase::Impaired(_));
            }
            let position = api.member.raft.log_position();
            !api.member.raft.is_leader() || position.applied < position.commit
        };
        api.memory.hard_limit.is_some() && is_too_large(api, max_bytes) && may_lag()
    }

    /// Runs the write after prefetching its previous values and reserving memory for its response.
    async fn run_with_values(
        mut self,
        api: Arc<Api>,
        credentials: impl HasCredentials,
    ) -> Result<Framed, Status> {
        if self.touches_quotas {
            let credentials = credentials.credentials();
            self.body = quotas::protect_key(&api.member, credentials, self.kind, self.body).await?;
        }
        if api.member.reader.is_cold()
            && let Ok(request) = self.decode()
            && api
                .member
                .authorizer
                .authorize(credentials.credentials(), Action::Txn(&request))
                .is_ok()
        {
            Box::pin(prefetch::run(&api, &request)).await;
        }
        let (reserved, mut borrowed) = self.reserve(&api, credentials.credentials()).await?;
        let outcome = tokio::select! {
            outcome = self.execute(&api, credentials) => outcome?,
            never = release_when_due(&mut borrowed) => match never {},
        };
        let context = self.context;
        let reserved = borrowed.map_or(reserved, Reservation::Chunked);
        let header = Some(api.member.raft.header(outcome.revision));
        let response = outcome.result?;
        let summary = match api.member.audit.as_ref() {
            Some(_) => summary(header, &response)?.summary(),
            None => Bytes::new(),
        };
        let message = match response {
            ApplyResponse::Put(response) => {
                send(api, context, reserved, RawPutResponse { header, ..response }).await
            }
            ApplyResponse::DeleteRange(response) => {
                send(api, context, reserved, RawDeleteRangeResponse { header, ..response }).await
            }
            ApplyResponse::Txn(response) => {
                send(api, context, reserved, RawTxnResponse { header, ..response }).await
            }
            _ => Err(mismatch()),
        };
        Ok(message?.with_summary(summary))
    }

    /// Reserves memory for the response. A response larger than the write pool also borrows from the read pool.
    async fn reserve(
        &mut self,
        api: &Arc<Api>,
        credentials: &Credentials,
    ) -> Result<(Reservation, Option<MemoryPermit>), Status> {
        let caller = self.context.caller;
        if self.must_catch_up(api) {
            api.writes.catch_up(&mut self.context).await?;
            self.estimate = Estimator::quick(&api.member.reader).txn(&self.decode()?);
        }
        if !self.estimate.is_rough
            && let Some(reserved) =
                Reservation::try_acquire(api, caller, self.estimate.response_bytes)
        {
            return Ok((reserved, None));
        }
        let request = self.decode()?;
        let is_allowed =
            || api.member.authorizer.authorize(credentials, Action::Txn(&request)).is_ok();
        if !is_allowed() {
            // The apply step will reject the request with etcd's error. Discard the estimate, so that an unauthorized
            // caller cannot learn anything about the keys from how the request is handled.
            self.estimate = Estimate::default();
            return Ok((Reservation::Unchunked(None), None));
        }
        if self.estimate.is_rough {
            let reader = api.member.reader.clone();
            let request = request.clone();
            self.estimate =
                on_read_pool(caller, move || Ok(Estimator::exact(&reader).txn(&request))).await?;
        }
        let bytes = self.estimate.response_bytes;
        let pool = &api.memory.write_responses;
        if is_too_large(api, bytes) {
            // Catch up even on the leader. It may have been deposed, and would then measure keys that have already been
            // deleted.
            api.writes.catch_up(&mut self.context).await?;
            if is_allowed() {
                check_size(api, caller, self.estimate, || request.clone()).await?;
            }
        }
        let reserved = api
            .writes
            .with_deadline(&mut self.context, Reservation::acquire(api, caller, pool, bytes))
            .await?;
        let borrowed = match bytes.saturating_mul(2).saturating_sub(pool.bytes) {
            0 => None,
            shortfall => Some(api.memory.reads.acquire(caller, shortfall).await),
        };
        Ok((reserved, borrowed))
    }

    /// Decodes the request again, so that the future of a small write need not keep it.
    fn decode(&self) -> Result<pb::TxnRequest, Status> {
        let request = quotas::decode_write(self.kind, &self.body);
        request.ok_or_else(|| Status::internal("etched: cannot decode a request again"))
    }
}

/// Releases the memory borrowed from the `reads` pool once its permit has expired and other requests are waiting. Reads
/// must not be blocked by a write that is waiting for a quorum.
async fn release_when_due(borrowed: &mut Option<MemoryPermit>) -> Infallible {
    while borrowed.as_ref().is_some_and(|permit| !permit.must_release()) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    *borrowed = None;
    std::future::pending().await
}

/// A response without its values, for the audit log.
fn summary(header: Option<pb::ResponseHeader>, response: &ApplyResponse) -> Result<Framed, Status> {
    fn summarize_delete(response: &RawDeleteRangeResponse) -> RawDeleteRangeResponse {
        RawDeleteRangeResponse { deleted: response.deleted, ..RawDeleteRangeResponse::default() }
    }
    fn summarize_txn(response: &RawTxnResponse) -> RawTxnResponse {
        let responses = response.responses.iter().map(|response| match response {
            RawResponseOp::Range(_) => RawResponseOp::Range(RawRangeResponse::default()),
            RawResponseOp::Put(_) => RawResponseOp::Put(RawPutResponse::default()),
            RawResponseOp::DeleteRange(response) => {
                RawResponseOp::DeleteRange(summarize_delete(response))
            }
            RawResponseOp::Txn(response) => RawResponseOp::Txn(summarize_txn(response)),
        });
        RawTxnResponse {
            header: None,
            succeeded: response.succeeded,
            responses: responses.collect(),
        }
    }
    match response {
        ApplyResponse::DeleteRange(response) => {
            respond(&RawDeleteRangeResponse { header, ..summarize_delete(response) })
        }
        ApplyResponse::Txn(response) => {
            respond(&RawTxnResponse { header, ..summarize_txn(response) })
        }
        _ => respond(&RawPutResponse { header, prev_kv: None }),
    }
}
