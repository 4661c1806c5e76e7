//! Clients that compete for a lock or an election.
//!
//! A winner's key must have become the oldest under its name, and must exist until its client releases it or its lease
//! ends. Together, these rules exclude two simultaneous holders. The key of an abandoned call must be deleted, except
//! in the cases listed in decision 0160.

use std::future::pending;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_fuzz::Rng;
use etched_proto::mvccpb::KeyValue;
use etched_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, ProclaimRequest, ResignRequest,
};
use etched_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::super::client::rpc::{self, Rpc};
use super::super::client::{APP, Client, Place, Reply, is};
use super::super::history::History;
use super::super::model::Span;
use super::super::plan::{Fault, below, millis};
use super::super::world::World;
use super::leases::Session;
use crate::exemptions::Exemption;

pub(super) const ELECTION: &str = "election";
/// In a healthy cluster, a member reacts to a message within this time.
const REACTION: Duration = Duration::from_millis(400);
/// A stopping member lets a Lock wait for at least this long.
const STOP_GRACE: Duration = Duration::from_secs(4);
/// For this long after the end of a run, a client repeats a release with its usual deadline.
const PERSISTENCE: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Contest {
    Lock,
    Election,
}

struct Candidate {
    client: Rc<Client>,
    contest: Contest,
    name: String,
    lease: i64,
    key: Bytes,
    /// The start and end times of Unlock calls that got no response.
    lost_unlocks: Vec<Range<Instant>>,
    /// Whether an earlier call may still be running at some member.
    has_lost_call: bool,
}

/// A call that ended without acquiring the lock.
struct Loss {
    began: Instant,
    places: Vec<Place>,
}

pub(super) async fn run(world: &Rc<World>, contest: Contest, rng: &mut Rng) {
    let name = match contest {
        Contest::Lock => rng.pick(&["lock", "lock", "lock", "other"]),
        Contest::Election => ELECTION,
    };
    let hold = millis(rng, &[20, 300, 1000, 3000, 40_000]);
    compete(world, contest, name.to_owned(), hold, rng).await;
}

/// Without competitors, a client takes its lock again while a delayed release is still on its way.
pub(super) async fn run_alone(world: &Rc<World>, rng: &mut Rng) {
    let name = format!("own{}", world.count("own locks", 1));
    compete(world, Contest::Lock, name, millis(rng, &[1000, 3000]), rng).await;
}

/// Acquires and releases `name` several times, and usually holds it for less than `hold`.
async fn compete(world: &Rc<World>, contest: Contest, name: String, hold: Duration, rng: &mut Rng) {
    let client = Client::any(world, APP, rng);
    let Some(session) = Session::open(&client, rng.pick(&[3, 10, 15, 15]), rng).await else {
        return;
    };
    let lease = session.id;
    let key = format!("{name}/{lease:x}").into();
    let lost_unlocks = Vec::new();
    let mut candidate =
        Candidate { client, contest, name, lease, key, lost_unlocks, has_lost_call: false };
    let patience = rng.pick(&[None, Some(100), Some(1500), Some(6000)]).map(Duration::from_millis);
    for _ in 0..rng.pick(&[4, 15, 15]) {
        if world.is_over() || session.is_revoked() {
            break;
        }
        // A call that repeats a lost one shares its key with it, so its cancellation matters most.
        let is_unlucky = rng.chance(if candidate.has_lost_call { 70 } else { 30 });
        let limit = patience.map(|limit| below(rng, limit));
        let limit = limit.filter(|_| !(is_unlucky && candidate.has_lost_call));
        match candidate.acquire(limit, is_unlucky).await {
            Ok(won) => {
                let hold = if rng.chance(15) { Duration::from_secs(12) } else { hold };
                // What a fault has delayed takes effect when the fault ends.
                let has_delayed = candidate.has_lost_call || !candidate.lost_unlocks.is_empty();
                let percent = if has_delayed { 80 } else { 15 };
                let repair = world.liveness.repaired_at().filter(|_| rng.chance(percent));
                world.count("wins with a shared key", usize::from(won.version > 1));
                let outlast = repair.map(|at| at + 4 * REACTION - Instant::now());
                candidate.hold(&won, outlast.unwrap_or_else(|| below(rng, hold)), rng).await;
                world.releasing.notify_waiters();
                candidate.release(Some(&won)).await;
            }
            Err(_) if rng.chance(if candidate.has_lost_call { 20 } else { 60 }) => {
                candidate.has_lost_call = true;
                continue;
            }
            Err(loss) => {
                candidate.expect_cleanup(&loss).await;
                candidate.has_lost_call = !world.is_healthy_since(loss.began);
                candidate.release(None).await;
            }
        }
        sleep(millis(rng, &[0, 0, 50, 500])).await;
    }
    session.close(rng).await;
}

impl Candidate {
    /// Returns the key with which the call has won.
    async fn acquire(&self, limit: Option<Duration>, is_unlucky: bool) -> Result<KeyValue, Loss> {
        let world = &self.client.world;
        let began = Instant::now();
        let floor = world.history().seen;
        let name = Bytes::from(self.name.clone());
        let lease = self.lease;
        // The worst moment to give up is just before the call's turn.
        let cancel = async {
            sleep(REACTION).await;
            if is_unlucky { world.releasing.notified().await } else { pending().await }
        };
        let (header, places) = match self.contest {
            Contest::Lock => {
                let request = LockRequest { name, lease };
                let Reply { result, places } =
                    self.client.call_until(&rpc::LOCK, &request, limit, cancel).await;
                (result.map(|response: LockResponse| response.header), places)
            }
            Contest::Election => {
                let request = CampaignRequest { name, lease, value: "candidate".into() };
                let Reply { result, places } =
                    self.client.call_until(&rpc::CAMPAIGN, &request, limit, cancel).await;
                (result.map(|response: CampaignResponse| response.header), places)
            }
        };
        let header = header.map_err(|status| {
            self.check_survives_stop(began, &places, &status);
            self.check_survives_snapshot(began, &places, &status);
            Loss { began, places }
        })?;
        let history = &mut *world.history();
        let revision = history.observe(header, floor);
        let won = history.get(&self.key, revision).expect("a winner has had its key");
        let turn = self.turn_of(history, &won);
        let is_in_time = |turn| history.deletion(&won).is_none_or(|deleted| turn < deleted);
        assert!(turn.is_some_and(is_in_time), "a call wins before its turn: {won:?}");
        self.client.log(format_args!("wins with {:?} from {}", won.key, won.create_revision));
        world.count("wins", 1);
        Ok(won)
    }

    fn check_survives_stop(&self, began: Instant, places: &[Place], status: &Status) {
        let world = &self.client.world;
        let is_interrupted = status.code() == Code::Unavailable || is(status, Error::Stopped);
        // Enabling authentication ends the calls of anonymous clients.
        if places.last().is_some_and(|place| world.enables_auth_since(*place, began)) {
            return;
        }
        let stop = world.liveness.sole(began).filter(|it| it.fault == Fault::Stop);
        let is_in_grace =
            stop.is_some_and(|it| began + REACTION < it.began && it.began.elapsed() < STOP_GRACE);
        let is_spared = is_in_grace && self.contest == Contest::Lock;
        assert!(!(is_interrupted && is_spared), "a stop fails a waiting Lock: {status}");
    }

    /// A call that was waiting for its turn when a fault began has no pending proposal, so a snapshot must not end it.
    fn check_survives_snapshot(&self, began: Instant, places: &[Place], status: &Status) {
        let world = &self.client.world;
        let Some(place) = places.last().filter(|_| places.len() == 1) else { return };
        let was_waiting =
            world.liveness.sole(began).is_some_and(|it| began + self.time_to_queue() < it.began);
        // A call puts its key again if another call has modified the key.
        let is_ended = was_waiting
            && !self.has_lost_call
            && self.client.is_ended_by_snapshot(&rpc::LOCK, *place, status);
        assert!(!is_ended, "a snapshot ends a waiting call: {status}");
    }

    /// Returns the revision at which `own` became the oldest key under the name.
    fn turn_of(&self, history: &History, own: &KeyValue) -> Option<i64> {
        let queue = history.range(&Span::prefix(&format!("{}/", self.name)), own.create_revision);
        let mut older = queue.iter().filter(|kv| kv.create_revision < own.create_revision);
        older.try_fold(own.create_revision, |turn, kv| Some(turn.max(history.deletion(kv)?)))
    }

    async fn hold(&mut self, won: &KeyValue, time: Duration, rng: &mut Rng) {
        let world = &Rc::clone(&self.client.world);
        let until = (Instant::now() + time).min(world.ends_at.get());
        sleep(below(rng, until - Instant::now())).await;
        if self.contest == Contest::Election && rng.chance(60) {
            let request =
                ProclaimRequest { leader: Some(self.leader(won)), value: "leader".into() };
            let _ = self.client.call::<()>(&rpc::PROCLAIM, &request).await;
        }
        sleep(until - Instant::now()).await;
        let history = world.history();
        let Some(deleted) = history.deletion(won) else { return };
        let has_expired =
            history.leases[&self.lease].revoked.is_some_and(|it| it.revision == deleted);
        let is_excused =
            has_expired || Exemption::LateUnlock.covers(self.take_late_unlock(&history, deleted));
        assert!(is_excused, "a holder has lost its key: {:?}, revision {deleted}", won.key);
    }

    /// Whether an earlier Unlock, which was delayed on its way to a member, has made the revision `deleted`. Each Unlock
    /// explains only one loss.
    fn take_late_unlock(&mut self, history: &History, deleted: i64) -> bool {
        let entry = history.model.entries_after(0).iter().find(|entry| entry.revision == deleted);
        if entry.and_then(|entry| entry.unlocks(&self.key)) != Some(true) {
            return false;
        }
        let delays = self.client.world.delays.borrow();
        let was_delayed = |call: &Range<Instant>| {
            delays.iter().any(|delay| delay.start <= call.end + REACTION && call.start <= delay.end)
        };
        let late = self.lost_unlocks.iter().position(was_delayed);
        late.map(|at| self.lost_unlocks.remove(at)).is_some()
    }

    fn leader(&self, won: &KeyValue) -> LeaderKey {
        let name = self.name.clone().into();
        LeaderKey { name, key: won.key.clone(), rev: won.create_revision, lease: self.lease }
    }

    /// Repeats the release until it succeeds.
    async fn release(&mut self, won: Option<&KeyValue>) {
        loop {
            let began = Instant::now();
            let result = match won.filter(|_| self.contest == Contest::Election) {
                Some(won) => {
                    let request = ResignRequest { leader: Some(self.leader(won)) };
                    self.call_to_release(&rpc::RESIGN, &request).await
                }
                None => {
                    self.call_to_release(&rpc::UNLOCK, &UnlockRequest { key: self.key.clone() })
                        .await
                }
            };
            if result.is_ok() {
                break;
            }
            self.lost_unlocks.push(began..Instant::now());
            sleep(Duration::from_millis(50)).await;
        }
        let is_released = won.is_none_or(|won| self.client.world.history().deletion(won).is_some());
        assert!(is_released, "a released key stays: {:?}", self.key);
    }

    /// A client with a short deadline cannot log in at a distant follower, so it eventually drops that deadline.
    async fn call_to_release(&self, rpc: &Rpc, request: &impl Message) -> Result<(), Status> {
        if self.client.world.ends_at.get().elapsed() < PERSISTENCE {
            self.client.call(rpc, request).await
        } else {
            self.client.call_within(rpc, request, None).await.result
        }
    }

    /// Waits until the key of a failed call is deleted, or until a fault justifies leaving it.
    async fn expect_cleanup(&self, loss: &Loss) {
        let world = &self.client.world;
        let left_at = Instant::now();
        let Some((own, place)) = self.key_known_to_member(loss) else { return };
        world.count("abandoned keys", 1);
        loop {
            sleep(REACTION).await;
            let history = world.history();
            let machine = world.machines.get(place.machine);
            let has_exited = machine.is_some_and(|machine| machine.exits.get() != place.process);
            let turn = self.turn_of(&history, &own);
            if let Some(deleted) = history.deletion(&own) {
                let is_next =
                    turn.is_some_and(|turn| left_at < history.time_of(turn) && turn < deleted);
                world.count(
                    "repeated calls abandoned at their turn",
                    usize::from(is_next && own.version > 1),
                );
                return;
            }
            if has_exited {
                return;
            }
            let turn_at = turn.map(|turn| history.time_of(turn));
            let is_undisturbed = world.is_healthy_since(self.exposed_since(loss, left_at));
            // After a fault, a member deletes a key only while an older one exists.
            let must_go = match turn_at {
                Some(turn_at) => is_undisturbed && turn_at > left_at + self.client.transit(),
                None => true,
            };
            if Exemption::AbandonedKeyStays.covers(!must_go) {
                return;
            }
            let is_overdue =
                left_at.elapsed() > 3 * REACTION && world.is_healthy_since(Instant::now());
            assert!(!is_overdue, "an abandoned key stays: {:?}, m{}", own.key, place.machine);
        }
    }

    /// In a healthy cluster, a call is waiting for its turn after this time. At a follower, it may first need three
    /// proposals and a read, and each of them takes two round trips.
    fn time_to_queue(&self) -> Duration {
        let settings = &self.client.world.settings;
        let latency = if settings.size > 1 { settings.peer_latency } else { Duration::ZERO };
        REACTION.max(16 * latency)
    }

    /// The time from which a fault can affect the cleanup of a call. A single member has no peer at which an earlier
    /// attempt could still run, so only the end of the call matters.
    fn exposed_since(&self, loss: &Loss, left_at: Instant) -> Instant {
        if self.client.world.machines.len() == 1 { left_at - REACTION } else { loss.began }
    }

    /// Returns the key of a failed call, provided that no other call uses the key and the call's member applied its
    /// creation in time.
    fn key_known_to_member(&self, loss: &Loss) -> Option<(KeyValue, Place)> {
        let history = self.client.world.history();
        let place = *loss.places.last()?;
        let own = history.get(&self.key, history.revision())?;
        // Without faults, a call that has waited for a while is the only one that uses the key.
        let since = self.exposed_since(loss, Instant::now());
        if loss.began.elapsed() >= self.time_to_queue() && self.client.world.is_healthy_since(since)
        {
            return Some((own, place));
        }
        let applied_at = history.applied_at(place.machine, own.create_revision)?;
        let is_known = loss.began <= applied_at
            && applied_at < loss.began + Duration::from_secs(5)
            && applied_at.elapsed() > Duration::from_millis(50);
        (is_known && own.version == 1 && !self.has_lost_call).then_some((own, place))
    }
}
