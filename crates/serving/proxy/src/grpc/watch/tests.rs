//! Tests of groups and progress requests, without servers.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use etched_net::grpc::{ChunkSource as _, Method};
use etched_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use tokio::sync::mpsc;

use super::group::{EventSource, Group, GroupKey, Watcher};
use super::progress::PendingProgress;
use super::response::NO_WATCHER;
use crate::grpc::forward::CallGuard;
use crate::grpc::message::{MessageDecoder, decode};
use crate::grpc::outlet::{Backlog, ResponseReceiver, ResponseSender};

fn outlet() -> (ResponseSender, ResponseReceiver) {
    ResponseSender::new(CallGuard::start(&Arc::default(), Method::Watch, None), &Backlog::default())
}

/// Creates a watcher that has received all events before revision `next`.
fn watcher(id: i64, next: i64, source: EventSource, outlet: &ResponseSender) -> Rc<Watcher> {
    Rc::new(Watcher {
        id,
        request: WatchCreateRequest::default(),
        source: Cell::new(source),
        next_revision: Cell::new(next),
        outlet: outlet.clone(),
        group: None,
        detached_tx: mpsc::unbounded_channel().0,
        generation: Rc::default(),
    })
}

fn header(revision: i64) -> ResponseHeader {
    ResponseHeader { revision, ..Default::default() }
}

/// Returns the watch ids and revisions that were sent to a client.
fn sent_revisions(response: &mut ResponseReceiver) -> Vec<(i64, i64)> {
    let mut decoder = MessageDecoder::default();
    let mut sent = Vec::new();
    while let Poll::Ready(Some(Ok(data))) =
        Pin::new(&mut *response).poll_chunk(&mut Context::from_waker(Waker::noop()))
    {
        decoder.push(&data);
    }
    while let Ok(Some(message)) = decoder.next(usize::MAX) {
        let response: WatchResponse = decode(&message).expect("the response decodes");
        sent.push((
            response.watch_id,
            response.header.expect("the response has a header").revision,
        ));
    }
    sent
}

#[test]
fn progress_is_the_lowest_revision_of_all_streams() {
    let (outlet, mut response) = outlet();
    let watchers = vec![
        watcher(1, 900, EventSource::Shared, &outlet),
        watcher(2, 1001, EventSource::Own(1), &outlet),
        watcher(3, 5000, EventSource::Cancelled, &outlet),
    ];
    let call = PendingProgress::new(2, outlet, watchers, &Rc::default());
    call.on_response(header(1002));
    assert_eq!(sent_revisions(&mut response), []);
    call.on_response(header(1000));
    call.on_response(header(1003));
    assert_eq!(sent_revisions(&mut response), [(NO_WATCHER, 1000)]);
}

#[test]
fn progress_is_not_sent_below_the_last_event_of_a_watcher() {
    let (outlet, mut response) = outlet();
    let watchers = vec![
        watcher(1, 900, EventSource::Shared, &outlet),
        watcher(2, 1003, EventSource::Own(1), &outlet),
    ];
    let call = PendingProgress::new(2, outlet, watchers, &Rc::default());
    call.on_response(header(1000));
    call.on_response(header(1002));
    assert_eq!(sent_revisions(&mut response), [(1, 1000)]);
}

#[test]
fn progress_waits_for_a_watcher_moving_between_streams() {
    let (outlet, mut response) = outlet();
    let moves = Rc::new(Cell::new(0));
    let late = watcher(1, 900, EventSource::Own(0), &outlet);
    let call = PendingProgress::new(1, outlet, vec![Rc::clone(&late)], &moves);
    call.on_response(header(1000));
    assert_eq!(sent_revisions(&mut response), []);
    // The watcher arrives on its dedicated stream.
    late.source.set(EventSource::Own(1));
    moves.set(1);
    assert!(call.is_stale(), "progress must be requested again");
}

#[test]
fn watcher_leaving_its_group_resumes_at_the_start_of_the_shared_watch() {
    let (outlet, _response) = outlet();
    let group = Group::new(GroupKey::default());
    group.enter();
    // The server reported this progress before it created the shared watch. The events from revision 41 on are still to
    // come.
    group.advance_to(50);
    group.started(40);
    let member = watcher(1, 41, EventSource::Own(1), &outlet);
    group.join(&member);
    group.dissolve();
    assert_eq!((member.source.get(), member.next_revision.get()), (EventSource::Own(0), 41));
}
