//! Individual client requests. Each request runs as a task on a member's network thread, and is cancelled when that
//! member stops.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use etched_apply::response::Outcome;
use etched_consensus::ConfChange;
use etched_member::leases::stream::Renewals;
use etched_member::raft::interface::event::{Event, Waiter};
use etched_member::state::member::MemberState;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::exemptions::Exemption;
use crate::host::Running;
use crate::requests::LEASES;
use crate::world::World;

/// A client that must finish its work. Its task returns the reason if it fails.
pub(crate) struct Client {
    pub(crate) member_id: u64,
    task: JoinHandle<Result<(), String>>,
    installs_snapshot: Rc<Cell<bool>>,
}

pub(crate) fn spawn<F>(running: &Running, client: impl FnOnce(Arc<MemberState>) -> F) -> Client
where
    F: Future<Output = Result<(), String>> + 'static,
{
    Client {
        member_id: running.id(),
        task: running.tasks.spawn_local(client(Arc::clone(&running.member.state))),
        installs_snapshot: Rc::clone(&running.installs_snapshot),
    }
}

/// Whether a client has ended.
///
/// # Panics
/// Panics if the client has failed, or its member has stopped.
pub(crate) fn has_ended(client: &mut Client) -> bool {
    let polled = Pin::new(&mut client.task).poll(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(result) = polled else { return false };
    match result {
        Ok(Ok(())) => {}
        Err(error) if error.is_cancelled() && client.installs_snapshot.get() => {
            Exemption::RequestEndedBySnapshot.count();
        }
        Ok(Err(failure)) => panic!("{failure}"),
        Err(error) => panic!("a client does not finish: member {}: {error}", client.member_id),
    }
    true
}

impl Running {
    /// Proposes an entry without validation, so it may be a request that the API would reject.
    pub(crate) fn propose(&self, id: u64, data: Bytes, world: &World) {
        self.send_event(|waiter| Event::Propose { id, data, waiter: Some(waiter) }, world);
    }

    pub(crate) fn reconfigure(&self, change: ConfChange, world: &World) {
        self.send_event(|waiter| Event::Reconfigure { change, waiter }, world);
    }

    fn send_event(&self, event: impl FnOnce(Waiter) -> Event, world: &World) {
        let member = Arc::clone(&self.member.state);
        let observer = world.observer.clone();
        let (sender, outcome) = oneshot::channel::<Outcome>();
        member.raft.mailbox().send(event(Waiter { thread: 0, sender }));
        self.tasks.spawn_local(async move {
            let waited = tokio::time::timeout(member.config.request_timeout(), outcome).await;
            if let Ok(Ok(outcome)) = waited {
                let index = member.raft.log_position().applied;
                observer.checks.borrow_mut().record_response(index, outcome.revision);
            }
        });
    }

    /// A linearizable read.
    pub(crate) fn read(&self, world: &World) {
        let member = Arc::clone(&self.member.state);
        let observer = world.observer.clone();
        let sent = world.checks().send_read();
        self.tasks.spawn_local(async move {
            if member.reads.wait_for_linearizable_read().await.is_ok() {
                let index = member.raft.log_position().applied;
                let revision = member.reader.current_revision();
                observer.checks.borrow_mut().read(member.member_id.get(), sent, index, revision);
            }
        });
    }

    /// Renews all leases in one stream.
    pub(crate) fn renew(&self, world: &World) {
        let member = Arc::clone(&self.member.state);
        let observer = world.observer.clone();
        let ids: Vec<i64> = (1..=LEASES).collect();
        let sent: Vec<_> =
            ids.iter().map(|id| world.checks().send_renewal(*id, world.now())).collect();
        self.tasks.spawn_local(async move {
            let mut renewals = Renewals::new(member);
            let mut responses = Vec::new();
            renewals.add(&ids);
            while !renewals.is_empty() && renewals.next(&mut responses).await.is_ok() {
                for response in responses.drain(..) {
                    observer
                        .checks
                        .borrow_mut()
                        .renewed(sent[response.id as usize - 1], response.ttl);
                }
            }
        });
    }
}
