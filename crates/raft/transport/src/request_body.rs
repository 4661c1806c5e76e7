//! Bodies of the requests that this member sends to its peers.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::sync::mpsc;

use crate::Error;

/// The body of a request.
pub(crate) enum RequestBody {
    Empty,
    Full(Option<Bytes>),
    Snapshot(SnapshotRequest),
}

/// A MsgSnap, followed by its database or its rows.
pub(crate) struct SnapshotRequest {
    /// The encoded message; None after it was sent.
    pub(crate) head: Option<Bytes>,
    pub(crate) chunks: mpsc::Receiver<io::Result<Bytes>>,
    /// Database bytes left to send. `None` for rows, which carry an end marker.
    pub(crate) left: Option<u64>,
    /// Bytes handed to the connection so far.
    pub(crate) sent: Arc<AtomicU64>,
}

impl SnapshotRequest {
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Error>>> {
        let chunk = match self.head.take() {
            Some(head) => head,
            None if self.left == Some(0) => return Poll::Ready(None),
            None => match (ready!(self.chunks.poll_recv(cx)), &mut self.left) {
                (Some(Ok(chunk)), None) => chunk,
                (Some(Ok(chunk)), Some(left)) => match left.checked_sub(chunk.len() as u64) {
                    Some(rest) => {
                        *left = rest;
                        chunk
                    }
                    None => return Poll::Ready(Some(Err(Error::Size))),
                },
                (Some(Err(error)), _) => return Poll::Ready(Some(Err(error.into()))),
                (None, None) => return Poll::Ready(None),
                (None, Some(_)) => return Poll::Ready(Some(Err(Error::Size))),
            },
        };
        self.sent.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        Poll::Ready(Some(Ok(chunk)))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let chunk = match self.get_mut() {
            Self::Empty => None,
            Self::Full(bytes) => bytes.take().map(Ok),
            Self::Snapshot(snapshot) => ready!(snapshot.poll_chunk(cx)),
        };
        Poll::Ready(chunk.map(|chunk| chunk.map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty | Self::Full(None) => true,
            Self::Full(Some(_)) => false,
            Self::Snapshot(snapshot) => snapshot.head.is_none() && snapshot.left == Some(0),
        }
    }

    /// The size is exact, except for rows, so the receiver can detect a truncated body.
    fn size_hint(&self) -> SizeHint {
        let length = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, |bytes| bytes.len() as u64);
        match self {
            Self::Empty => SizeHint::with_exact(0),
            Self::Full(bytes) => SizeHint::with_exact(length(bytes)),
            Self::Snapshot(SnapshotRequest { head, left, .. }) => left
                .map_or_else(SizeHint::default, |left| SizeHint::with_exact(length(head) + left)),
        }
    }
}
