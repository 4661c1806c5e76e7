//! Sends large responses that have to be in memory as a whole: sorted ranges, transactions, previous values of a
//! deletion, lists of leases and their keys, and compressed responses.
//!
//! ```text
//! estimate ──> permit from the memory pool ──> response ──> chunks ──as fast as the client reads──> HTTP/2 stream
//!                                                            └──slow client while requests wait──> spill file ──^
//! ```
//! The permit is acquired before the response is built. For a write, it is acquired before the write is proposed. These
//! responses cannot be rebuilt, so if the client is slow, the unsent remainder is spilled to a file. An estimated size
//! can only delay a request. A request is rejected only on the basis of its measured size.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use etched_mvcc::ResponseSize;
use etched_proto::etcdserverpb as pb;
use etched_proto::raw::Wire;
use etched_watch::{SpillStore as _, SpilledBytes};
use tonic::Status;

use super::chunked::{self, Sender};
use super::estimate::{Estimate, KEY_BYTES};
use super::reply::{RESPONSE_BYTES_MAX, read_error, respond};
use crate::spill_file::SpillFile;
use crate::state::memory::{MemoryPermit, MemoryPool, PERMIT_TTL, SMALL_BYTES};
use crate::state::{Api, Shared};
use crate::v3rpc::read_pool::{on_read_pool, on_read_pool_with_cost};
use etched_net::grpc::{Framed, PREFIX_LEN};
use etched_net::origin::{CallContext, CallerId};

/// The extra time that a slow client gets if its response cannot be spilled to disk. After this time, the call fails if
/// other requests are waiting for memory.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Memory reserved for a response that has not been built yet.
pub(crate) enum Reservation {
    /// The response is expected to be sent without chunking.
    Unchunked(Option<MemoryPermit>),
    Chunked(MemoryPermit),
}

impl Reservation {
    /// Reserves memory for a response of about `bytes`, if that is possible without waiting.
    pub(crate) fn try_acquire(api: &Api, caller: CallerId, bytes: usize) -> Option<Self> {
        if bytes <= SMALL_BYTES {
            return Some(Self::Unchunked(None));
        }
        let fits = bytes <= api.memory.unchunked_bytes_max(caller);
        fits.then(|| Self::Unchunked(Some(api.memory.unsent.force_acquire(caller, bytes))))
    }

    /// Reserves memory for a response of about `bytes` bytes, waiting if necessary.
    pub(crate) async fn acquire(
        api: &Api,
        caller: CallerId,
        pool: &MemoryPool,
        bytes: usize,
    ) -> Self {
        match Self::try_acquire(api, caller, bytes) {
            Some(reserved) => reserved,
            // The records and the encoded response exist at the same time.
            None => Self::Chunked(pool.acquire(caller, bytes.saturating_mul(2)).await),
        }
    }

    /// Converts the reservation to a permit for sending `bytes` in chunks. `bytes` may differ from the estimate.
    pub(crate) fn into_permit(
        self,
        shared: &Shared,
        caller: CallerId,
        bytes: usize,
    ) -> MemoryPermit {
        match self {
            Self::Unchunked(_) => shared.memory.reads.force_acquire(caller, bytes),
            Self::Chunked(mut permit) => {
                permit.resize(bytes);
                permit
            }
        }
    }
}

/// Returns the hard memory limit if a response of `bytes` is too large for it.
fn exceeded_limit(api: &Api, bytes: usize) -> Option<usize> {
    api.memory.hard_limit.filter(|limit| bytes > limit / 8 * 3)
}

/// Whether a response of `bytes` is too large for the memory limit, or for any gRPC message.
pub(crate) fn is_too_large(api: &Api, bytes: usize) -> bool {
    bytes > RESPONSE_BYTES_MAX || exceeded_limit(api, bytes).is_some()
}

/// Checks that a response fits within the memory limit, and into a gRPC message. The response is measured only if its
/// estimate is too large. The caller must already have checked the permissions.
///
/// # Errors
/// The response, at the current revision, would be too large.
pub(crate) async fn check_size(
    api: &Arc<Api>,
    caller: CallerId,
    estimate: Estimate,
    request: impl FnOnce() -> pb::TxnRequest,
) -> Result<(), Status> {
    if !is_too_large(api, estimate.response_bytes) {
        return Ok(());
    }
    let task_api = Arc::clone(api);
    let request = request();
    let measure = move || {
        task_api.member.reader.txn_response_size(&request, RESPONSE_BYTES_MAX).map_err(read_error)
    };
    let ResponseSize { records, bytes } = on_read_pool(caller, measure).await?;
    // The limit allows for two copies of the bytes, but the overhead of a record exists only once.
    match exceeded_limit(api, bytes + records * (KEY_BYTES / 2)) {
        None if bytes > RESPONSE_BYTES_MAX => Err(Status::resource_exhausted(format!(
            "etched: the answer does not fit into a gRPC message \
             of {RESPONSE_BYTES_MAX} bytes; ask for fewer keys, or use RangeStream"
        ))),
        None => Ok(()),
        Some(limit) => Err(Status::resource_exhausted(format!(
            "etched: the answer does not fit into the server's memory limit \
             of {limit} bytes; ask for fewer keys, or use a plain Range in key order"
        ))),
    }
}

/// A transaction with one operation.
pub(crate) fn as_txn(op: pb::request_op::Request) -> pb::TxnRequest {
    pb::TxnRequest { success: vec![pb::RequestOp { request: Some(op) }], ..Default::default() }
}

/// Encodes and sends a response.
///
/// # Errors
/// Fails if the response exceeds the maximum message size.
pub(crate) async fn send(
    api: Arc<Api>,
    context: CallContext,
    mut reserved: Reservation,
    response: impl Wire + Send + 'static,
) -> Result<Framed, Status> {
    if let Reservation::Unchunked(permit) = &mut reserved {
        // From here on, the actual response is counted instead of the reservation.
        *permit = None;
    }
    let bytes = response.wire_len();
    let CallContext { caller, compresses, .. } = context;
    if bytes <= SMALL_BYTES || bytes <= api.memory.unchunked_bytes_max(caller) {
        return respond(&response);
    }
    let permit = reserved.into_permit(&api, caller, 2 * bytes);
    let encode = move || {
        let message = respond(&response)?;
        drop(response);
        Ok((if compresses { message.gzip()? } else { message }, permit))
    };
    let (message, permit) = on_read_pool_with_cost(caller, bytes, encode).await?;
    send_message(api, permit, message.into_bytes()).await
}

/// Sends a framed message. The result is always [`Framed::Large`], which is not compressed again.
pub(crate) async fn send_message(
    api: Arc<Api>,
    permit: MemoryPermit,
    mut message: Bytes,
) -> Result<Framed, Status> {
    let spill = api.spill.clone();
    let send = |sender: Sender| async move {
        sender.send(Bytes::copy_from_slice(&message[..PREFIX_LEN])).await?;
        message.advance(PREFIX_LEN);
        send_all(&spill, &sender, permit, message).await
    };
    chunked::message(&api.memory, send).await
}

/// Sends bytes that cannot be regenerated.
///
/// # Errors
/// The client has disconnected, or it reads slowly while other requests wait and the response cannot be spilled to
/// disk.
pub(crate) async fn send_all(
    spill: &SpillFile,
    sender: &Sender,
    permit: MemoryPermit,
    data: Bytes,
) -> Result<(), Status> {
    let Some((mut rest, mut permit)) = send_or_spill(spill, sender, permit, data).await? else {
        return Ok(());
    };
    permit.set_ttl(GRACE_PERIOD);
    sender.send_until(&mut rest, |_| permit.must_release()).await?;
    if rest.is_empty() {
        return Ok(());
    }
    tracing::warn!(
        "canceled a large response, because its client is slow and the response cannot be spilled to disk"
    );
    Err(Status::unavailable(
        "etched: the client is reading a large response too slowly while other requests wait for memory",
    ))
}

/// Sends `data`, and spills it to disk if the permit must be released. Returns the remainder if spilling fails.
pub(crate) async fn send_or_spill(
    spill: &SpillFile,
    sender: &Sender,
    mut permit: MemoryPermit,
    mut data: Bytes,
) -> Result<Option<(Bytes, MemoryPermit)>, Status> {
    permit.resize(data.len());
    permit.set_ttl(PERMIT_TTL);
    sender.send_with_permit(&mut data, &permit).await?;
    if data.is_empty() {
        return Ok(None);
    }
    let spill = spill.clone();
    let rest = data.clone();
    let bytes = data.len();
    let caller = permit.caller();
    let write = move || Ok(spill.write(bytes, &|range| rest.slice(range)));
    match on_read_pool_with_cost(caller, bytes, write).await? {
        Ok(spilled) => {
            drop((data, permit));
            send_spilled(sender, caller, spilled.into(), bytes).await.map(|()| None)
        }
        Err(error) => {
            tracing::debug!(%error, "cannot spill a large response to disk");
            Ok(Some((data, permit)))
        }
    }
}

async fn send_spilled(
    sender: &Sender,
    caller: CallerId,
    spilled: Arc<dyn SpilledBytes>,
    bytes: usize,
) -> Result<(), Status> {
    let mut offset = 0;
    while offset < bytes {
        sender.ready().await?;
        let spilled = Arc::clone(&spilled);
        let max_bytes = sender.chunk_bytes();
        let chunk =
            on_read_pool_with_cost(caller, max_bytes, move || Ok(spilled.read(offset, max_bytes)))
                .await?
                .map_err(|error| {
                    Status::unavailable(format!(
                        "etched: cannot read a large response back from disk: {error}"
                    ))
                })?;
        offset += chunk.len();
        sender.send(chunk).await?;
    }
    Ok(())
}
