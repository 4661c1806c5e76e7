//! Proposes a Put, a DeleteRange or a Txn in turn, and answers it within the memory budget.

use std::sync::Arc;

use bytes::Bytes;
use etched_apply::answer::Answer;
use etched_apply::raft_request::Field;
use etched_authentication::HasCredentials;
use etched_mvcc::Reader;
use etched_proto::raw::{DeleteRangeReply, OpReply, PutReply, RangeReply, TxnReply};
use etched_proto::{etcdserverpb as pb, txn};
use prost::Message as _;
use tonic::Status;

use super::blocking::on_read_pool;
use super::estimate::{Estimate, Estimator};
use super::reply::{mismatch, reply};
use super::whole_answer;
use crate::state::Api;
use etched_net::grpc::Framed;
use etched_net::origin::{Origin, UNSENT_BYTES_MIN};

/// A write that has passed its checks, with a quick estimate.
pub(super) struct Write {
    pub(super) field: Field,
    pub(super) body: Bytes,
    pub(super) estimate: Estimate,
}

impl Write {
    pub(super) async fn run(
        self,
        shared: Arc<Api>,
        credentials: impl HasCredentials,
    ) -> Result<Framed, Status> {
        if self.estimate.answer >= UNSENT_BYTES_MIN || self.estimate.is_rough {
            // Boxed, because the future of a small write should be small.
            return Box::pin(self.run_with_values(shared, credentials)).await;
        }
        let outcome =
            shared.writes.propose(credentials, self.field, &self.body, self.estimate.work).await?;
        let header = Some(shared.header(outcome.revision));
        match shared.answer(outcome.result)? {
            Answer::Put(answer) => reply(&PutReply { header, ..answer }),
            Answer::DeleteRange(answer) => reply(&DeleteRangeReply { header, ..answer }),
            Answer::Txn(answer) => reply(&TxnReply { header, ..answer }),
            _ => mismatch(),
        }
    }

    /// Waits for the memory of the answer first.
    async fn run_with_values(
        self,
        shared: Arc<Api>,
        credentials: impl HasCredentials,
    ) -> Result<Framed, Status> {
        let Self { field, body, mut estimate } = self;
        if estimate.is_rough {
            let (reader, body) = (shared.reader.clone(), body.clone());
            estimate =
                on_read_pool(move || Ok(exact(&reader, field, body))).await?.unwrap_or(estimate);
        }
        let share = whole_answer::share(&shared, estimate.answer, 0).await?;
        let unsent = Arc::clone(&Origin::current().memory.answers);
        // With a share, this must not wait for the client, because others may wait for the share.
        if share.is_none() && unsent.is_full() {
            drop(unsent.slot().await);
        }
        let _reserved = unsent.reserve(if share.is_some() { 0 } else { estimate.answer });
        let outcome = shared.writes.propose(credentials, field, &body, estimate.work).await?;
        let header = Some(shared.header(outcome.revision));
        let answer = shared.answer(outcome.result)?;
        let summary = match shared.audit() {
            Some(_) => summary(header, &answer)?.summary(),
            None => Bytes::new(),
        };
        let message = match answer {
            Answer::Put(answer) => {
                whole_answer::send(shared, share, PutReply { header, ..answer }).await
            }
            Answer::DeleteRange(answer) => {
                whole_answer::send(shared, share, DeleteRangeReply { header, ..answer }).await
            }
            Answer::Txn(answer) => {
                whole_answer::send(shared, share, TxnReply { header, ..answer }).await
            }
            _ => mismatch(),
        };
        Ok(message?.with_summary(summary))
    }
}

/// An answer without its values, for the audit log.
fn summary(header: Option<pb::ResponseHeader>, answer: &Answer) -> Result<Framed, Status> {
    fn of_delete(answer: &DeleteRangeReply) -> DeleteRangeReply {
        DeleteRangeReply { deleted: answer.deleted, ..DeleteRangeReply::default() }
    }
    fn of_txn(answer: &TxnReply) -> TxnReply {
        let responses = answer.responses.iter().map(|response| match response {
            OpReply::Range(_) => OpReply::Range(RangeReply::default()),
            OpReply::Put(_) => OpReply::Put(PutReply::default()),
            OpReply::DeleteRange(answer) => OpReply::DeleteRange(of_delete(answer)),
            OpReply::Txn(answer) => OpReply::Txn(of_txn(answer)),
        });
        TxnReply { header: None, succeeded: answer.succeeded, responses: responses.collect() }
    }
    match answer {
        Answer::DeleteRange(answer) => reply(&DeleteRangeReply { header, ..of_delete(answer) }),
        Answer::Txn(answer) => reply(&TxnReply { header, ..of_txn(answer) }),
        _ => reply(&PutReply { header, prev_kv: None }),
    }
}

/// Decodes the request again, so that the future of a write need not keep it.
fn exact(reader: &Reader, field: Field, body: Bytes) -> Option<Estimate> {
    let mut estimator = Estimator::exact(reader);
    match field {
        Field::Txn => Some(estimator.txn(&txn::decode(body).ok()?)),
        Field::DeleteRange => Some(estimator.delete(&pb::DeleteRangeRequest::decode(body).ok()?)),
        _ => None,
    }
}
