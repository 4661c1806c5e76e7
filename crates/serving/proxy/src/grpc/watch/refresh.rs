//! Requests progress periodically and before a failover, so that quiet watches can resume at another endpoint.
//!
//! A watch resumes from the last revision that it is known to have reached. If the watch receives no events, that
//! revision may be compacted. The responses to these requests are not forwarded to clients. The requests are sent only
//! to etched members: older etcd versions can send a progress response ahead of events, and a watch that resumed from
//! such a response would lose those events.

use etched_net::grpc::ORDERED_PROGRESS;
use etched_proto::etcdserverpb::watch_request::RequestUnion;
use etched_proto::etcdserverpb::{WatchProgressRequest, WatchRequest};
use http::{HeaderMap, HeaderValue};
use tokio::sync::watch;

use super::PATH;
use crate::grpc::upstream::{BidiStream, Upstream};

/// The proxy's own progress requests on one stream.
pub(super) struct Refresh {
    refresh_due: watch::Receiver<()>,
    /// Whether the latest request is still unanswered. The server may never respond to it.
    is_requested: bool,
}

impl Refresh {
    pub(super) fn new(stream: &BidiStream) -> Self {
        Self { refresh_due: stream.refresh_due.clone(), is_requested: false }
    }

    /// Waits until the next request is due. Cancel safe.
    pub(super) async fn due(&mut self) {
        if self.refresh_due.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Sends a progress request if the server guarantees ordered progress responses. Returns whether it did.
    pub(super) fn request(&mut self, stream: &mut BidiStream) -> bool {
        self.is_requested = stream.has_response_header(ORDERED_PROGRESS);
        if self.is_requested {
            send_progress_request(stream);
        }
        self.is_requested
    }

    /// Returns whether a progress response answers the proxy's own request, and clears that request. Such a response
    /// may predate a client's pending request, so the client's request must be sent again.
    pub(super) fn takes_response(&mut self) -> bool {
        std::mem::take(&mut self.is_requested)
    }
}

/// Opens a watch stream, and asks whether its progress responses are ordered.
pub(super) async fn open_stream(upstream: &Upstream, mut headers: HeaderMap) -> BidiStream {
    headers.insert(ORDERED_PROGRESS, HeaderValue::from_static("true"));
    upstream.open(PATH, &headers).await
}

pub(super) fn send_progress_request(stream: &mut BidiStream) {
    let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
    stream.send(&WatchRequest { request_union: Some(request) });
}
