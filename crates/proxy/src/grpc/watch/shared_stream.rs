//! A stream to a server with the shared watches of many groups.
//!
//! It is always read at once: slow clients leave their groups. When it ends, all groups on it dissolve, and the watchers go on
//! by themselves until they find together again.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::rc::{Rc, Weak};

use etched_proto::etcdserverpb::watch_request::RequestUnion;
use etched_proto::etcdserverpb::{
    ResponseHeader, WatchCancelRequest, WatchProgressRequest, WatchRequest,
};
use tokio::sync::mpsc;
use tokio::task::yield_now;

use super::PATH;
use super::group::{Group, Hub};
use super::progress::Call;
use super::response::{NO_WATCHER, Response};
use crate::grpc::rights::Rights;
use crate::grpc::upstream::Duplex;

/// After a response for at least this many clients, the task yields so that they can send it.
const TURN_CLIENTS: usize = 16;

pub(super) struct SharedStream {
    asked: mpsc::UnboundedSender<PendingRequest>,
    /// The header of the last response.
    last: RefCell<ResponseHeader>,
}

enum PendingRequest {
    Start(Rc<Group>),
    Stop(Rc<Group>),
    /// How far the watches are.
    Progress(Weak<Call>),
}

impl SharedStream {
    pub(super) fn new(hub: Rc<Hub>, rights: Rights) -> Rc<Self> {
        let (asked, requests) = mpsc::unbounded_channel();
        let shared_stream = Rc::new(Self { asked, last: RefCell::default() });
        tokio::task::spawn_local(run(Rc::downgrade(&shared_stream), hub, rights, requests));
        shared_stream
    }

    // The task may have ended. Then the group is about to dissolve, or needs nothing any more.

    pub(super) fn start(&self, group: &Rc<Group>) {
        if self.asked.send(PendingRequest::Start(Rc::clone(group))).is_err() {
            group.dissolve();
        }
    }

    pub(super) fn stop(&self, group: &Rc<Group>) {
        let _ = self.asked.send(PendingRequest::Stop(Rc::clone(group)));
    }

    pub(super) fn ask_progress(&self, call: &Rc<Call>) {
        let _ = self.asked.send(PendingRequest::Progress(Rc::downgrade(call)));
    }

    pub(super) fn last_header(&self) -> ResponseHeader {
        *self.last.borrow()
    }
}

/// The watches of a shared stream.
struct Watches {
    hub: Rc<Hub>,
    stream: Duplex,
    /// By their numbers.
    groups: HashMap<i64, Rc<Group>>,
    /// Numbers of requested watches, in the order of the responses.
    requested: VecDeque<i64>,
    /// The last number. 0 would let the server choose.
    number: i64,
    calls: Vec<Weak<Call>>,
}

async fn run(
    shared_stream: Weak<SharedStream>,
    hub: Rc<Hub>,
    rights: Rights,
    mut asked: mpsc::UnboundedReceiver<PendingRequest>,
) {
    let stream = hub.upstream.open(PATH, &rights.headers()).await;
    let mut watches = Watches {
        hub: Rc::clone(&hub),
        stream,
        groups: HashMap::new(),
        requested: VecDeque::new(),
        number: 0,
        calls: Vec::new(),
    };
    loop {
        let answer = tokio::select! {
            request = asked.recv() => match request {
                Some(request) => {
                    watches.ask(request);
                    // The last group has gone: the stream is not needed.
                    if watches.groups.is_empty() { break } else { continue }
                }
                None => break,
            },
            answer = watches.stream.next(hub.answer_bytes_max) => answer,
        };
        let read = answer.map(|message| Response::read(message, &hub.namespace));
        let Ok(Ok(response)) = read else { break };
        if let Some(shared_stream) = shared_stream.upgrade() {
            *shared_stream.last.borrow_mut() = response.head();
        }
        if watches.take(&response) >= TURN_CLIENTS {
            yield_now().await;
        }
    }
    // New groups get a new stream.
    hub.remove_shared_stream(&rights);
    watches.dissolve(asked).await;
}

impl Watches {
    /// Ends the groups, and those that were about to come.
    async fn dissolve(self, mut asked: mpsc::UnboundedReceiver<PendingRequest>) {
        asked.close();
        while let Some(request) = asked.recv().await {
            if let PendingRequest::Start(group) = request {
                group.dissolve();
            }
        }
        self.groups.into_values().for_each(|group| group.dissolve());
    }

    fn ask(&mut self, asked: PendingRequest) {
        let request = match asked {
            PendingRequest::Start(group) => {
                self.number += 1;
                let mut request = group.request();
                request.watch_id = self.number;
                self.groups.insert(self.number, group);
                self.requested.push_back(self.number);
                RequestUnion::CreateRequest(request)
            }
            PendingRequest::Stop(group) => {
                let found = self.groups.iter().find(|(_, other)| Rc::ptr_eq(other, &group));
                let Some(watch_id) = found.map(|(number, _)| *number) else { return };
                self.groups.remove(&watch_id);
                RequestUnion::CancelRequest(WatchCancelRequest { watch_id })
            }
            PendingRequest::Progress(call) => {
                self.calls.retain(|call| call.strong_count() > 0);
                self.calls.push(call);
                RequestUnion::ProgressRequest(WatchProgressRequest {})
            }
        };
        self.stream.send(&WatchRequest { request_union: Some(request) });
    }

    /// Gives a response to those whom it concerns, and returns how many they are.
    fn take(&mut self, response: &Response) -> usize {
        let number = match response.created {
            true => self.requested.pop_front().unwrap_or_default(),
            false => response.watch_id,
        };
        if response.canceled {
            // It was refused, or the server has compacted what it needs. Its watchers hear why from their own watches.
            if let Some(group) = self.groups.remove(&number) {
                group.dissolve();
            }
            return 0;
        }
        if response.created {
            if let Some(group) = self.groups.get(&number) {
                group.started(response.revision());
            }
            return 0;
        }
        if response.watch_id == NO_WATCHER {
            self.groups.values().for_each(|group| group.reach(response.revision()));
            let calls = std::mem::take(&mut self.calls);
            let calls = calls.iter().filter_map(Weak::upgrade);
            return calls.map(|call| call.answer(response.head())).count();
        }
        let Some(group) = self.groups.get(&response.watch_id) else { return 0 };
        let clients = group.deliver(response);
        self.hub.metrics.shared_events(clients);
        clients
    }
}
