//! Sends messages to a peer that has no open stream, one POST per message.
//!
//! Four messages can be in flight and 64 queued. Further messages are dropped and reported to raft. No message is sent
//! twice, because a duplicated read request could return stale state.
//!
//! Connections are reused, because opening one costs up to three round trips.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use etched_proto::raftpb::Message;
use http::StatusCode;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::connect::{IdleConnections, send};
use crate::link::Link;
use crate::request_body::RequestBody;
use crate::url::PeerUrl;
use crate::{Error, wire};

/// Maximum number of messages in flight, as in etcd.
const WORKERS: usize = 4;
/// Maximum number of queued messages, as in etcd. Further messages are dropped and reported to raft.
pub const PIPELINE_QUEUE_MAX: usize = 64;

/// The idle timeout of a pooled connection. etcd's peer port closes an idle connection after five seconds, and one
/// round trip counts towards that time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The name that etcd's log messages use for this kind of connection.
const NAME: &str = "pipeline";

/// Sends messages until the other end of the queue is dropped.
pub(crate) async fn run(link: Arc<Link>, mut queue: mpsc::Receiver<Message>) {
    let mut posts = JoinSet::new();
    let idle = Arc::<IdleConnections>::default();
    loop {
        tokio::select! {
            Some(_) = posts.join_next() => {}
            Some(message) = queue.recv(), if posts.len() < WORKERS => {
                posts.spawn(send_one(Arc::clone(&link), Arc::clone(&idle), message));
            }
            else => return,
        }
    }
}

async fn send_one(link: Arc<Link>, idle: Arc<IdleConnections>, message: Message) {
    let url = link.picker.pick();
    let size = message.encoded_len();
    match post(&link, &idle, &url, &message).await {
        Ok(()) => {
            link.status.activate();
            link.metrics.count_sent_bytes(size);
        }
        Err(error) => {
            // Trust a removal notice only if the URL has an IP address. For a host name, only the stream reader can
            // confirm which member sent the notice.
            if matches!(error, Error::Removed) && url.host().parse::<std::net::IpAddr>().is_ok() {
                link.local.raft.report_removed(link.id);
            }
            link.report_failure(&url, NAME, "write", &error);
            link.local.raft.report_unreachable(link.id);
            link.metrics.sent_failures.inc();
        }
    }
}

async fn post(
    link: &Link,
    idle: &IdleConnections,
    url: &PeerUrl,
    message: &Message,
) -> Result<(), Error> {
    let local = &link.local;
    let name = url.to_string();
    let mut sender = match idle.take(&name, IDLE_TIMEOUT) {
        Some(sender) => sender,
        None => {
            let (sender, connection) =
                local.config.dialer.dial(url, local.config.write_timeout).await?;
            // The task ends when the sender is dropped.
            tokio::spawn(connection);
            sender
        }
    };
    let mut body = BytesMut::with_capacity(message.encoded_len());
    message.encode(&mut body).expect("BytesMut grows on demand");
    let body = RequestBody::Full(Some(body.freeze()));
    let request = wire::post(local, url, "/raft", "application/protobuf", body);
    let response = send(&mut sender, request).await?;
    if response.status() != StatusCode::NO_CONTENT {
        return Err(wire::error_from_response(local, link.id, response).await);
    }
    idle.put(&name, sender);
    Ok(())
}
