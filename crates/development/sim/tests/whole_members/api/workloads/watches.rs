//! Watch streams whose clients read slowly, request progress, replace watchers, and resume on other members.
//!
//! [`Watcher`] checks the events. This module checks that they arrive in time, and that neither a stream nor a watcher ends
//! without a reason.

use std::time::Duration;

use etched_apply::error::Error;
use etched_fuzz::Rng;
use etched_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::super::client::{Client, REFUSED, Stream, Style, is, rpc};
use super::super::history::{BULK, GUEST, History, KEYS, SECRETS};
use super::super::model::Span;
use super::super::plan::{Auth, Fault, below, millis};
use super::watcher::{Creation, Watcher};
use crate::exemptions::Exemption;

/// Nobody writes the keys with this prefix.
const QUIET: &str = "q/";
/// In a healthy cluster, an event or a requested progress notification reaches a waiting client within this time.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(3);
/// How often a stubborn client repeats a compacted watch. Each cancellation waits for the next tenth of a second.
const REPETITIONS: usize = 6;
/// The proxy requests progress at least this often.
const REFRESH: Duration = Duration::from_secs(12);
/// Without a memory limit, a stream queues the events of at least this many revisions, up to [`QUEUED_BYTES`].
const QUEUED_REVISIONS: i64 = 30;
/// A stream's share of the watch reserve (64 MiB) while three streams are slow. A single slow stream gets 32 MiB.
const QUEUED_BYTES: usize = 16 << 20;
/// As in etcd, a stream's queue may be full at this many responses. Progress notifications count too.
const QUEUED_RESPONSES: usize = 128;

/// A client's side of one stream.
struct Follower<'a> {
    client: &'a Client,
    stream: Stream,
    watchers: &'a mut [Watcher],
    opened: Instant,
    last_id: i64,
    is_half_closed: bool,
    /// The total size of the responses so far.
    received_bytes: usize,
    received_responses: usize,
    /// The fragments of a response so far.
    fragments: Option<pb::WatchResponse>,
    /// When the client has sent the first progress request that is still unanswered.
    asked_at: Option<Instant>,
    retries_compacted: bool,
    /// Whether the client also cancels a watcher that the server has canceled. Until it does, a member answers no progress
    /// request on the stream, as in etcd. The proxy answers anyway.
    confirms_cancellations: bool,
    /// Whether the stream has a canceled watcher that the client has not confirmed.
    has_unconfirmed: bool,
    /// When the client has repeated a compacted watch.
    repetitions: Vec<Instant>,
}

/// Why a client leaves a stream.
#[derive(PartialEq, Eq)]
enum End {
    Refused,
    Resume,
    Finish,
}

/// What a client does besides reading its stream.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Behavior {
    Passive,
    /// It may pause, request progress, replace watchers and leave.
    Any,
}

/// Watches keys until the run is over and all events have arrived.
pub(super) async fn run(client: &Client, rng: &mut Rng) {
    let world = &client.world;
    let prefixes: &[&str] = match client.user {
        GUEST => &[SECRETS],
        _ if world.settings.has_bursts => &[BULK, BULK, KEYS],
        _ if world.settings.auth != Auth::Off => &[KEYS, SECRETS, SECRETS, QUIET],
        _ => &[KEYS, KEYS, QUIET],
    };
    let seen = world.history().seen;
    let wants_progress = rng.chance(60);
    let count = rng.pick(&[1, 1, 3]);
    let watcher = |_| {
        let subject = if rng.chance(65) { world.settings.seed } else { rng.next_u64() };
        Watcher::new(rng.pick(prefixes), subject, wants_progress, seen, rng)
    };
    let watchers = (0..count).map(watcher).collect();
    keep_watching(client, watchers, Behavior::Any, rng).await;
}

/// Watches unchanging keys from the current revision, and only reads. Most watches of real programs are like this.
pub(super) async fn run_quiet(client: &Client, rng: &mut Rng) {
    let mut watcher = Watcher::new(QUIET, rng.next_u64(), false, 0, rng);
    watcher.next = 0;
    keep_watching(client, vec![watcher], Behavior::Passive, rng).await;
}

async fn keep_watching(
    client: &Client,
    mut watchers: Vec<Watcher>,
    behavior: Behavior,
    rng: &mut Rng,
) {
    let world = &client.world;
    let mut is_retry = false;
    loop {
        let stream = match is_retry {
            true => client.reopen(&rpc::WATCH).await,
            false => client.open(&rpc::WATCH).await,
        };
        let end = Follower::new(client, stream, &mut watchers, rng).follow(behavior, rng).await;
        // The guest may never get its rights back.
        if end == End::Finish || client.user == GUEST && world.is_over() {
            return;
        }
        is_retry = end == End::Refused && !is_retry;
        if !is_retry {
            sleep(millis(rng, &[50, 500, 1500])).await;
        }
    }
}

impl<'a> Follower<'a> {
    fn new(client: &'a Client, stream: Stream, watchers: &'a mut [Watcher], rng: &mut Rng) -> Self {
        let mut follower = Self {
            client,
            stream,
            // Through the proxy, each repetition may reach another member.
            retries_compacted: watchers.len() == 1 && !client.is_proxied() && rng.chance(30),
            confirms_cancellations: !client.is_proxied() || rng.chance(30),
            watchers,
            opened: Instant::now(),
            last_id: 0,
            is_half_closed: false,
            received_bytes: 0,
            received_responses: 0,
            fragments: None,
            asked_at: None,
            has_unconfirmed: false,
            repetitions: Vec::new(),
        };
        (0..follower.watchers.len()).for_each(|index| follower.create(index));
        follower
    }

    fn send(&mut self, request: RequestUnion) {
        self.stream.send(&pb::WatchRequest { request_union: Some(request) }, false);
    }

    fn create(&mut self, index: usize) {
        self.last_id += 1;
        self.asked_at = None;
        self.watchers[index].id = self.last_id;
        self.watchers[index].created = None;
        self.send(RequestUnion::CreateRequest(self.watchers[index].request()));
    }

    /// Cancels a watcher, and resumes it on the same stream.
    fn replace(&mut self, index: usize) {
        let watch_id = self.watchers[index].id;
        self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
        self.create(index);
    }

    async fn follow(mut self, behavior: Behavior, rng: &mut Rng) -> End {
        let world = &self.client.world;
        let mut percent = |choices| if behavior == Behavior::Any { rng.pick(choices) } else { 0 };
        let pause_percent = percent(&[0, 0, 10]);
        let progress_percent = percent(&[0, 0, 10, 50]);
        let restart_percent = percent(&[0, 0, 1, 3]);
        self.is_half_closed = progress_percent == 0 && rng.chance(20);
        if self.is_half_closed {
            self.stream.half_close();
        }
        let mut waits_since = Instant::now();
        loop {
            if rng.chance(progress_percent) {
                self.request_progress();
                if !world.is_over() {
                    sleep(below(rng, Duration::from_millis(300))).await;
                }
            }
            if !world.is_over() && rng.chance(pause_percent) {
                sleep(below(rng, Duration::from_secs(5))).await;
                waits_since = Instant::now();
            }
            match timeout(Duration::from_millis(500), self.stream.next()).await {
                Ok(Ok(Some(response))) => {
                    if !self.receive(response) {
                        return End::Resume;
                    }
                }
                Ok(Ok(None)) => panic!("a watch stream ends without an error"),
                Ok(Err(status)) => return self.on_error(&status),
                Err(_) => self.check_nothing_overdue(waits_since.max(self.stream.received_at)),
            }
            let is_complete = |watcher: &Watcher| {
                watcher.created.is_some() && watcher.missing(&world.history()).is_none()
            };
            if world.is_over() && self.watchers.iter().all(is_complete) {
                return End::Finish;
            }
            if rng.chance(restart_percent) {
                match rng.below(6) {
                    0 => {
                        self.client.vanish();
                        return End::Finish;
                    }
                    1 | 2 if !self.is_half_closed => self.replace(rng.below(self.watchers.len())),
                    _ => return End::Resume,
                }
            }
        }
    }

    /// A request may get no response while a watcher is catching up, or is ahead of its member.
    fn request_progress(&mut self) {
        self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        let history = self.client.world.history();
        let applied_everywhere = history.revision_at(Instant::now() - RESPONSE_TIME_MAX / 3);
        let has_settled = |created: Creation| created.at.elapsed() > RESPONSE_TIME_MAX / 3;
        let is_current = |watcher: &Watcher| {
            watcher.created.is_some_and(has_settled)
                && watcher.next <= applied_everywhere
                && watcher.missing(&history).is_none()
        };
        if self.watchers.iter().all(is_current) {
            let has_others = self.has_unconfirmed && self.watchers.len() > 1;
            self.client
                .world
                .count("progress requests beside a compacted watch", has_others.into());
            self.asked_at.get_or_insert_with(Instant::now);
        }
    }

    fn on_error(&self, status: &Status) -> End {
        let Self { client, opened, .. } = *self;
        let world = &client.world;
        client.log(format_args!("loses its watch: {}", status.message()));
        client.check_end(&rpc::WATCH, &self.stream, &(), opened, Some(status));
        // Enabling authentication ends all streams, and the proxy ends a stream if it cannot resume a watcher.
        let may_lack_rights = world.enables_auth_since(self.stream.instance, opened)
            || client.user == GUEST && client.is_proxied();
        let can_move = self.watchers.iter().all(|watcher| watcher.wants_progress);
        let is_retried = status.message() == REFUSED || is(status, Error::NoLeader);
        let is_lost = client.is_steered_since(opened, can_move) && !is_retried && !may_lack_rights;
        assert!(!is_lost, "a watch does not reach the working members: {status}");
        let is_quiet = |watcher: &Watcher| watcher.created.is_some() && !watcher.wants_progress;
        let is_moved = is(status, Error::Redirect) && self.watchers.iter().any(is_quiet);
        assert!(
            !is_moved || client.is_proxied(),
            "a watch without progress notifications is redirected"
        );
        let is_isolated = world
            .liveness
            .sole(opened)
            .is_some_and(|disturbance| disturbance.fault == Fault::Isolate);
        let is_redirected = is(status, Error::Redirect) && can_move && client.endpoints.len() > 1;
        world.count(
            "watches moved from an isolated member",
            usize::from(is_redirected && is_isolated),
        );
        if status.message() == REFUSED { End::Refused } else { End::Resume }
    }

    /// Called while nothing has arrived since `silent_since`.
    fn check_nothing_overdue(&self, silent_since: Instant) {
        let world = &self.client.world;
        let since = Instant::now() - RESPONSE_TIME_MAX;
        if since < silent_since {
            return;
        }
        let can_move = self.watchers.iter().all(|watcher| watcher.wants_progress);
        let must_deliver = world.is_healthy_since(since)
            || world.liveness.spares(self.stream.instance.machine, since)
            || self.client.is_steered_since(since, can_move);
        let history = world.history();
        for revision in self.watchers.iter().filter_map(|watcher| watcher.missing(&history)) {
            assert!(
                !must_deliver || since < history.time_of(revision),
                "a watch event is overdue: revision {revision}"
            );
        }
        let is_unanswered =
            self.asked_at.is_some_and(|at| at < since && world.is_healthy_since(at));
        assert!(!is_unanswered, "a progress request gets no response");
    }

    /// Returns false if the client has to open another stream.
    fn receive(&mut self, response: pb::WatchResponse) -> bool {
        self.received_bytes += response.encoded_len();
        self.received_responses += 1;
        let Some(response) = self.join_fragments(response) else { return true };
        let client = self.client;
        let revision = client.world.history().observe(response.header, 0);
        let pb::WatchResponse { watch_id, created, canceled, compact_revision, .. } = response;
        let count = response.events.len();
        client.log(format_args!(
            "watcher {watch_id} at {revision}: {count} events, compacted at {compact_revision}"
        ));
        if canceled && !response.cancel_reason.is_empty() {
            self.check_denial(&response);
            return false;
        }
        let history = &*client.world.history();
        if watch_id == -1 {
            for watcher in self.watchers.iter_mut().filter(|watcher| watcher.created.is_some()) {
                watcher.on_progress(history, revision);
            }
            self.asked_at = None;
            client.world.count("progress notifications", 1);
            return true;
        }
        assert!(watch_id <= self.last_id, "a response is for an unknown watcher: {watch_id}");
        let Some(index) = self.watchers.iter().position(|watcher| watcher.id == watch_id) else {
            return true;
        };
        if canceled {
            return self.on_compacted(history, index, compact_revision);
        }
        let watcher = &mut self.watchers[index];
        if created {
            watcher.on_created(revision);
            return true;
        }
        // The proxy answers for each watcher if some are ahead, and does not answer for those.
        self.asked_at = None;
        if count == 0 {
            watcher.on_progress(history, revision);
            client.world.count("progress notifications", 1);
        } else {
            client.world.count("events", count);
            watcher.on_events(history, response.events);
            let denied_since = history.rights.denied_since.filter(|_| client.user == GUEST);
            let leaks = denied_since.is_some_and(|since| watcher.next - 1 > since);
            assert!(!leaks, "a watch shows a key after its permission was revoked: {revision}");
        }
        true
    }

    /// Returns the whole response after its last fragment. Go's client would drop any other response between two fragments.
    fn join_fragments(&mut self, mut response: pb::WatchResponse) -> Option<pb::WatchResponse> {
        if let Some(mut earlier) = self.fragments.take() {
            assert_eq!(earlier.watch_id, response.watch_id, "a response separates two fragments");
            earlier.events.append(&mut response.events);
            response.events = earlier.events;
        }
        if !response.fragment {
            return Some(response);
        }
        self.client.world.count("fragments", 1);
        self.fragments = Some(response);
        None
    }

    fn check_denial(&self, response: &pb::WatchResponse) {
        let first = &self.watchers[0].span;
        let same_span = self
            .watchers
            .iter()
            .filter(|watcher| watcher.created.is_some() && watcher.span == *first);
        let is_shared = self.client.is_proxied() && same_span.count() > 1;
        self.client.world.count("shared watches denied", usize::from(is_shared));
        let reason = &response.cancel_reason;
        // A watch needs the rights of a Range from its member's own state.
        let Span { key, end: range_end } = self.watchers[0].span.clone();
        let range = pb::RangeRequest { key, range_end, serializable: true, ..Default::default() };
        let status = Status::unknown(reason.rsplit("desc = ").next().unwrap_or_default());
        self.client.check_end(&rpc::RANGE, &self.stream, &range, self.opened, Some(&status));
        let is_noticed =
            self.client.style == Style::Go || response.created || response.compact_revision > 0;
        assert!(is_noticed, "Python's client misses the cancellation of a watch");
    }

    fn on_compacted(&mut self, history: &History, index: usize, compacted: i64) -> bool {
        self.client.log(format_args!("is canceled after {} bytes", self.received_bytes));
        let needed = self.first_needed(history, &self.watchers[index], compacted);
        let is_justified = needed < compacted && compacted <= history.compacted();
        assert!(
            is_justified,
            "a watch is canceled by an unrelated compaction: {compacted}, from {needed}"
        );
        self.client.world.count("compacted watches", 1);
        if self.retries_compacted && self.repetitions.len() < REPETITIONS {
            self.repetitions.push(Instant::now());
        } else {
            let spins = self
                .repetitions
                .first()
                .is_some_and(|first| first.elapsed() < Duration::from_millis(200));
            assert!(!spins, "a client that repeats a compacted watch is not slowed down");
            self.watchers[index].next = compacted;
        }
        if self.is_half_closed {
            return false;
        }
        if self.confirms_cancellations {
            self.replace(index);
        } else {
            self.has_unconfirmed = true;
            self.create(index);
        }
        true
    }

    /// The first revision whose compaction may cancel a watcher.
    fn first_needed(&self, history: &History, watcher: &Watcher, compacted: i64) -> i64 {
        let world = &self.client.world;
        let Some(created) = watcher.created.filter(|created| created.is_synced) else {
            return watcher.next - i64::from(self.client.is_proxied());
        };
        if !self.client.is_proxied() {
            let queued = watcher.next + QUEUED_REVISIONS;
            if queued < compacted {
                return queued;
            }
            // As in etcd, a snapshot lacks the events that its sender has compacted.
            let installed = world.machines[self.stream.instance.machine].snapshot_at.get();
            let compacted_at = |at| history.model.states_since(history.index_at(at))[0].compacted;
            let lacks_events =
                installed.is_some_and(|at| self.opened <= at && compacted <= compacted_at(at));
            // Queued responses arrive before the cancellation, so the queue never held more than the client has received.
            let is_full = world.settings.budgets.limit.is_some()
                || self.received_bytes >= QUEUED_BYTES
                || self.received_responses >= QUEUED_RESPONSES;
            let is_exempt = Exemption::WatchCompactedBySnapshot.covers(lacks_events)
                || Exemption::ShortWatchQueue.covers(is_full);
            return if is_exempt { watcher.next } else { queued };
        }
        // The proxy resumes at the last revision that it knows the watcher to have reached.
        let has_choice = world.settings.proxy.is_some_and(|proxy| proxy.endpoints > 1);
        let are_synced = self.watchers.iter().all(|watcher| {
            watcher.created.is_some_and(|creation| {
                creation.is_synced && creation.at <= created.at + RESPONSE_TIME_MAX / 3
            })
        });
        // Enabling authentication also ends streams, and the proxy cannot request progress before that.
        let only_faults_end_streams = world.settings.auth != Auth::Later
            || !history.rights.is_auth_enabled
            || history.model.states_since(history.index_at(created.at - REFRESH))[0]
                .users
                .is_enabled;
        let is_predictable = has_choice && are_synced && only_faults_end_streams;
        let fault = world.liveness.sole(created.at).filter(|_| is_predictable);
        // An isolated member can still report its progress.
        let known_at = fault.map(|disturbance| {
            disturbance.began
                - if disturbance.fault == Fault::Isolate { RESPONSE_TIME_MAX / 3 } else { REFRESH }
        });
        let known = known_at.filter(|at| created.at < *at).map_or(0, |at| history.revision_at(at));
        let delivered = watcher.missing(history).map_or(known, |missing| known.min(missing - 1));
        delivered.max(watcher.next - 1)
    }
}
