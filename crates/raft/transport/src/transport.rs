//! Manages the set of peers, and routes each outgoing message to a connection.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use etched_proto::raftpb::{Message, MessageType};
use parking_lot::RwLock;
use tokio::time::Instant;

use crate::local::{Config, Hex, LocalMember};
use crate::metrics::Metrics;
use crate::peer::{Peer, Remote};
use crate::snapshot::SnapshotSource;
use crate::url::PeerUrl;
use crate::{Error, Raft, probe, wire};

/// Maximum number of remotes, which are members that have sent a request but are not peers yet. At the limit, a new
/// remote evicts the oldest remote. An evicted remote is added again on its next request.
const REMOTES_MAX: usize = 64;

/// Sends raft messages to peers and receives theirs.
pub struct Transport {
    pub(crate) local: Arc<LocalMember>,
    members: RwLock<Members>,
    /// Bytes of messages that are being received by POST.
    pub(crate) posted_bytes: AtomicU64,
}

#[derive(Default)]
struct Members {
    peers: HashMap<u64, Arc<Peer>>,
    /// Members that have sent a request but are not peers yet, oldest first.
    remotes: VecDeque<(u64, Remote)>,
    stopped: bool,
}

impl Transport {
    /// Creates a transport without peers.
    ///
    /// # Errors
    /// [`Error::Url`]: one of the local member's peer URLs is invalid.
    ///
    /// # Panics
    /// Panics if `config.version` is not a valid version.
    pub fn new(config: Config, raft: Arc<dyn Raft>) -> Result<Self, Error> {
        let local = Arc::new(LocalMember::new(config, raft)?);
        Ok(Self { local, members: RwLock::default(), posted_bytes: AtomicU64::new(0) })
    }

    /// Sends each message to the peer to which it is addressed. Never blocks: if a queue is full, the message is
    /// dropped and [`Raft::report_unreachable`] is called. Messages to id 0, which is not a valid member id, and to
    /// unknown members are dropped.
    ///
    /// A MsgSnap is dropped and reported as failed, because it needs a database: use [`Self::send_snapshot`].
    pub fn send(&self, messages: impl IntoIterator<Item = Message>) {
        let members = self.members.read();
        for message in messages {
            let to = message.to.unwrap_or_default();
            if to == 0 {
                continue;
            }
            if wire::kind(&message) == MessageType::MsgSnap as i32 {
                self.local.raft.report_snapshot(to, false);
            } else if let Some(peer) = members.peers.get(&to) {
                peer.send(message);
            } else if let Some(remote) = members.remote(to) {
                remote.send(message);
            } else {
                tracing::debug!(
                    "message-type" = wire::kind_name(wire::kind(&message)),
                    "unknown-target-peer-id" = %Hex(to),
                    "ignored message send request; unknown remote peer target"
                );
            }
        }
    }

    /// Sends a MsgSnap and its database. [`Raft::report_snapshot`] is called once with the outcome.
    pub fn send_snapshot(&self, message: Message, database: SnapshotSource) {
        let to = message.to.unwrap_or_default();
        match self.members.read().peers.get(&to) {
            Some(peer) => peer.send_snapshot(message, database),
            None => self.local.raft.report_snapshot(to, false),
        }
    }

    /// Sends a peer a probe larger than any single packet. `report` receives the round-trip time, or `None` after an
    /// error. It is not called if the probe times out.
    pub fn probe_large(&self, id: u64, report: impl FnOnce(Option<Duration>) + Send + 'static) {
        match self.peer(id) {
            Some(peer) => peer.spawn(probe::probe_large(Arc::clone(&peer.link), report)),
            None => report(None),
        }
    }

    /// Whether a peer accepts snapshots in the row format. The result may be stale: if the peer has been replaced by
    /// another program since it last connected, that program rejects a row-format snapshot.
    pub fn accepts_rows(&self, id: u64) -> bool {
        self.peer(id).is_some_and(|peer| peer.link.accepts_rows.load(Ordering::Relaxed))
    }

    /// Connects to a peer, and keeps reconnecting until the peer is removed. Does nothing for a known peer, for the
    /// local member, or after [`Self::stop`]. Invalid URLs are skipped, and a peer without a valid URL is unreachable.
    pub fn add_peer(&self, id: u64, urls: &[impl AsRef<str>]) {
        let parsed = PeerUrl::parse_stored(id, urls);
        let mut members = self.members.write();
        if members.stopped || id == self.local.config.id.get() || members.peers.contains_key(&id) {
            return;
        }
        members.forget_remote(id);
        members.peers.insert(id, Arc::new(Peer::start(&self.local, id, parsed)));
        drop(members);
        tracing::info!(
            "local-member-id" = %Hex(self.local.config.id),
            "remote-peer-id" = %Hex(id),
            "remote-peer-urls" = ?texts(urls),
            "added remote peer"
        );
    }

    /// Records the URLs of a member that is not a peer yet, so that replies can reach it.
    ///
    /// # Errors
    /// [`Error::Url`]. The member is not recorded, so its next request can supply valid URLs.
    pub fn add_remote(&self, id: u64, urls: &[impl AsRef<str>]) -> Result<(), Error> {
        if id == self.local.config.id.get() || self.members.read().contains(id) {
            return Ok(());
        }
        let parsed = PeerUrl::parse_all(urls)?;
        let mut members = self.members.write();
        if members.stopped || members.contains(id) {
            return Ok(());
        }
        if members.remotes.len() >= REMOTES_MAX {
            members.remotes.pop_front();
        }
        members.remotes.push_back((id, Remote::start(&self.local, id, parsed)));
        drop(members);
        tracing::info!(
            "local-member-id" = %Hex(self.local.config.id),
            "remote-peer-id" = %Hex(id),
            "remote-peer-urls" = ?texts(urls),
            "added new remote peer"
        );
        Ok(())
    }

    /// Closes all connections to a peer at once.
    pub fn remove_peer(&self, id: u64) {
        let removed = {
            let mut members = self.members.write();
            members.forget_remote(id);
            members.peers.remove(&id)
        };
        let local = Hex(self.local.config.id);
        let removed_id = Hex(id);
        let Some(peer) = removed else {
            tracing::warn!(
                "local-member-id" = %local,
                "removed-remote-peer-id" = %removed_id,
                "skipped removing already removed peer"
            );
            return;
        };
        peer.stop();
        tracing::info!(
            "local-member-id" = %local,
            "removed-remote-peer-id" = %removed_id,
            "removed remote peer"
        );
    }

    /// Replaces a peer's URLs. The change applies to new connections only. Does nothing for an unknown peer.
    pub fn update_peer(&self, id: u64, urls: &[impl AsRef<str>]) {
        let Some(peer) = self.peer(id) else { return };
        peer.link.picker.update(PeerUrl::parse_stored(id, urls));
        tracing::info!(
            "local-member-id" = %Hex(self.local.config.id),
            "updated-remote-peer-id" = %Hex(id),
            "updated-remote-peer-urls" = ?texts(urls),
            "updated remote peer"
        );
    }

    /// Returns when the peer became reachable, or `None` if it is unreachable or unknown.
    pub fn active_since(&self, id: u64) -> Option<Instant> {
        self.peer(id)?.link.status.active_since()
    }

    /// The number of reachable peers.
    pub fn active_peers(&self) -> usize {
        let members = self.members.read();
        members.peers.values().filter(|peer| peer.link.status.active_since().is_some()).count()
    }

    /// The counters of all peers.
    pub fn metrics(&self) -> &Metrics {
        &self.local.metrics
    }

    /// Closes all connections at once, and allows no new ones.
    pub fn stop(&self) {
        let mut members = self.members.write();
        members.stopped = true;
        members.remotes.clear();
        let peers: Vec<_> = members.peers.drain().collect();
        drop(members);
        peers.iter().for_each(|(_, peer)| peer.stop());
    }

    pub(crate) fn peer(&self, id: u64) -> Option<Arc<Peer>> {
        self.members.read().peers.get(&id).map(Arc::clone)
    }
}

#[cfg(test)]
impl Transport {
    pub(crate) fn knows(&self, id: u64) -> bool {
        self.members.read().contains(id)
    }
}

impl Members {
    fn contains(&self, id: u64) -> bool {
        self.peers.contains_key(&id) || self.remote(id).is_some()
    }

    fn remote(&self, id: u64) -> Option<&Remote> {
        self.remotes.iter().find(|(known, _)| *known == id).map(|(_, remote)| remote)
    }

    fn forget_remote(&mut self, id: u64) {
        self.remotes.retain(|(known, _)| *known != id);
    }
}

impl std::fmt::Debug for Transport {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "transport of {:x}", self.local.config.id)
    }
}

fn texts(urls: &[impl AsRef<str>]) -> Vec<&str> {
    urls.iter().map(AsRef::as_ref).collect()
}
