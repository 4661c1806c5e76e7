//! The network between machines. Unlike `links`, it addresses processes by URL, because member ids change and can be
//! reused.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_member::peers;
use etched_member::peers::links::calls::{ChunkReceiver, PeerHttp, ResponseFuture};
use etched_member::peers::links::network::Network;
use etched_member::peers::send_snapshot::announced_mark;
use etched_member::raft::interface::event::Event;
use etched_member::repair::protocol::STATUS;
use etched_member::repair::standby::StandbyEndpoints;
use etched_member::state::clock;
use etched_member::state::member::MemberState;
use etched_proto::raftpb::{EntryType, Message};
use etched_sim::SimDisk;
use etched_storage::View;
use etched_transport::{Error, RESPONDER};
use http::{Request, Response};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use crate::host::raft_id;
use crate::http1;
use crate::pipe::{Port, Route};
use crate::snapshots::{self, Body};

/// The transport's dial timeout, with the default election timeout.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// What listens at a peer URL.
#[derive(Clone)]
pub(super) enum Listener {
    Standby(Arc<StandbyEndpoints>),
    Member(Rc<Peer>),
}

/// A running member, from one start until the next stop.
pub(super) struct Peer {
    pub(super) state: Arc<MemberState>,
    pub(super) disk: SimDisk,
    pub(super) streams: Streams,
    /// Takes the HTTP requests of the other members.
    pub(super) port: Port,
    /// Woken when a raft message arrives.
    pub(super) waker: RefCell<Option<Waker>>,
}

impl Peer {
    pub(super) fn new(state: Arc<MemberState>, disk: SimDisk, streams: Streams) -> Self {
        let port = Port::default();
        port.open();
        Self { state, disk, streams, port, waker: RefCell::default() }
    }

    fn url(&self) -> &str {
        &self.state.config.advertise_peer_urls[0]
    }

    fn receive(&self, message: Message) {
        // The message is dropped if the inbox is full.
        let _ = peers::receive_checked(&self.state, message);
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}

/// A member's outgoing messages, and the URL and start time of its connection to each peer.
#[derive(Clone, Default)]
pub(super) struct Streams {
    sent: Arc<Mutex<Vec<Sent>>>,
    open: Arc<Mutex<BTreeMap<u64, (String, Instant)>>>,
}

type Sent = (Message, Option<Arc<View>>);

impl Streams {
    /// The ids of the peers with an open stream.
    pub(super) fn connected(&self) -> BTreeSet<u64> {
        self.open.lock().keys().copied().collect()
    }
}

impl Network for Streams {
    fn send(&self, messages: Vec<Message>) {
        self.sent.lock().extend(messages.into_iter().map(|message| (message, None)));
    }

    fn send_snapshot(&self, message: Message, view: Arc<View>) -> bool {
        self.sent.lock().push((message, Some(view)));
        true
    }

    fn active_since(&self, id: u64) -> Option<Instant> {
        self.open.lock().get(&id).map(|(_, since)| *since)
    }
}

/// An HTTP request between two peer URLs.
struct Call {
    from: String,
    to: String,
    request: Request<Bytes>,
    is_idempotent: bool,
    caller: oneshot::Sender<Response<Bytes>>,
}

/// Sends HTTP requests into the network.
#[derive(Clone)]
pub(super) struct Dialer {
    from: String,
    calls: mpsc::UnboundedSender<Call>,
}

impl PeerHttp for Dialer {
    fn request<'a>(
        &'a self,
        url: &'a str,
        request: Request<Bytes>,
        is_idempotent: bool,
        wait: Duration,
    ) -> ResponseFuture<'a, Bytes> {
        let (caller, response) = oneshot::channel();
        let from = self.from.clone();
        let _ = self.calls.send(Call { from, to: url.to_owned(), request, is_idempotent, caller });
        Box::pin(async move {
            timeout(wait, response)
                .await
                .ok()
                .and_then(Result::ok)
                .ok_or(Error::Timeout("the request"))
        })
    }

    fn download<'a>(
        &'a self,
        url: &'a str,
        request: Request<Bytes>,
        idle: Duration,
    ) -> ResponseFuture<'a, ChunkReceiver> {
        Box::pin(async move {
            Ok(self.request(url, request, false, idle).await?.map(|body| {
                let (sender, chunks) = mpsc::channel(2);
                sender
                    .try_send(Some(body))
                    .and_then(|()| sender.try_send(None))
                    .expect("the channel has capacity for both chunks");
                chunks
            }))
        })
    }
}

pub(super) struct Wires {
    listeners: RefCell<BTreeMap<String, Listener>>,
    /// The client ports, by URL. Network partitions (`cuts`) do not affect these ports.
    pub(super) client_ports: RefCell<BTreeMap<String, Rc<Port>>>,
    /// The one-way latency.
    delay: Duration,
    /// The time until which traffic from the first URL to the second is dropped.
    cuts: RefCell<BTreeMap<(String, String), Instant>>,
    /// If set, the next link that carries a membership change is then cut for this long.
    pub(super) cut_after_change: Cell<Option<Duration>>,
    /// While set, raft messages that carry a request are lost.
    pub(super) loses_requests: Cell<bool>,
    calls: mpsc::UnboundedSender<Call>,
    pub(super) began: Instant,
}

impl Wires {
    pub(super) fn new(delay: Duration) -> Rc<Self> {
        let (sender, mut calls) = mpsc::unbounded_channel();
        let wires = Rc::new(Self {
            listeners: RefCell::default(),
            client_ports: RefCell::default(),
            delay,
            cuts: RefCell::default(),
            cut_after_change: Cell::default(),
            loses_requests: Cell::default(),
            calls: sender,
            began: clock::now(),
        });
        let network = Rc::clone(&wires);
        spawn_local(async move {
            while let Some(call) = calls.recv().await {
                spawn_local(Rc::clone(&network).call(call));
            }
        });
        wires
    }

    /// Returns a dialer for the member with this peer URL.
    pub(super) fn dialer(&self, from: &str) -> Dialer {
        Dialer { from: from.to_owned(), calls: self.calls.clone() }
    }

    /// Drops all traffic from `from` to `to` for `duration`.
    pub(super) fn cut(&self, from: &str, to: &str, duration: Duration) {
        let mut cuts = self.cuts.borrow_mut();
        let until = cuts.entry((from.to_owned(), to.to_owned())).or_insert_with(clock::now);
        *until = (*until).max(clock::now() + duration);
    }

    /// Ends all partitions and losses.
    pub(super) fn heal(&self) {
        self.cuts.borrow_mut().clear();
        self.loses_requests.set(false);
    }

    fn is_cut(&self, from: &str, to: &str) -> bool {
        let cuts = self.cuts.borrow();
        cuts.get(&(from.to_owned(), to.to_owned())).is_some_and(|until| clock::now() < *until)
    }

    pub(super) fn listen(&self, url: &str, listener: Listener) {
        self.listeners.borrow_mut().insert(url.to_owned(), listener);
    }

    /// Closes the port and all connections of a process.
    pub(super) fn close(&self, url: &str) {
        self.listeners.borrow_mut().remove(url);
        for peer in self.members() {
            peer.streams.open.lock().retain(|_, (peer_url, _)| peer_url != url);
        }
    }

    fn member_at(&self, url: &str) -> Option<Rc<Peer>> {
        match self.listeners.borrow().get(url)? {
            Listener::Member(peer) => Some(Rc::clone(peer)),
            Listener::Standby(_) => None,
        }
    }

    pub(super) fn is_in_standby(&self, url: &str) -> bool {
        matches!(self.listeners.borrow().get(url), Some(Listener::Standby(_)))
    }

    fn members(&self) -> Vec<Rc<Peer>> {
        self.listeners.borrow().keys().filter_map(|url| self.member_at(url)).collect()
    }

    /// Describes every listening process, for a failure message.
    pub(super) fn summary(&self) -> String {
        let describe = |(url, listener): (&String, &Listener)| match listener {
            Listener::Standby(endpoints) => format!("{url}: {:?}", Bytes::from(endpoints.status())),
            Listener::Member(peer) => format!(
                "{url}: member {:x}, {:?}, leader {:x?}, members {:x?}, {:?}",
                peer.state.member_id,
                peer.state.lifecycle.phase(),
                peer.state.raft.leader(),
                Vec::from_iter(peer.state.cluster.members().iter().map(|member| member.id)),
                peer.state.identity.history_header()
            ),
        };
        Vec::from_iter(self.listeners.borrow().iter().map(describe)).join("\n")
    }

    /// Opens a member's missing streams, with the same checks as the real transport.
    pub(super) fn dial(&self, from: &Peer) {
        let local = &from.state;
        let local_url = &from.state.config.advertise_peer_urls[0];
        for member in
            local.cluster.members().into_iter().filter(|member| !member.has_id(local.member_id))
        {
            let url = &member.peer_urls[0];
            if self.is_cut(local_url, url) || self.is_cut(url, local_url) {
                continue;
            }
            let to = match self.listeners.borrow().get(url) {
                Some(Listener::Member(to)) if to.state.cluster_id == local.cluster_id => {
                    Rc::clone(to)
                }
                Some(Listener::Standby(endpoints)) => {
                    endpoints.callers.add(local_url);
                    continue;
                }
                _ => continue,
            };
            let accepts = |to: &MemberState, from: &MemberState| {
                let header = from.identity.history_header().unwrap_or_default();
                peers::accepts_history(
                    to,
                    from.member_id.get(),
                    &header,
                    &from.config.advertise_peer_urls[0],
                )
            };
            if to.state.cluster.read().removed.contains(&local.member_id.get()) {
                local.lifecycle.stop_as_removed();
            } else if local.peers.active_since(member.id).is_none()
                && accepts(&to.state, local)
                && accepts(local, &to.state)
                && member.has_id(to.state.member_id)
            {
                from.streams
                    .open
                    .lock()
                    .insert(member.id, (member.peer_urls[0].clone(), clock::now()));
                to.streams
                    .open
                    .lock()
                    .insert(local.member_id.get(), (local_url.clone(), clock::now()));
            }
        }
    }

    /// Delivers the raft messages that a member has sent.
    pub(super) fn carry(self: &Rc<Self>, from: &Peer) {
        let url_of = |id| from.streams.open.lock().get(&id).map(|(url, _)| url.clone());
        let addressed = from
            .streams
            .sent
            .lock()
            .drain(..)
            .filter_map(|(message, view)| {
                let body = view.map(|view| Body::new(&view, true)).transpose();
                // A machine that crashes while it reads its store sends no snapshot.
                if body.is_err() && from.disk.has_crashed() {
                    return None;
                }
                let url = url_of(message.to()).filter(|url| !self.is_cut(from.url(), url));
                let has_request = message.entries.iter().any(|entry| !entry.data().is_empty());
                let url = url.filter(|_| !(has_request && self.loses_requests.get()));
                if message.entries.iter().any(|entry| entry.r#type() == EntryType::EntryConfChange)
                    && let Some(url) = &url
                    && let Some(duration) = self.cut_after_change.take()
                {
                    self.cut(from.url(), url, duration);
                }
                let to = url.and_then(|url| self.member_at(&url));
                Some((
                    to.as_ref().map(Rc::downgrade),
                    message,
                    body.expect("the store is readable"),
                ))
            })
            .collect::<Vec<_>>();
        if addressed.is_empty() {
            return;
        }
        let sender = Arc::clone(&from.state);
        let delay = self.delay;
        spawn_local(async move {
            sleep(delay).await;
            for (to, message, body) in addressed {
                let mut to = to
                    .and_then(|to| to.upgrade())
                    .filter(|to| !to.state.cluster.read().removed.contains(&message.from()));
                if let Some((body, mark)) = body.zip(announced_mark(&message)) {
                    to.take_if(|to| {
                        let disk = &to.disk;
                        let received = to.state.internals().received;
                        let take = || snapshots::take(disk, received, &mark, &body);
                        std::thread::scope(|scope| scope.spawn(take).join())
                            .expect("the thread does not panic")
                            .is_err()
                    });
                    sender.raft.send(Event::SnapshotSent(raft_id(message.to()), to.is_some()));
                }
                match to {
                    Some(to) => to.receive(message),
                    None => sender.raft.send(Event::Unreachable(raft_id(message.to()))),
                }
            }
        });
    }

    async fn call(self: Rc<Self>, call: Call) -> Option<()> {
        let Call { from, to, request, is_idempotent, mut caller } = call;
        sleep(self.delay).await;
        if self.is_cut(&from, &to) || self.is_cut(&to, &from) {
            return lose(caller, is_idempotent).await;
        }
        let route = Route { latency: Duration::ZERO, buffer_bytes: usize::MAX };
        let client_port = self.client_ports.borrow().get(&to).cloned();
        if let Some(port) = client_port {
            let response = tokio::select! {
                response = http1::exchange(port.connect(route)?, request, false) => response?,
                () = caller.closed() => return None,
            };
            return caller.send(response).ok();
        }
        let listener = self.listeners.borrow().get(&to)?.clone();
        let response = match listener {
            Listener::Standby(endpoints) if request.uri() == STATUS => {
                Response::new(endpoints.status().into())
            }
            Listener::Standby(_) => return None,
            Listener::Member(peer) => {
                let socket = peer.port.connect(route)?;
                let responder = peer.state.member_id.get();
                drop(peer);
                let mut response = tokio::select! {
                    response = http1::exchange(socket, request, false) => response?,
                    () = caller.closed() => return None,
                };
                // The real transport adds this header. Without it, peers would mistake the member for an old release.
                response.headers_mut().insert(RESPONDER, responder.into());
                response
            }
        };
        sleep(self.delay).await;
        if self.is_cut(&to, &from) {
            return lose(caller, is_idempotent).await;
        }
        caller.send(response).ok()
    }
}

/// Ends a call that a partition has dropped. The real transport gives up on an idempotent request after the dial timeout,
/// so that its caller can repeat it.
async fn lose(mut caller: oneshot::Sender<Response<Bytes>>, is_idempotent: bool) -> Option<()> {
    tokio::select! {
        biased;
        () = caller.closed() => None,
        () = sleep(DIAL_TIMEOUT), if is_idempotent => None,
    }
}
