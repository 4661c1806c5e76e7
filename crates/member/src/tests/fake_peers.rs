//! Fake peers with scripted responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etched_cluster::member::Member;
use etched_settings::{Config, Gate};
use etched_transport::Error;
use http::{Request, Response};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::mpsc;

use crate::peers::links::calls::{ChunkReceiver, PeerHttp, ResponseFuture};
use crate::repair::evidence::damage::{Damage, DamageKind};
use crate::repair::evidence::history::LogHistory;
use crate::repair::evidence::removed_members::{Removal, Replaced};
use crate::repair::protocol::{ClusterView, JOIN, STATUS, Standby, Status};

pub(super) const CLUSTER: u64 = 9;

#[derive(Clone, Default)]
pub(super) struct FakePeers(Arc<Mutex<Script>>);

#[derive(Default)]
struct Script {
    /// Scripted responses, keyed by member id and path. A request without a scripted response fails.
    responses: BTreeMap<(u64, String), Response<Bytes>>,
    requests: Vec<(u64, Request<Bytes>)>,
    delay: Duration,
}

impl FakePeers {
    pub(super) fn respond(&self, id: u64, path: &str, response: Response<Bytes>) {
        self.0.lock().responses.insert((id, path.to_owned()), response);
    }

    pub(super) fn set_response(&self, id: u64, path: &str, body: &impl Serialize) {
        self.respond(id, path, Response::new(serde_json::to_vec(body).unwrap().into()));
    }

    pub(super) fn refuse(&self, id: u64, path: &str, status: u16) {
        self.respond(id, path, Response::builder().status(status).body("not now".into()).unwrap());
    }

    pub(super) fn run(&self, view: ClusterView) {
        self.set_response(view.member_id, STATUS, &Status::Running(view));
    }

    pub(super) fn wait(&self, id: u64, standby: Standby) {
        self.set_response(id, STATUS, &Status::Standby(Standby { peer_urls: urls(id), ..standby }));
    }

    pub(super) fn delay(&self, milliseconds: u64) {
        self.0.lock().delay = Duration::from_millis(milliseconds);
    }

    /// Returns the ids of the peers that received a request for `path` since the last call.
    pub(super) fn take_requests(&self, path: &str) -> Vec<u64> {
        let requests = &mut self.0.lock().requests;
        requests.extract_if(.., |(_, request)| request.uri() == path).map(|(id, _)| id).collect()
    }

    pub(super) fn last_body(&self) -> Bytes {
        self.0.lock().requests.last().unwrap().1.body().clone()
    }
}

impl PeerHttp for FakePeers {
    fn request<'a>(
        &'a self,
        url: &'a str,
        request: Request<Bytes>,
        idempotent: bool,
        timeout: Duration,
    ) -> ResponseFuture<'a, Bytes> {
        assert!(!idempotent || request.uri() != JOIN, "a join request is never retried");
        let id = url.rsplit(':').next().unwrap().parse().unwrap();
        let mut script = self.0.lock();
        let response = script.responses.get(&(id, request.uri().to_string())).cloned();
        let delay = script.delay;
        script.requests.push((id, request));
        Box::pin(async move {
            tokio::time::sleep(delay.min(timeout).max(Duration::from_millis(1))).await;
            response.filter(|_| delay < timeout).ok_or(Error::Timeout("the request"))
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
                sender.try_send(Some(body)).and_then(|()| sender.try_send(None)).unwrap();
                chunks
            }))
        })
    }
}

pub(super) fn urls(id: u64) -> Vec<String> {
    vec![format!("http://127.0.0.1:{id}")]
}

/// A voter that has served clients.
pub(super) fn member(id: u64) -> Member {
    Member {
        id,
        peer_urls: urls(id),
        is_learner: false,
        name: format!("m{id}"),
        client_urls: urls(100 + id),
    }
}

/// Returns the settings of member 1, with the `toggled_gates` gates set to the opposite of their default.
pub(super) fn config(toggled_gates: &[Gate]) -> Config {
    Config {
        name: member(1).name,
        advertise_peer_urls: urls(1),
        gates: toggled_gates.iter().map(|gate| (*gate, !gate.is_on_by_default())).collect(),
        log_beside: false,
        strict_reconfig_check: false,
        ..crate::testing::config()
    }
}

/// Builds the history of a raft log that started at revision `origin` and has entries of term 2 up to index `last`.
pub(super) fn history(origin: i64, last: u64) -> LogHistory {
    let mut history = LogHistory::default();
    history.origin = Some(origin);
    history.record(last, 2, None);
    history
}

/// The view of a follower in a healthy cluster of the members 1 to 3.
pub(super) fn view(member_id: u64) -> ClusterView {
    ClusterView {
        cluster_id: CLUSTER,
        member_id,
        members: (1..=3).map(member).collect(),
        has_leader: true,
        is_confirmed: true,
        sends_store: true,
        admits: true,
        is_applied_verified: true,
        history: Some(history(1, 20)),
        last_index: 20,
        ..ClusterView::default()
    }
}

/// Builds a removal. With `replaced_at`, the member was replaced at that time because its WAL was missing. Otherwise an
/// operator removed it.
pub(super) fn removal(member_id: u64, replaced_at: Option<u64>) -> Removal {
    let replaced = replaced_at.map(|time| Replaced { time, without_log: true });
    Removal { index: 1000 + member_id, member_id, peer_urls: urls(member_id), replaced }
}

pub(super) fn damage(kind: DamageKind) -> Damage {
    Damage { kind, reason: "a wrong checksum".to_owned() }
}

#[track_caller]
pub(super) fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{text:?} lacks {part:?}");
}
