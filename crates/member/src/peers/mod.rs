//! Connects the transport with the raft thread.
//!
//! ```text
//! Transport ── process, report_* ──> Inbox ──> raft thread ── messages ──> Transport
//! ```
//! The transport only puts events into the inbox. The raft thread handles them.

pub mod dialer;
pub mod links;
pub mod local_address;
pub mod receive_snapshot;
pub mod send_snapshot;

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use etched_cluster::member::Member;
use etched_datadir::error::StartError;
use etched_proto::MemberId;
use etched_proto::raftpb::Message;
use etched_settings::{Config, Gate};
use etched_storage::View;
use etched_transport::{
    Config as TransportConfig, Dialer, MessageRefused, Raft, SnapshotBody, SnapshotRefused,
    Transport,
};
use etched_wal::disk::PinnedDisk;
use tokio::runtime::Handle;

use crate::peers::links::PeerHandles;
use crate::peers::links::network::Network;
use crate::raft::interface::event::Event;
use crate::raft::interface::handle::RaftHandle;
use crate::state::clock;
use crate::state::cluster::SharedCluster;
use crate::state::member::MemberState;

/// The error text for messages that arrive during shutdown.
const STOPPING: &str = "the server is stopping";
/// The error text for a snapshot message that arrives without its data.
const WITHOUT_DATABASE: &str = "a snapshot message must include its database";
/// The error text for a snapshot that is the first message of a leader to an empty member.
const SENDER_NOT_ASKED: &str = "this member has not checked yet whether it has run before";

/// Like [`receive`], but a member with an empty log first asks the sender whether it has run before.
///
/// # Errors
/// [`MessageRefused::Full`]. A snapshot is refused instead of held, so that the caller discards its database.
pub fn receive_checked(member: &MemberState, message: Message) -> Result<(), MessageRefused> {
    let contact = &member.repair.first_contact;
    if contact.admits(&message) {
        return receive(&member.raft, &member.peers, message);
    }
    if send_snapshot::is_snapshot(&message) {
        return Err(MessageRefused::Other(SENDER_NOT_ASKED.to_owned()));
    }
    contact.hold(message);
    Ok(())
}

/// Puts a message of another member into the inbox.
///
/// # Errors
/// [`MessageRefused::Full`].
pub fn receive(
    raft: &RaftHandle,
    peers: &PeerHandles,
    message: Message,
) -> Result<(), MessageRefused> {
    if !peers.incoming.try_add(&message) {
        return Err(MessageRefused::Full);
    }
    raft.inbox.push(Event::Message(Box::new(message)));
    Ok(())
}

/// Returns whether to accept traffic from the peer `from`, given the history and the peer URLs that it sent.
pub fn accepts_history(member: &MemberState, from: u64, header: &str, peer_urls: &str) -> bool {
    member.repair.first_contact.add_urls(from, peer_urls.split(','));
    let (is_member, is_removed) = {
        let cluster = member.cluster.read();
        (cluster.members.contains_key(&from), cluster.removed.contains(&from))
    };
    // A removed member must be told of its removal, even after `--force-new-cluster`.
    if is_removed || !member.config.has(Gate::SelfRepair) {
        return true;
    }
    let peer_history = serde_json::from_str(header).unwrap_or_default();
    let is_forked = member.identity.history().contradicts(&peer_history);
    if is_forked && !is_member {
        member.repair.unknown_peers.add(peer_urls);
    } else if !is_forked && is_member {
        member.repair.forks.on_connected(from, peer_history, &member.repair.history.lock());
        if !header.is_empty() {
            member.repair.peer_connected.notify_one();
        }
    }
    !is_forked
}

/// The member's handle to the transport.
struct TransportHandle {
    transport: Transport,
    runtime: Handle,
    /// Weak, because the member state owns this handle.
    member: Weak<MemberState>,
}

impl Network for TransportHandle {
    fn send(&self, messages: Vec<Message>) {
        self.transport.send(messages);
    }

    fn send_snapshot(&self, message: Message, view: Arc<View>) -> bool {
        let Some(member) = self.member.upgrade() else { return false };
        let sender = Arc::clone(&member);
        member
            .lifecycle
            .threads
            .spawn("snapshot", move || {
                send_snapshot::send(&sender.store, &sender.raft, &sender.peers, message, &view)
            })
            .is_ok()
    }

    fn probe_large(&self, id: MemberId) {
        let events = TransportEvents { member: Weak::clone(&self.member) };
        self.transport.probe_large(id.get(), move |took| events.notify(Event::Probed(id, took)));
    }

    fn active_since(&self, id: u64) -> Option<Instant> {
        Some(self.transport.active_since(id)?.into_std())
    }

    fn transport(&self) -> Option<&Transport> {
        Some(&self.transport)
    }

    fn runtime(&self) -> Option<&Handle> {
        Some(&self.runtime)
    }
}

/// The transport's handle to the raft thread.
struct TransportEvents {
    /// Weak, because the member state owns the transport, which owns this value.
    member: Weak<MemberState>,
}

impl TransportEvents {
    /// Puts a message into the inbox, if there is space.
    fn enqueue(&self, message: Message) -> Result<(), MessageRefused> {
        let stopping_error = || MessageRefused::Other(STOPPING.to_owned());
        let member = self.member.upgrade().ok_or_else(stopping_error)?;
        receive_checked(&member, message)
    }

    fn notify(&self, event: Event) {
        if let Some(member) = self.member.upgrade() {
            member.raft.inbox.push(event);
        }
    }

    /// Sends an event about a peer. The transport can have a peer with ID 0, but raft cannot.
    fn notify_about(&self, peer: u64, event: impl FnOnce(MemberId) -> Event) {
        if let Some(peer) = MemberId::new(peer) {
            self.notify(event(peer));
        }
    }
}

impl Raft for TransportEvents {
    fn process(&self, message: Message) -> Result<(), MessageRefused> {
        if send_snapshot::is_snapshot(&message) {
            // Reject a snapshot message without data. Otherwise the WAL would record a snapshot mark without a matching
            // store, and every later startup would fail.
            return Err(MessageRefused::Other(WITHOUT_DATABASE.to_owned()));
        }
        self.enqueue(message)
    }

    fn is_id_removed(&self, id: u64) -> bool {
        let Some(member) = self.member.upgrade() else { return false };
        let is_removed = member.cluster.read().removed.contains(&id);
        if is_removed {
            // The transport asks only about the sender of a request.
            member.metrics.forced_start.observe_running(id);
        }
        is_removed
    }

    fn history(&self) -> Option<String> {
        self.member.upgrade()?.identity.history_header()
    }

    fn accepts_history(&self, from: u64, history: &str, peer_urls: &str) -> bool {
        self.member
            .upgrade()
            .is_none_or(|member| accepts_history(&member, from, history, peer_urls))
    }

    fn report_unreachable(&self, id: u64) {
        self.notify_about(id, Event::Unreachable);
    }

    fn report_down(&self, id: u64) {
        self.notify_about(id, Event::Down);
    }

    fn report_connected(&self, id: u64) {
        self.notify_about(id, Event::Connected);
    }

    fn report_snapshot(&self, id: u64, sent: bool) {
        self.notify_about(id, |peer| Event::SnapshotSent(peer, sent));
    }

    /// Stops the member, unless the report comes from a learner. A learner may see the removal before any voter does,
    /// and the voters then still need this member's vote.
    fn report_removed(&self, reporter: u64) {
        if let Some(state) = self.member.upgrade()
            && state.cluster.read().members.get(&reporter).is_none_or(|member| !member.is_learner)
        {
            state.lifecycle.stop_as_removed();
            self.notify(Event::Wake);
        }
    }

    fn receive_snapshot(
        &self,
        message: Message,
        database: SnapshotBody,
    ) -> Pin<Box<dyn Future<Output = Result<(), SnapshotRefused>> + Send + '_>> {
        Box::pin(async move {
            let member = self.member.upgrade();
            let member = member.ok_or_else(|| SnapshotRefused::Save(STOPPING.to_owned()))?;
            let mark = send_snapshot::announced_mark(&message).unwrap_or_default();
            let index = mark.index;
            let v2_store = message.snapshot.as_ref().and_then(|snapshot| snapshot.data.clone());
            receive_snapshot::receive(&member, mark, v2_store.unwrap_or_default(), database)
                .await
                .map_err(|error| SnapshotRefused::Save(error.to_string()))?;
            tracing::info!("snapshot-index" = index, "received and saved database snapshot");
            self.enqueue(message).map_err(|refused| {
                receive_snapshot::discard(&member, PinnedDisk(member.store.pins.clone()), index);
                SnapshotRefused::Process(refused.to_string())
            })
        })
    }
}

/// How a member reaches the others.
pub enum NetworkSetup {
    /// Through sockets, whose connections run on this runtime.
    Sockets(Dialer, Handle),
    /// Through the network of a test.
    Other(Box<dyn Network>),
}

impl NetworkSetup {
    /// Creates the network for the local member `id`. No peer is dialed before [`connect`].
    pub(crate) fn open(
        self,
        config: &Config,
        cluster_id: u64,
        id: MemberId,
        member: &Weak<MemberState>,
    ) -> Result<Box<dyn Network>, StartError> {
        let (dialer, runtime) = match self {
            Self::Sockets(dialer, runtime) => (dialer, runtime),
            Self::Other(network) => return Ok(network),
        };
        let transport = TransportConfig {
            id,
            cluster_id,
            urls: config.advertise_peer_urls.clone(),
            version: etched_cluster::version::ETCD_VERSION,
            dialer,
            read_timeout: config.raft_read_timeout,
            write_timeout: config.raft_write_timeout,
            runtime: runtime.clone(),
        };
        let events = Arc::new(TransportEvents { member: Weak::clone(member) });
        let transport = Transport::new(transport, events)
            .map_err(|error| StartError::Bootstrap(error.to_string()))?;
        Ok(Box::new(TransportHandle { transport, runtime, member: Weak::clone(member) }))
    }
}

/// Connects to the other members. `remotes` are the members of a cluster that this one is about to join.
pub fn connect(
    cluster: &SharedCluster,
    peers: &PeerHandles,
    member_id: MemberId,
    remotes: &[Member],
) {
    let Some(transport) = peers.transport() else { return };
    for remote in remotes {
        if let Err(error) = transport.add_remote(remote.id, &remote.peer_urls) {
            let id = format!("{:x}", remote.id);
            tracing::warn!("remote-peer-id" = id, %error, "a member has an invalid peer URL");
        }
    }
    let members: Vec<Member> = cluster.read().members.values().cloned().collect();
    for member in members.iter().filter(|member| !member.has_id(member_id)) {
        transport.add_peer(member.id, &member.peer_urls);
    }
}

/// Transfers leadership to member `to`, and waits until that member is the leader. Returns false if this takes longer
/// than `timeout`.
pub async fn transfer_leadership(member: &MemberState, to: MemberId, timeout: Duration) -> bool {
    let from = member.raft.leader().map_or(0, MemberId::get);
    let began = tokio::time::Instant::now();
    tracing::info!(
        "local-member-id" = %format!("{:x}", member.member_id),
        "current-leader-member-id" = %format!("{from:x}"),
        "transferee-member-id" = %format!("{to:x}"),
        "leadership transfer starting"
    );
    member.raft.inbox.push(Event::Transfer(to));
    if !member.raft.wait_for_leader(began + timeout, |leader| leader == Some(to)).await {
        return false;
    }
    member.metrics.events.observe_transfer(clock::now());
    tracing::info!(
        "local-member-id" = %format!("{:x}", member.member_id),
        "old-leader-member-id" = %format!("{from:x}"),
        "new-leader-member-id" = %format!("{to:x}"),
        took = ?began.elapsed(),
        "leadership transfer finished"
    );
    true
}

/// Returns the voter that has been connected the longest.
pub fn longest_connected(cluster: &SharedCluster, peers: &PeerHandles) -> Option<MemberId> {
    let cluster = cluster.read();
    let voters = cluster.members.values().filter(|member| !member.is_learner);
    let connected = voters
        .filter_map(|member| Some((peers.active_since(member.id)?, MemberId::new(member.id)?)));
    connected.min().map(|(_, id)| id)
}
