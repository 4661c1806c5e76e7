//! The traffic between members: raft messages, snapshots, and HTTP requests that forward lease renewals.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_member::leases::forward;
use etched_member::peers::links::calls::{ChunkReceiver, PeerHttp, ResponseFuture};
use etched_member::peers::links::network::Network;
use etched_member::peers::send_snapshot::announced_mark;
use etched_member::raft::interface::event::Event;
use etched_proto::MemberId;
use etched_proto::etcdserverpb::LeaseKeepAliveRequest;
use etched_proto::raftpb::{Message, MessageType};
use etched_sim::network::Packet;
use etched_storage::View;
use etched_transport::Error;
use http::{Request, Response, StatusCode};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::oneshot;

use crate::host::{BoxError, Running, member_id, raft_id};
use crate::snapshots::Body;
use crate::world::World;

/// The maximum message size on a narrow link, which is a faulty link that drops all larger messages.
pub(crate) const LOW_MTU_BYTES: usize = 1400;

/// The messages that a member has sent, but that have not yet been passed to the simulated network.
#[derive(Clone, Default)]
pub(crate) struct Outbox(Arc<Mutex<Vec<Sent>>>);

enum Sent {
    Message(Message),
    Snapshot(Message, Arc<View>),
    Call(Box<Call>),
    Probe(u64),
}

/// An HTTP request or its response, on its way to a member.
pub(crate) struct Call {
    pub(crate) from: u64,
    pub(crate) to: u64,
    content: Result<Response<Bytes>, Request<Bytes>>,
    caller: oneshot::Sender<Response<Bytes>>,
}

/// The network, as one member sees it.
pub(crate) struct Link {
    pub(crate) id: u64,
    pub(crate) outbox: Outbox,
}

impl Network for Link {
    fn send(&self, messages: Vec<Message>) {
        self.outbox.0.lock().extend(messages.into_iter().map(Sent::Message));
    }

    fn send_snapshot(&self, message: Message, view: Arc<View>) -> bool {
        self.outbox.0.lock().push(Sent::Snapshot(message, view));
        true
    }

    fn probe_large(&self, id: MemberId) {
        self.outbox.0.lock().push(Sent::Probe(id.get()));
    }

    fn active_since(&self, _: u64) -> Option<Instant> {
        None
    }
}

impl PeerHttp for Link {
    fn request<'a>(
        &'a self,
        url: &'a str,
        request: Request<Bytes>,
        _: bool,
        wait: Duration,
    ) -> ResponseFuture<'a, Bytes> {
        let (caller, response) = oneshot::channel();
        let call = Call { from: self.id, to: member_id(url), content: Err(request), caller };
        self.outbox.0.lock().push(Sent::Call(Box::new(call)));
        Box::pin(async move {
            let response = tokio::time::timeout(wait, response).await;
            response.ok().and_then(Result::ok).ok_or(Error::Timeout("the request"))
        })
    }

    fn download<'a>(
        &'a self,
        _: &'a str,
        _: Request<Bytes>,
        _: Duration,
    ) -> ResponseFuture<'a, ChunkReceiver> {
        unreachable!("only a member in standby downloads")
    }
}

impl Running {
    /// Passes this member's outgoing messages to the network. Returns the member's outgoing HTTP requests and
    /// responses.
    pub(crate) fn send_all(&mut self, world: &mut World) -> Result<Vec<Call>, BoxError> {
        let sent = std::mem::take(&mut *self.outbox.0.lock());
        let mut calls = Vec::new();
        for sent in sent {
            match sent {
                Sent::Message(message) => self.send(message, world),
                Sent::Snapshot(message, view) => self.send_snapshot(message, &view, world)?,
                Sent::Call(call) => calls.push(*call),
                Sent::Probe(to) => {
                    let response_step = world.step + 2 * world.latency_steps;
                    world.probes.push((response_step, self.id(), to));
                }
            }
        }
        for (_, to, arrived) in
            self.snapshots_sent.extract_if(.., |(due_step, ..)| *due_step <= world.step)
        {
            self.member.state.raft.send(Event::SnapshotSent(raft_id(to), arrived));
        }
        Ok(calls)
    }

    fn send(&self, message: Message, world: &mut World) {
        let to = message.to();
        let mut rng = world.rng(message.from());
        if matches!(message.r#type(), MessageType::MsgApp | MessageType::MsgHeartbeat) {
            world.checks().acts_as_leader(message.from(), self.incarnation, message.term());
        }
        self.check_acknowledgement(&message);
        if world.has_low_mtu(message.from(), to) && message.encoded_len() > LOW_MTU_BYTES {
            return;
        }
        let packet = Packet { message, state: None };
        let delay_steps = world.latency_steps.saturating_sub(1);
        if world.network.send(packet, world.step, delay_steps, &mut rng).is_none() {
            world.checks().outcome.lost_messages += 1;
            if rng.chance(30) {
                self.member.state.raft.send(Event::Unreachable(raft_id(to)));
            }
        }
    }

    /// Checks that the WAL has what a follower acknowledges. Otherwise only a rare power cut would show a false promise.
    fn check_acknowledgement(&self, message: &Message) {
        let member = &self.member;
        // A later leader may have replaced the entries since the message was queued.
        let is_current = message.term() == member.node().term();
        if message.r#type() == MessageType::MsgAppResp && !message.reject() && is_current {
            assert!(
                message.index() <= member.logged().max(member.applied()),
                "an entry is acknowledged before it is on disk: member {}, index {}",
                message.from(),
                message.index()
            );
        }
    }

    fn send_snapshot(
        &mut self,
        mut message: Message,
        view: &View,
        world: &mut World,
    ) -> Result<(), BoxError> {
        let to = message.to();
        let mut rng = world.rng(message.from());
        let index = announced_mark(&message).expect("the message has snapshot metadata").index;
        // After a kill and restart, an etcd leader may announce a snapshot index that is lower than its database's
        // index.
        let is_ahead = std::mem::take(&mut world.next_snapshot_is_ahead)
            || world.network.faults.loss > 0 && index > 1 && rng.chance(25);
        if is_ahead
            && let Some(metadata) =
                message.snapshot.as_mut().and_then(|snapshot| snapshot.metadata.as_mut())
        {
            metadata.index = Some(index - 1);
            world.checks().outcome.snapshots_ahead += 1;
        }
        let state = Some(Body::new(view, rng.chance(50) && !is_ahead)?);
        let delay_steps = world.latency_steps + rng.below_u64(8);
        let arrival_step =
            world.network.send(Packet { message, state }, world.step, delay_steps, &mut rng);
        self.snapshots_sent.push((
            arrival_step.unwrap_or(world.step + delay_steps),
            to,
            arrival_step.is_some(),
        ));
        Ok(())
    }

    /// Handles an incoming HTTP request or response.
    pub(crate) fn receive_call(&self, call: Call, world: &World) {
        let Call { from, to, content, caller } = call;
        let mut body = match content {
            Ok(response) => return drop(caller.send(response)),
            Err(request) => request.into_body(),
        };
        if world.renews_singly {
            let first = LeaseKeepAliveRequest::decode(body).expect("etcd can read the request");
            body = first.encode_to_vec().into();
        }
        let member = Arc::clone(&self.member.state);
        let outbox = self.outbox.clone();
        self.tasks.spawn_local(async move {
            let (status, body) = match forward::handle(&member, body).await {
                Ok(response) => (StatusCode::OK, response.into()),
                Err((status, reason)) => (status, reason.into()),
            };
            let content = Ok(Response::builder()
                .status(status)
                .body(body)
                .expect("the status code is valid"));
            outbox.0.lock().push(Sent::Call(Box::new(Call {
                from: to,
                to: from,
                content,
                caller,
            })));
        });
    }
}
