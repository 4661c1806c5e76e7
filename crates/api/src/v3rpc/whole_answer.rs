//! Sends large responses that have to be in memory as a whole: sorted ranges, transactions, previous values of a
//! deletion, lists of leases and their keys, and compressed responses.
//!
//! ```text
//! estimate ──> share of the budget, in turn ──> answer ──> pieces ──as fast as the client takes──> HTTP/2 stream
//!                                                            └──slow client, and others wait──> file ──^
//! ```
//! The permit is acquired before the response is built, and for a write before it is proposed. Such a response cannot
//! be rebuilt, so for a slow client the remainder is spilled to a file. An estimate may delay a request, but only a
//! measured size rejects it.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use etched_proto::etcdserverpb as pb;
use etched_proto::raw::Wire;
use etched_watch::{Overflow as _, Overflowed};
use tonic::Status;

use super::blocking::{on_read_pool, read_bytes};
use super::estimate::Estimate;
use super::pieces::{self, Sender};
use super::reply::{read_error, reply};
use crate::state::Api;
use crate::state::memory::{HOLD, MemoryPool, SMALL_BYTES, Share};
use etched_net::grpc::{Framed, PREFIX};
use etched_net::origin::{CallerId, Origin};

/// The extra time that a slow client gets if its response cannot be spilled to disk. After it, the call fails if others
/// wait.
const LAST_HOLD: Duration = Duration::from_secs(5);

/// Memory for a response that is not made yet.
pub(super) enum Reserved {
    /// The connection is expected to get it in one piece.
    OnePiece(Option<Share>),
    Pieces(Share),
}

impl Reserved {
    /// Reserves memory for a response of about `bytes`, if that is possible without waiting.
    pub(super) fn at_once(api: &Api, caller: CallerId, bytes: usize) -> Option<Self> {
        if bytes <= SMALL_BYTES {
            return Some(Self::OnePiece(None));
        }
        let fits = bytes <= api.memory.one_piece_max(caller);
        fits.then(|| Self::OnePiece(Some(api.memory.unsent.share_now(caller, bytes))))
    }

    /// Waits for the memory of a response of about `bytes`.
    pub(super) async fn of(api: &Api, caller: CallerId, pool: &MemoryPool, bytes: usize) -> Self {
        match Self::at_once(api, caller, bytes) {
            Some(reserved) => reserved,
            // The records and the encoded response exist at the same time.
            None => Self::Pieces(pool.share(caller, bytes.saturating_mul(2)).await),
        }
    }

    /// Converts the reservation to a permit for sending `bytes` in chunks. `bytes` may differ from the estimate.
    pub(super) fn into_share(self, api: &Api, caller: CallerId, bytes: usize) -> Share {
        match self {
            Self::OnePiece(_) => api.memory.reads.share_now(caller, bytes),
            Self::Pieces(mut share) => {
                share.resize(bytes);
                share
            }
        }
    }
}

/// Returns the memory limit if a response of `bytes` is too large for it.
pub(super) fn exceeded_limit(api: &Api, bytes: usize) -> Option<usize> {
    api.memory.limit.filter(|limit| bytes > limit / 8 * 3)
}

/// Measures the response to a request whose estimate is too large. The caller has checked the permissions.
///
/// # Errors
/// The response that the request has now does not fit into the memory limit.
pub(super) async fn check_size(
    api: &Arc<Api>,
    caller: CallerId,
    estimate: Estimate,
    request: impl FnOnce() -> pb::TxnRequest,
) -> Result<(), Status> {
    if exceeded_limit(api, estimate.answer).is_none() {
        return Ok(());
    }
    let (reading, request) = (Arc::clone(api), request());
    let measure = move || reading.member.reader.answer_bytes(&request).map_err(read_error);
    match exceeded_limit(api, on_read_pool(caller, measure).await?) {
        None => Ok(()),
        Some(limit) => Err(Status::resource_exhausted(format!(
            "etched: the answer does not fit into the server's memory limit \
             of {limit} bytes; ask for fewer keys, or use a plain Range in key order"
        ))),
    }
}

/// A transaction with one operation.
pub(super) fn as_txn(op: pb::request_op::Request) -> pb::TxnRequest {
    pb::TxnRequest { success: vec![pb::RequestOp { request: Some(op) }], ..Default::default() }
}

/// Encodes and sends a response.
///
/// # Errors
/// The response is larger than a message may be.
pub(super) async fn send(
    api: Arc<Api>,
    origin: Origin,
    mut reserved: Reserved,
    answer: impl Wire + Send + 'static,
) -> Result<Framed, Status> {
    if let Reserved::OnePiece(share) = &mut reserved {
        // From here on, the actual response is counted instead of the reservation.
        *share = None;
    }
    let (bytes, Origin { caller, compresses, .. }) = (answer.wire_len(), origin);
    if bytes <= SMALL_BYTES || bytes <= api.memory.one_piece_max(caller) {
        return reply(&answer);
    }
    let share = reserved.into_share(&api, caller, 2 * bytes);
    let encode = move || {
        let message = reply(&answer)?;
        drop(answer);
        Ok((if compresses { message.gzip()? } else { message }, share))
    };
    let (message, share) = read_bytes(caller, bytes, encode).await?;
    send_message(api, share, message.into_bytes()).await
}

/// Sends a framed message. The result is always [`Framed::Large`], which is not compressed again.
pub(super) async fn send_message(
    api: Arc<Api>,
    share: Share,
    mut message: Bytes,
) -> Result<Framed, Status> {
    let sending = Arc::clone(&api);
    let send = |to: Sender| async move {
        to.send(Bytes::copy_from_slice(&message[..PREFIX])).await?;
        message.advance(PREFIX);
        send_all(&sending, &to, share, message).await
    };
    pieces::message(&api.memory, send).await
}

/// Sends bytes that cannot be made again.
///
/// # Errors
/// The client has left. Or it reads slowly, others wait, and the disk cannot take the response.
pub(super) async fn send_all(
    api: &Arc<Api>,
    to: &Sender,
    share: Share,
    data: Bytes,
) -> Result<(), Status> {
    let Some((mut rest, mut share)) = send_or_spill(api, to, share, data).await? else {
        return Ok(());
    };
    share.hold_for(LAST_HOLD);
    to.send_until(&mut rest, |_| share.is_due()).await?;
    if rest.is_empty() {
        return Ok(());
    }
    tracing::warn!(
        "canceled a large answer, because its client is slow and the disk cannot take it"
    );
    Err(Status::unavailable(
        "etched: the client takes its large answer too slowly while others wait",
    ))
}

/// Sends `data`, from the disk if the permit has to be given up. Returns the rest if the disk cannot take it.
pub(super) async fn send_or_spill(
    api: &Arc<Api>,
    to: &Sender,
    mut share: Share,
    mut data: Bytes,
) -> Result<Option<(Bytes, Share)>, Status> {
    share.resize(data.len());
    share.hold_for(HOLD);
    to.send_held(&mut data, &share).await?;
    if data.is_empty() {
        return Ok(None);
    }
    let (spill, rest, bytes) = (api.spill.clone(), data.clone(), data.len());
    let (caller, write) = (share.caller(), move || Ok(spill.write(bytes, &|at| rest.slice(at))));
    match read_bytes(caller, bytes, write).await? {
        Ok(spilled) => {
            drop((data, share));
            send_spilled(to, caller, spilled.into(), bytes).await.map(|()| None)
        }
        Err(error) => {
            tracing::debug!(%error, "cannot move a large answer to the disk");
            Ok(Some((data, share)))
        }
    }
}

async fn send_spilled(
    to: &Sender,
    caller: CallerId,
    spilled: Arc<dyn Overflowed>,
    bytes: usize,
) -> Result<(), Status> {
    let mut at = 0;
    while at < bytes {
        to.ready().await?;
        let (spilled, most) = (Arc::clone(&spilled), to.piece_bytes());
        let piece = read_bytes(caller, most, move || Ok(spilled.read(at, most))).await?.map_err(
            |error| {
                Status::unavailable(format!("etched: cannot read a large answer back: {error}"))
            },
        )?;
        at += piece.len();
        to.send(piece).await?;
    }
    Ok(())
}
