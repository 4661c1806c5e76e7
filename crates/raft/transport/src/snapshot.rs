//! Sends and receives snapshots. A snapshot is one POST with a raft message and the bytes of the database.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use etched_proto::raftpb::Message;
use http::StatusCode;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::codec::{MessageDecoder, put_message};
use crate::connect::drive;
use crate::link::Link;
use crate::local::Hex;
use crate::metrics::PeerMetrics;
use crate::request_body::{RequestBody, SnapshotRequest};
use crate::url::PeerUrl;
use crate::{DecodeError, Error, wire};

/// Maximum size of the raft message that precedes the database, as in etcd. The message contains the member list.
pub const SNAPSHOT_MESSAGE_BYTES_MAX: u64 = 64 << 20;
/// How long the connection may be idle. The receiver fsyncs the database before it responds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// The read rate assumed for a receiver with a slow disk. It is used to extend the idle timeout, because the receiver
/// converts the database to its own format before it responds.
const READ_BYTES_PER_SECOND: u64 = 4 << 20;

/// The name that etcd's log messages use for snapshot transfers.
const NAME: &str = "sendMsgSnap";

/// The URL paths for snapshots sent as a database file and as rows. etcd supports only the first.
pub(crate) const PATH: &str = "/raft/snapshot";
pub(crate) const ROWS_PATH: &str = "/raft/snapshot/rows";

/// A database to be sent.
#[derive(Debug)]
pub struct SnapshotSource {
    /// The size of the database, or `None` for rows. Rows carry an end marker, and are sent only to a member that
    /// [accepts rows](crate::Transport::accepts_rows).
    pub size: Option<u64>,
    /// The snapshot data. The channel is closed when the receiver needs no more data.
    pub chunks: mpsc::Receiver<io::Result<Bytes>>,
}

/// Sends a snapshot and reports the outcome to raft, even if the task is aborted before it starts.
pub(crate) fn send(
    link: Arc<Link>,
    message: Message,
    source: SnapshotSource,
) -> impl Future<Output = ()> + Send {
    let mut outcome = ReportGuard { link, sent: false };
    async move {
        outcome.sent = send_now(&outcome.link, &message, source).await;
        drop(outcome);
    }
}

/// Reports the outcome to raft when it is dropped.
struct ReportGuard {
    link: Arc<Link>,
    sent: bool,
}

impl Drop for ReportGuard {
    fn drop(&mut self) {
        let Link { local, id, metrics, .. } = &*self.link;
        if !self.sent {
            metrics.sent_failures.inc();
            metrics.snapshot_send.failures.inc();
            local.raft.report_unreachable(*id);
        }
        // Clear this flag before reporting, because raft may send another snapshot as soon as it receives the report.
        self.link.snapshot_in_flight.store(false, Ordering::Relaxed);
        local.raft.report_snapshot(*id, self.sent);
    }
}

async fn send_now(link: &Link, message: &Message, source: SnapshotSource) -> bool {
    let url = link.picker.pick();
    let started = Instant::now();
    let total = source.size.map(|size| size.saturating_add(message.encoded_len() as u64));
    let index = snapshot_index(message);
    let peer = Hex(link.id);
    tracing::info!(
        "snapshot-index" = index,
        "remote-peer-id" = %peer,
        bytes = total,
        "sending database snapshot"
    );
    let sending = link.metrics.snapshot_send.track_in_flight();
    let bytes = Arc::new(AtomicU64::new(0));
    let sent = post(link, &url, message, source, &bytes).await;
    drop(sending);
    let total = bytes.load(Ordering::Relaxed);
    let Err(error) = sent else {
        link.status.activate();
        link.metrics.count_sent_bytes(usize::try_from(total).unwrap_or(usize::MAX));
        link.metrics.snapshot_send.succeeded(started.elapsed());
        tracing::info!(
            "snapshot-index" = index,
            "remote-peer-id" = %peer,
            bytes = total,
            "sent database snapshot"
        );
        return true;
    };
    tracing::warn!(
        "snapshot-index" = index,
        "remote-peer-id" = %peer,
        bytes = total,
        %error,
        "failed to send database snapshot"
    );
    link.report_failure(&url, NAME, "post", &error);
    false
}

async fn post(
    link: &Link,
    url: &PeerUrl,
    message: &Message,
    source: SnapshotSource,
    sent: &Arc<AtomicU64>,
) -> Result<(), Error> {
    let local = &link.local;
    // A row-format snapshot has no size and needs no extra time, because the receiver stores rows as they arrive.
    let idle = IDLE_TIMEOUT + Duration::from_secs(source.size.unwrap_or(0) / READ_BYTES_PER_SECOND);
    let (mut sender, connection) = local.config.dialer.dial(url, idle).await?;
    let mut head = BytesMut::new();
    put_message(message, &mut head);
    let SnapshotSource { size, chunks } = source;
    let head = Some(head.freeze());
    let sent = Arc::clone(sent);
    let body = RequestBody::Snapshot(SnapshotRequest { head, chunks, left: size, sent });
    let path = if size.is_some() { PATH } else { ROWS_PATH };
    let request = wire::post(local, url, path, "application/octet-stream", body);
    drive(connection, async {
        let response = sender.send_request(request).await?;
        match response.status() {
            StatusCode::NO_CONTENT => Ok(()),
            _ => Err(wire::error_from_response(local, link.id, response).await),
        }
    })
    .await
}

/// The index of the snapshot in a MsgSnap.
pub(crate) fn snapshot_index(message: &Message) -> Option<u64> {
    message.snapshot.as_ref()?.metadata.as_ref()?.index
}

/// A snapshot that is being received. Only one chunk of it is in memory at a time.
#[derive(Debug)]
pub struct SnapshotBody {
    /// Snapshot bytes that were read together with the raft message.
    first: Bytes,
    body: Incoming,
    idle: Duration,
    are_rows: bool,
    metrics: Arc<PeerMetrics>,
}

impl SnapshotBody {
    /// Whether the snapshot consists of rows, which carry an end marker, rather than a database file.
    pub fn are_rows(&self) -> bool {
        self.are_rows
    }

    /// The next chunk, which is not empty; None at the end.
    ///
    /// # Errors
    /// The connection broke, or nothing arrived within the read timeout. The snapshot is then incomplete.
    pub async fn chunk(&mut self) -> io::Result<Option<Bytes>> {
        let chunk = match self.first.is_empty() {
            false => Some(std::mem::take(&mut self.first)),
            true => next_chunk(&mut self.body, self.idle).await?,
        };
        self.metrics.count_received_bytes(chunk.as_ref().map_or(0, Bytes::len));
        Ok(chunk)
    }
}

/// The next bytes of a body. Fails if none arrive within `idle`.
pub(crate) async fn next_chunk(body: &mut Incoming, idle: Duration) -> io::Result<Option<Bytes>> {
    loop {
        let frame = tokio::time::timeout(idle, body.frame()).await;
        let Some(frame) = frame.map_err(|_| io::ErrorKind::TimedOut)? else { return Ok(None) };
        match frame.map_err(io::Error::other)?.into_data() {
            Ok(bytes) if !bytes.is_empty() => return Ok(Some(bytes)),
            _ => {}
        }
    }
}

/// Size of the message's length prefix.
const LENGTH_BYTES: usize = 8;

/// The raft message at the start of a snapshot request could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReceiveError {
    #[error("{}", if *any { "unexpected EOF" } else { "EOF" })]
    End { any: bool },
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Decode(#[from] DecodeError),
}

/// Reads the message in front of a snapshot, and returns it with the rest of the body.
pub(crate) async fn receive(
    local: &crate::local::LocalMember,
    mut body: Incoming,
    are_rows: bool,
) -> Result<(Message, SnapshotBody), ReceiveError> {
    let idle = local.config.read_timeout;
    let mut decoder = MessageDecoder::new(SNAPSHOT_MESSAGE_BYTES_MAX);
    let mut bytes_read = 0;
    let message = loop {
        if let Some(message) = decoder.decode()? {
            break message;
        }
        match next_chunk(&mut body, idle).await? {
            Some(bytes) => {
                bytes_read += bytes.len();
                decoder.extend(&bytes);
            }
            None => {
                return Err(ReceiveError::End {
                    any: bytes_read != 0 && bytes_read != LENGTH_BYTES,
                });
            }
        }
    };
    let first = decoder.into_remainder();
    let metrics = local.metrics.peer(message.from.unwrap_or_default());
    Ok((message, SnapshotBody { first, body, idle, are_rows, metrics }))
}
