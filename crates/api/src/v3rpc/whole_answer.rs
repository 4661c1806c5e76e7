//! Sends large answers that have to be in memory as a whole: sorted ranges, transactions, previous values of a
//! deletion, lists of leases and their keys, and compressed answers.
//!
//! ```text
//! estimate ──> share of the budget, in turn ──> answer ──> pieces ──as fast as the client takes──> HTTP/2 stream
//!                                                            └──slow client, and others wait──> file ──^
//! ```
//! The share is taken before the answer is made, and for a write before it is proposed. It shrinks with each piece that
//! is sent. Such an answer cannot be made again, so the rest for a slow client moves to a file without a name.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etched_proto::raw::Wire;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::blocking::{on_read_pool, read_bytes};
use super::large_range::LARGE_BYTES;
use super::pieces::{self, Sender, gone, next_permit};
use super::reply::reply;
use crate::state::Api;
use crate::state::large_answers::{HOLD, Share};
use etched_net::grpc::{Framed, GzipMessage, PREFIX};
use etched_net::origin::{Origin, Unsent};

/// Bytes of a piece.
const PIECE_BYTES: usize = 256 << 10;
/// No answer moves to the disk if less than this would stay free.
const FREE_BYTES_MIN: u64 = 1 << 30;
/// If the answer cannot move to the disk, the client has so much more time. Then the answer ends with an error.
const LAST_HOLD: Duration = Duration::from_secs(5);

/// Waits for the memory of an answer of about `bytes`, and of `other` bytes that are read for it. None for a small
/// answer.
///
/// # Errors
/// The answer does not fit into the memory limit of the process.
pub(super) async fn share(
    shared: &Api,
    bytes: usize,
    other: usize,
) -> Result<Option<Share>, Status> {
    if bytes.saturating_add(other) <= LARGE_BYTES {
        return Ok(None);
    }
    // The records and the encoded answer exist at the same time.
    let needed = bytes.saturating_mul(2);
    if let Some(limit) = etched_budgets::get().limit.filter(|limit| needed > limit / 4 * 3) {
        return Err(Status::resource_exhausted(format!(
            "etched: the answer does not fit into the server's memory limit \
             of {limit} bytes; ask for fewer keys, or use a plain Range in key order"
        )));
    }
    let origin = Origin::current();
    let _slot = origin.memory.answers.large_slot().await;
    Ok(Some(shared.large.whole.share(needed.max(other).min(u32::MAX as usize)).await))
}

/// Encodes and sends an answer. `share` is that of [`share`]. The answer may differ from its estimate.
///
/// # Errors
/// The answer is larger than a message may be.
pub(super) async fn send(
    shared: Arc<Api>,
    share: Option<Share>,
    answer: impl Wire + Send + 'static,
) -> Result<Framed, Status> {
    let bytes = answer.wire_len();
    if bytes <= LARGE_BYTES {
        return reply(&answer);
    }
    let share = share.unwrap_or_else(|| shared.large.whole.share_now(2 * bytes));
    let encode = move || {
        let message = reply(&answer)?.into_bytes();
        drop(answer);
        Ok((cut(&message), share))
    };
    let (pieces, share) = read_bytes(bytes, encode).await?;
    send_message(shared, Origin::unsent_pieces(), share, pieces).await
}

/// Copies, because a piece that the client does not take must not keep the whole answer.
fn cut(message: &[u8]) -> VecDeque<Bytes> {
    message.chunks(PIECE_BYTES).map(Bytes::copy_from_slice).collect()
}

async fn send_message(
    shared: Arc<Api>,
    unsent: Arc<Unsent>,
    share: Share,
    pieces: VecDeque<Bytes>,
) -> Result<Framed, Status> {
    pieces::message(|to| async move { send_pieces(&shared, &to, &unsent, share, pieces).await })
        .await
}

/// Sends the pieces of an answer that is in memory.
///
/// # Errors
/// The client has left. Or it reads slowly, others wait, and the disk cannot take the answer.
pub(super) async fn send_pieces(
    shared: &Arc<Api>,
    to: &Sender,
    unsent: &Arc<Unsent>,
    mut share: Share,
    mut pieces: VecDeque<Bytes>,
) -> Result<(), Status> {
    share.resize(pieces.iter().map(Bytes::len).sum());
    share.hold_for(HOLD);
    let mut may_spill = true;
    while let Some(length) = pieces.front().map(Bytes::len) {
        if let Some(permit) = next_permit(to, Some(&share), || {}).await? {
            permit.send(Ok(unsent.count(pieces.pop_front().unwrap_or_default())));
            share.resize(share.bytes() - length);
        } else if std::mem::take(&mut may_spill) {
            let (shared, copy) = (Arc::clone(shared), pieces.clone());
            match on_read_pool(move || Ok(Spilled::write(&shared, copy))).await? {
                Ok(spilled) => {
                    drop((pieces, share));
                    return spilled.send(to, unsent).await;
                }
                Err(error) => tracing::warn!(%error, "cannot move a large answer to the disk"),
            }
            share.hold_for(LAST_HOLD);
        } else {
            return Err(Status::unavailable(
                "etched: the client takes its large answer too slowly while others wait",
            ));
        }
    }
    Ok(())
}

/// Pieces in a file. The file has no name, so nothing stays of it after a crash.
struct Spilled {
    file: Arc<File>,
    lengths: Vec<usize>,
    _permit: OwnedSemaphorePermit,
}

impl Spilled {
    fn write(shared: &Api, pieces: VecDeque<Bytes>) -> io::Result<Self> {
        let lengths: Vec<usize> = pieces.iter().map(Bytes::len).collect();
        let bytes = lengths.iter().sum::<usize>() as u64;
        let mebibytes = bytes.div_ceil(1 << 20) as u32;
        let permit = Arc::clone(&shared.large.spilled).try_acquire_many_owned(mebibytes);
        let permit = permit.map_err(|_| io::Error::other("too many answers are there"))?;
        if shared.disk_available_bytes() < FREE_BYTES_MIN + bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let path = shared.config.paths().member.join(format!("answer-{:x}", shared.next_id()));
        let mut file =
            File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        std::fs::remove_file(&path)?;
        pieces.iter().try_for_each(|piece| file.write_all(piece))?;
        Ok(Self { file: Arc::new(file), lengths, _permit: permit })
    }

    async fn send(self, to: &Sender, unsent: &Arc<Unsent>) -> Result<(), Status> {
        let mut at = 0;
        for &length in &self.lengths {
            let (permit, file) = (to.reserve().await.map_err(|_| gone())?, Arc::clone(&self.file));
            let read = move || {
                let mut piece = vec![0; length];
                file.read_exact_at(&mut piece, at).map(|()| piece).map_err(|error| {
                    Status::unavailable(format!("etched: cannot read a large answer back: {error}"))
                })
            };
            permit.send(Ok(unsent.count(read_bytes(length, read).await?.into())));
            at += length as u64;
        }
        Ok(())
    }
}

/// Compresses a large message piece by piece, on the read pool. Its length is known only at the end.
///
/// # Errors
/// The error of the source. Nothing of the message has been sent then.
pub(super) async fn gzip(shared: Arc<Api>, message: Framed) -> Result<Framed, Status> {
    let share = shared.large.compressed.share(message.len()).await;
    let (first, mut rest) = message.into_parts();
    let mut gzip = on_read_pool(move || GzipMessage::default().push(&first[PREFIX..])).await?;
    while let Some(source) = &mut rest {
        let piece = std::future::poll_fn(|cx| source.as_mut().poll_chunk(cx)).await;
        let Some(piece) = piece.transpose()? else { break };
        gzip = on_read_pool(move || gzip.push(&piece)).await?;
    }
    let pieces = on_read_pool(move || Ok(cut(&gzip.finish()?.into_bytes()))).await?;
    send_message(shared, Arc::clone(&Origin::current().memory.answers), share, pieces).await
}
