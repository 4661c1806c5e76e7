//! The receiving side of a stream: connects to the peer, reads messages, and reconnects when the stream ends.
//!
//! This module also detects that the peer's process has exited: no stream is open in either direction, and every URL
//! refuses connections. A live peer behind a restarting proxy is not reported, because the streams that the peer opened
//! itself stay open.

use std::io::ErrorKind;
use std::sync::Arc;

use etched_proto::raftpb::Message;
use http::StatusCode;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use prost::Message as _;
use tokio::time::Instant;

use crate::codec::{Decoder, StreamType, is_link_heartbeat};
use crate::connect::drive;
use crate::link::{Link, StreamGuard};
use crate::local::Hex;
use crate::redial::{DOWN_AFTER, RETRY_INTERVAL, Redial};
use crate::url::PeerUrl;
use crate::{Error, MessageRefused, wire};

/// Reads a stream until the task is aborted.
pub(crate) async fn run(link: Arc<Link>, kind: StreamType) {
    match kind {
        StreamType::Message => read_messages(&link).await,
        StreamType::MsgApp => read_appends(&link).await,
    }
}

/// Reads the general stream, and reports a peer that is down.
async fn read_messages(link: &Arc<Link>) {
    let mut redial = Redial::default();
    let mut refusals = Refusals::default();
    loop {
        let started = Instant::now();
        let url = link.picker.pick();
        let result = attempt(link, StreamType::Message, &url).await;
        match &result {
            Ok(()) if started.elapsed() >= RETRY_INTERVAL => redial = Redial::after_stream(),
            Ok(()) => {}
            Err(error) => link.status.set_stream_failure(Some(cause(error))),
        }
        let is_down = refusals.record_attempt(link, url, &result);
        if is_down {
            link.local.raft.report_down(link.id);
        }
        let may_be_down = refusals.since.is_some() && !is_down;
        tokio::time::sleep_until(started + redial.next_pause(may_be_down)).await;
    }
}

/// Reads the `MsgApp` stream. This stream reconnects only while another open stream shows that the peer is alive. Until
/// it has reconnected, the peer can send appends on the general stream.
async fn read_appends(link: &Arc<Link>) {
    loop {
        let started = Instant::now();
        // The failure has already been reported, and needs no handling here.
        let _ = attempt(link, StreamType::MsgApp, &link.picker.pick()).await;
        // Wait at least `DOWN_AFTER`, because the other streams of a dead peer end within that time.
        tokio::time::sleep_until((started + RETRY_INTERVAL).max(Instant::now() + DOWN_AFTER)).await;
        while !link.has_streams() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Dials, reads the stream to its end, and reports a failed dial.
async fn attempt(link: &Arc<Link>, kind: StreamType, url: &PeerUrl) -> Result<(), Error> {
    let result = connect_and_read(link, kind, url).await;
    result.inspect_err(|error| link.report_failure(url, kind.name(), "dial", error))
}

/// Returns the metrics label for a connection error.
fn cause(error: &Error) -> &'static str {
    let source = match error {
        Error::Timeout(_) => return "timeout",
        Error::ClusterIdMismatch => return "other_cluster",
        Error::IncompatibleVersion => return "version",
        Error::Io(source) => Some(source),
        // With TLS 1.3, a client certificate is rejected only after the handshake, so the rejection surfaces as an HTTP
        // error.
        Error::Http(error) => {
            std::error::Error::source(error).and_then(|inner| inner.downcast_ref())
        }
        _ => None,
    };
    match source.map(std::io::Error::kind) {
        Some(ErrorKind::ConnectionRefused) => "refused",
        Some(ErrorKind::TimedOut) => "timeout",
        // On a socket, only TLS errors have this kind.
        Some(ErrorKind::InvalidData) => "tls",
        _ => "other",
    }
}

/// Tracks consecutive refused connection attempts.
#[derive(Default)]
struct Refusals {
    since: Option<Instant>,
    /// The URLs that have refused a connection. They can come in any order, because the peer's other stream reader also
    /// advances the URL picker.
    urls: Vec<PeerUrl>,
}

impl Refusals {
    /// Adds the result of an attempt. Returns whether the peer is down.
    fn record_attempt(&mut self, link: &Link, url: PeerUrl, result: &Result<(), Error>) -> bool {
        if !matches!(result, Err(Error::Io(error)) if error.kind() == ErrorKind::ConnectionRefused)
        {
            *self = Self::default();
            return false;
        }
        if !self.urls.contains(&url) {
            self.urls.push(url);
        }
        self.since.get_or_insert_with(Instant::now).elapsed() >= DOWN_AFTER
            && link.picker.all(|url| self.urls.contains(url))
            && !link.has_streams()
    }
}

/// Opens one connection and reads its stream. An error means that the stream was never established.
async fn connect_and_read(link: &Arc<Link>, kind: StreamType, url: &PeerUrl) -> Result<(), Error> {
    let local = &link.local;
    let dialer = &local.config.dialer;
    let (mut sender, connection, address) =
        dialer.dial_at(url, None, local.config.read_timeout).await?;
    let path = format!("/raft/stream/{}/{:x}", kind.path(), local.config.id);
    let request = wire::get(local, url, &path, link.id);
    drive(connection, async {
        let response = sender.send_request(request).await?;
        if response.status() != StatusCode::OK {
            let refusal = wire::error_from_response(local, link.id, response).await;
            if matches!(refusal, Error::Removed) {
                // A copy started with `--force-new-cluster` also reports a removal, and may have taken over an old
                // address of the peer.
                if let Some(address) = address
                    && !dialer.resolver.resolves_to(url.host(), address.ip()).await
                {
                    return Err(Error::Unidentified(link.id));
                }
                local.raft.report_removed(link.id);
            }
            return Err(refusal);
        }
        let _open = StreamGuard::new(link);
        let _route = (kind == StreamType::Message)
            .then(|| dialer.routes.insert(link.id, url.clone(), address));
        link.status.activate();
        if kind == StreamType::Message {
            link.status.set_stream_failure(None);
        }
        let local_id = Hex(local.config.id);
        let remote_id = Hex(link.id);
        tracing::info!(
            "stream-reader-type" = kind.name(),
            "local-member-id" = %local_id,
            "remote-peer-id" = %remote_id,
            "established TCP streaming connection with remote peer"
        );
        let ended = read(link, kind, response.into_body()).await;
        let error = ended.as_ref().map_or_else(ToString::to_string, |()| "EOF".to_owned());
        tracing::warn!(
            "stream-reader-type" = kind.name(),
            "local-member-id" = %local_id,
            "remote-peer-id" = %remote_id,
            error,
            "lost TCP streaming connection with remote peer"
        );
        if let Err(error) = ended {
            link.status.deactivate(kind.name(), "read", &error);
        }
        Ok(())
    })
    .await
}

/// Reads until the peer ends the stream.
async fn read(link: &Link, kind: StreamType, mut body: Incoming) -> Result<(), Error> {
    let mut decoder = Decoder::new(kind, link.local.config.id.get(), link.id);
    while let Some(frame) = body.frame().await {
        let Ok(bytes) = frame?.into_data() else { continue };
        decoder.extend(&bytes);
        while let Some(message) = decoder.decode()? {
            deliver(link, message);
        }
    }
    Ok(())
}

/// Passes one message to raft. A message that raft refuses is lost, as on a network.
fn deliver(link: &Link, message: Message) {
    let from = message.from.unwrap_or_default();
    let size = message.encoded_len();
    match from == link.id {
        true => link.metrics.count_received_bytes(size),
        false => link.local.metrics.peer(from).count_received_bytes(size),
    }
    if is_link_heartbeat(&message) {
        return;
    }
    let kind = wire::kind(&message);
    let Err(refused) = link.local.process(message) else { return };
    if refused == MessageRefused::Full {
        link.local.metrics.peer(from).received_failures.inc();
        return tracing::warn!(
            "message-type" = wire::kind_name(kind),
            "local-member-id" = %Hex(link.local.config.id),
            from = %Hex(from),
            "remote-peer-id" = %Hex(link.id),
            "remote-peer-active" = link.status.active_since().is_some(),
            "dropped internal Raft message since receiving buffer is full (overloaded network)"
        );
    }
    tracing::warn!(
        "message-type" = wire::kind_name(kind),
        "local-member-id" = %Hex(link.local.config.id),
        from = %Hex(from),
        error = %refused,
        "failed to process Raft message"
    );
}
