//! The configuration, metrics and raft handle shared by the connections to all peers.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use tokio::runtime::Handle;

use crate::connect::Dialer;
use crate::metrics::Metrics;
use crate::url::PeerUrl;
use crate::version::Version;
use crate::{Error, MessageRefused, Raft};

use etched_proto::MemberId;
use etched_proto::raftpb::Message;

/// The settings of a [`Transport`](crate::Transport).
pub struct Config {
    /// The id of this member.
    pub id: MemberId,
    /// The id of the local member's cluster.
    pub cluster_id: u64,
    /// The local member's peer URLs. Members that do not know the local member yet send their replies to these URLs.
    pub urls: Vec<String>,
    /// The local member's version, as `major.minor.patch`.
    pub version: &'static str,
    /// Connects to peers.
    pub dialer: Dialer,
    /// `--raft-read-timeout`: a stream is closed when nothing arrives for this long. Heartbeats are sent three times
    /// per timeout, and the probe interval is one second shorter than the timeout.
    pub read_timeout: Duration,
    /// `--raft-write-timeout`: a POST is abandoned when it makes no progress for this long.
    pub write_timeout: Duration,
    /// The runtime for peer connections. Its time and I/O drivers must be enabled.
    pub runtime: Handle,
}

/// The local member's validated [`Config`], its raft handle, and the metrics of all peers.
pub(crate) struct LocalMember {
    pub(crate) config: Config,
    pub(crate) version: Version,
    pub(crate) headers: Headers,
    pub(crate) raft: Arc<dyn Raft>,
    pub(crate) metrics: Metrics,
}

/// Precomputed values of the headers that never change.
pub(crate) struct Headers {
    pub(crate) id: HeaderValue,
    pub(crate) cluster_id: HeaderValue,
    pub(crate) version: HeaderValue,
    /// The local member's peer URLs. None if it has none, as in tests.
    pub(crate) urls: Option<HeaderValue>,
}

impl LocalMember {
    /// # Errors
    /// [`Error::Url`]: one of the member's own URLs is invalid.
    pub(crate) fn new(config: Config, raft: Arc<dyn Raft>) -> Result<Self, Error> {
        let urls = match config.urls.is_empty() {
            true => None,
            false => {
                let parsed = PeerUrl::parse_all(&config.urls)?;
                let texts: Vec<String> = parsed.iter().map(ToString::to_string).collect();
                Some(
                    HeaderValue::from_str(&texts.join(","))
                        .expect("parsed URLs are a valid header value"),
                )
            }
        };
        let headers = Headers {
            id: hex(config.id.get()),
            cluster_id: hex(config.cluster_id),
            version: HeaderValue::from_static(config.version),
            urls,
        };
        let version = Version::parse(config.version).expect("the local version is valid");
        let metrics = Metrics::new(config.id);
        Ok(Self { config, version, headers, raft, metrics })
    }

    /// Passes a received message to raft, if it is for this member and its sender was not removed.
    pub(crate) fn process(&self, message: Message) -> Result<(), MessageRefused> {
        self.check(&message)?;
        self.raft.process(message)
    }

    /// Rejects a message from a removed member or for another member, as etcd does before passing it to raft.
    pub(crate) fn check(&self, message: &Message) -> Result<(), MessageRefused> {
        let from = message.from.unwrap_or_default();
        let to = message.to.unwrap_or_default();
        if self.raft.is_id_removed(from) {
            tracing::warn!(
                "local-member-id" = %Hex(self.config.id),
                "removed-member-id" = %Hex(from),
                "rejected Raft message from removed member"
            );
            return Err(MessageRefused::Removed);
        }
        if to != self.config.id.get() {
            tracing::warn!(
                "local-member-id" = %Hex(self.config.id),
                "mismatch-member-id" = %Hex(to),
                "rejected Raft message to mismatch member"
            );
            return Err(MessageRefused::Mismatch);
        }
        Ok(())
    }
}

/// Displays an id in hexadecimal, as etcd does.
pub(crate) struct Hex<T>(pub(crate) T);

impl<T: fmt::LowerHex> fmt::Display for Hex<T> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:x}", self.0)
    }
}

/// Formats an id as a header value.
pub(crate) fn hex(id: u64) -> HeaderValue {
    HeaderValue::from_str(&format!("{id:x}")).expect("hex digits are a valid header value")
}
