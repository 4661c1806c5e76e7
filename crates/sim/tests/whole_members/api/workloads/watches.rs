//! Watches that resume on other members. Each watcher must get exactly the events of the history, in order.

use std::time::Duration;

use etched_fuzz::Rng;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::Event;
use pb::watch_request::RequestUnion;
use tokio::time::{Instant, sleep, timeout};

use super::super::client::{Client, Stream, check_error, rpc};
use super::super::history::{GUEST, History, Span};
use super::super::plan::{below, millis};
use super::keys::any_span;

/// In a healthy cluster, an event reaches a waiting client within this time.
const PROMPT: Duration = Duration::from_secs(3);

struct Watcher {
    span: Span,
    wants_previous: bool,
    wants_progress: bool,
    /// The first revision that the watcher has not seen, or 0 before a watch from the current revision is created.
    next: i64,
    /// Whether the current stream has confirmed the watcher's creation.
    is_created: bool,
}

/// Why a client leaves a stream.
enum End {
    Resume,
    Finish,
}

/// Watches keys under `prefix` until the run is over and all events have arrived.
pub(super) async fn run(client: &Client, prefix: &str, rng: &mut Rng) {
    let seen = client.world.history().seen;
    let wants_progress = rng.chance(60);
    let count = rng.pick(&[1, 1, 3]);
    let watcher = |_| Watcher {
        span: any_span(prefix, rng),
        wants_previous: rng.chance(40),
        wants_progress,
        next: rng.pick(&[0, 0, 1, seen / 2, seen + 3]),
        is_created: false,
    };
    let mut watchers: Vec<Watcher> = (0..count).map(watcher).collect();
    loop {
        let mut stream = client.open(&rpc::WATCH).await;
        for (id, watcher) in (1..).zip(&mut watchers) {
            watcher.is_created = false;
            send(&mut stream, RequestUnion::CreateRequest(watcher.request(id)));
        }
        match follow(client, stream, &mut watchers, rng).await {
            // The guest may never get its rights back.
            End::Resume if client.user == GUEST && client.world.is_over() => return,
            End::Resume => sleep(millis(rng, &[50, 500, 1500])).await,
            End::Finish => return,
        }
    }
}

fn send(stream: &mut Stream, request: RequestUnion) {
    stream.send(&pb::WatchRequest { request_union: Some(request) }, false);
}

async fn follow(
    client: &Client,
    mut stream: Stream,
    watchers: &mut [Watcher],
    rng: &mut Rng,
) -> End {
    let world = &client.world;
    let slowness = rng.pick(&[0, 0, 10]);
    let curiosity = rng.pick(&[0, 10, 50]);
    if curiosity == 0 && rng.chance(30) {
        stream.half_close();
    }
    let mut waits_since = Instant::now();
    loop {
        if rng.chance(curiosity) {
            send(&mut stream, RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
            sleep(below(rng, Duration::from_millis(300))).await;
        }
        if !world.is_over() && rng.chance(slowness) {
            sleep(below(rng, Duration::from_secs(5))).await;
            waits_since = Instant::now();
        }
        match timeout(Duration::from_millis(500), stream.next()).await {
            Ok(Ok(Some(response))) => {
                if !receive(client, watchers, response) {
                    return End::Resume;
                }
            }
            Ok(Ok(None)) => panic!("a watch stream ends without an error"),
            Ok(Err(status)) => {
                check_error(&status);
                client.log(format_args!("loses its watch: {}", status.message()));
                return End::Resume;
            }
            Err(_) => check_nothing_overdue(client, watchers, waits_since),
        }
        let is_complete = |it: &Watcher| it.is_created && it.missing(&world.history()).is_none();
        if world.is_over() && watchers.iter().all(is_complete) {
            return End::Finish;
        }
        if rng.one_in(300) {
            client.vanish();
            return End::Finish;
        }
        if rng.one_in(60) {
            return End::Resume;
        }
    }
}

fn check_nothing_overdue(client: &Client, watchers: &[Watcher], waits_since: Instant) {
    let history = client.world.history();
    for revision in watchers.iter().filter_map(|watcher| watcher.missing(&history)) {
        let since = history.time_of(revision).max(waits_since).max(Instant::now() - PROMPT);
        let is_overdue = since.elapsed() >= PROMPT && client.world.is_healthy_since(since);
        assert!(!is_overdue, "a watch is silent: revision {revision}");
    }
}

/// Returns false if a watcher was canceled.
fn receive(client: &Client, watchers: &mut [Watcher], response: pb::WatchResponse) -> bool {
    let history = &mut *client.world.history();
    let revision = history.observe(response.header, 0);
    let pb::WatchResponse { watch_id, created, canceled, compact_revision, events, .. } = response;
    client.log(format_args!("watcher {watch_id} at {revision}: {} events", events.len()));
    if canceled && compact_revision == 0 {
        let reason = response.cancel_reason;
        let is_for_rights = ["permission denied", "user name is empty", "auth"];
        assert!(
            is_for_rights.iter().any(|it| reason.contains(it)),
            "a watch is canceled: {reason}"
        );
        return false;
    }
    if watch_id == -1 {
        for watcher in watchers.iter_mut().filter(|watcher| watcher.is_created) {
            watcher.on_progress(history, revision);
        }
        client.world.count("progress notifications", 1);
        return true;
    }
    let watcher = &mut watchers[watch_id as usize - 1];
    if canceled {
        let is_true = watcher.next < compact_revision && compact_revision <= history.compacted;
        assert!(is_true, "a watch is canceled for a compaction that spares it: {compact_revision}");
        watcher.next = compact_revision;
    } else if created {
        watcher.is_created = true;
        watcher.next = if watcher.next == 0 { revision + 1 } else { watcher.next };
    } else if events.is_empty() {
        watcher.on_progress(history, revision);
        client.world.count("progress notifications", 1);
    } else {
        client.world.count("events", events.len());
        watcher.on_events(history, events);
        let denied_since = history.rights.denied_since.filter(|_| client.user == GUEST);
        let leaks = denied_since.is_some_and(|since| watcher.next - 1 > since);
        assert!(!leaks, "a watch shows a key after its permission was revoked: {revision}");
    }
    !canceled
}

impl Watcher {
    fn request(&self, watch_id: i64) -> pb::WatchCreateRequest {
        pb::WatchCreateRequest {
            key: self.span.key.clone(),
            range_end: self.span.end.clone(),
            start_revision: self.next,
            progress_notify: self.wants_progress,
            prev_kv: self.wants_previous,
            watch_id,
            ..Default::default()
        }
    }

    /// The revision of the first event that has not arrived.
    fn missing(&self, history: &History) -> Option<i64> {
        let from = Some(self.next).filter(|next| *next > 0)?;
        history.events(&self.span, from, i64::MAX).first().map(revision_of)
    }

    fn on_progress(&mut self, history: &History, revision: i64) {
        let overtaken = self.missing(history).filter(|missing| *missing <= revision);
        assert_eq!(overtaken, None, "progress overtakes an event: revision {revision}");
        self.next = self.next.max(revision + 1);
    }

    fn on_events(&mut self, history: &History, mut events: Vec<Event>) {
        assert!(self.is_created, "events come before the creation of their watcher");
        for event in &mut events {
            let revision = revision_of(event);
            let key = &event.kv.as_ref().expect("an event has a key").key;
            let expected = history.get(key, revision - 1).filter(|_| self.wants_previous);
            let previous = event.prev_kv.take();
            let is_compacted = previous.is_none() && revision <= history.compacted;
            assert!(previous == expected || is_compacted, "a previous value is wrong: {revision}");
        }
        let last = events.last().map_or(0, revision_of);
        let expected = history.events(&self.span, self.next, last);
        let [got, wanted] =
            [&events, &expected].map(|it| Vec::from_iter(it.iter().map(revision_of)));
        assert!(events == expected, "a watch gets other events: {got:?} for {wanted:?}");
        self.next = last + 1;
    }
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().expect("an event has a key").mod_revision
}
