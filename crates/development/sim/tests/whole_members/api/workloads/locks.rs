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
use super::super::client::{APP, Client, Reply, ServerInstance, is};
use super::super::history::History;
use super::super::model::Span;
use super::super::plan::{Fault, below, millis};
use super::super::world::World;
use super::leases::Session;
use crate::exemptions::Exemption;

pub(super) const ELECTION: &str = "election";
/// In a healthy cluster, a member reacts to a message within this time.
const REACTION_TIME: Duration = Duration::from_millis(400);
/// A stopping member lets a Lock wait for at least this long.
const STOP_GRACE: Duration = Duration::from_secs(4);
/// For this long after the end of a run, a client repeats a release with its usual deadline.
const RELEASE_RETRY_PERIOD: Duration = Duration::from_secs(30);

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
    instances: Vec<ServerInstance>,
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
    let timeout_max =
        rng.pick(&[None, Some(100), Some(1500), Some(6000)]).map(Duration::from_millis);
    for _ in 0..rng.pick(&[4, 15, 15]) {
        if world.is_over() || session.is_revoked() {
            break;
        }
        // A call that repeats a lost one shares its key with it, so its cancellation matters most.
        let cancels_on_release = rng.chance(if candidate.has_lost_call { 70 } else { 30 });
        let limit = timeout_max.map(|limit| below(rng, limit));
        let limit = limit.filter(|_| !(cancels_on_release && candidate.has_lost_call));
        match candidate.acquire(limit, cancels_on_release).await {
            Ok(won) => {
                let hold = if rng.chance(15) { Duration::from_secs(12) } else { hold };
                // What a fault has delayed takes effect when the fault ends.
                let has_delayed = candidate.has_lost_call || !candidate.lost_unlocks.is_empty();
                let percent = if has_delayed { 80 } else { 15 };
                let repair = world.liveness.repaired_at().filter(|_| rng.chance(percent));
                world.count("wins with a shared key", usize::from(won.version > 1));
                let until_repaired = repair.map(|at| at + 4 * REACTION_TIME - Instant::now());
                candidate.hold(&won, until_repaired.unwrap_or_else(|| below(rng, hold)), rng).await;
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
    async fn acquire(
        &self,
        limit: Option<Duration>,
        cancels_on_release: bool,
    ) -> Result<KeyValue, Loss> {
        let world = &self.client.world;
        let began = Instant::now();
        let floor = world.history().seen;
        let name = Bytes::from(self.name.clone());
        let lease = self.lease;
        // The worst moment to give up is just before the call's turn.
        let cancel = async {
            sleep(REACTION_TIME).await;
            if cancels_on_release { world.releasing.notified().await } else { pending().await }
        };
        let (header, instances) = match self.contest {
            Contest::Lock => {
                let request = LockRequest { name, lease };
                let Reply { result, instances } =
                    self.client.call_until(&rpc::LOCK, &request, limit, cancel).await;
                (result.map(|response: LockResponse| response.header), instances)
            }
            Contest::Election => {
                let request = CampaignRequest { name, lease, value: "candidate".into() };
                let Reply { result, instances } =
                    self.client.call_until(&rpc::CAMPAIGN, &request, limit, cancel).await;
                (result.map(|response: CampaignResponse| response.header), instances)
            }
        };
        let header = header.map_err(|status| {
            self.check_survives_stop(began, &instances, &status);
            self.check_survives_snapshot(began, &instances, &status);
            Loss { began, instances }
        })?;
        let history = &mut *world.history();
        let revision = history.observe(header, floor);
        let won = history
            .get(&self.key, revision)
            .expect("the winner's key exists at the response's revision");
        let turn = self.turn_of(history, &won);
        let is_in_time = |turn| history.deletion(&won).is_none_or(|deleted| turn < deleted);
        assert!(turn.is_some_and(is_in_time), "a call wins before its turn: {won:?}");
        self.client.log(format_args!("wins with {:?} from {}", won.key, won.create_revision));
        world.count("wins", 1);
        Ok(won)
    }

    fn check_survives_stop(&self, began: Instant, instances: &[ServerInstance], status: &Status) {
        let world = &self.client.world;
        let is_interrupted = status.code() == Code::Unavailable || is(status, Error::Stopped);
        // Enabling authentication ends the calls of anonymous clients.
        if instances.last().is_some_and(|instance| world.enables_auth_since(*instance, began)) {
            return;
        }
        let stop =
            world.liveness.sole(began).filter(|disturbance| disturbance.fault == Fault::Stop);
        let is_in_grace = stop.is_some_and(|disturbance| {
            began + REACTION_TIME < disturbance.began && disturbance.began.elapsed() < STOP_GRACE
        });
        let must_survive = is_in_grace && self.contest == Contest::Lock;
        assert!(!(is_interrupted && must_survive), "a stop fails a waiting Lock: {status}");
    }

    /// A call that was waiting for its turn when a fault began has no pending proposal, so a snapshot must not end it.
    fn check_survives_snapshot(
        &self,
        began: Instant,
        instances: &[ServerInstance],
        status: &Status,
    ) {
        let world = &self.client.world;
        let Some(instance) = instances.last().filter(|_| instances.len() == 1) else { return };
        let was_waiting = world
            .liveness
            .sole(began)
            .is_some_and(|disturbance| began + self.time_to_queue() < disturbance.began);
        // A call puts its key again if another call has modified the key.
        let is_ended = was_waiting
            && !self.has_lost_call
            && self.client.is_ended_by_snapshot(&rpc::LOCK, *instance, began, status);
        assert!(!is_ended, "a snapshot ends a waiting call: {status}");
    }

    /// Returns the revision at which `own_key` became the oldest key under the name.
    fn turn_of(&self, history: &History, own_key: &KeyValue) -> Option<i64> {
        let queue =
            history.range(&Span::prefix(&format!("{}/", self.name)), own_key.create_revision);
        let mut older = queue.iter().filter(|kv| kv.create_revision < own_key.create_revision);
        older.try_fold(own_key.create_revision, |turn, kv| Some(turn.max(history.deletion(kv)?)))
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
        let has_expired = history.leases[&self.lease]
            .revoked
            .is_some_and(|revocation| revocation.revision == deleted);
        let is_exempt =
            has_expired || Exemption::LateUnlock.covers(self.take_late_unlock(&history, deleted));
        assert!(is_exempt, "a holder has lost its key: {:?}, revision {deleted}", won.key);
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
            delays
                .iter()
                .any(|delay| delay.start <= call.end + REACTION_TIME && call.start <= delay.end)
        };
        let late = self.lost_unlocks.iter().position(was_delayed);
        late.map(|index| self.lost_unlocks.remove(index)).is_some()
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
        assert!(is_released, "a released key is not deleted: {:?}", self.key);
    }

    /// A client with a short deadline cannot log in at a distant follower, so it eventually drops that deadline.
    async fn call_to_release(&self, rpc: &Rpc, request: &impl Message) -> Result<(), Status> {
        if self.client.world.ends_at.get().elapsed() < RELEASE_RETRY_PERIOD {
            self.client.call(rpc, request).await
        } else {
            self.client.call_within(rpc, request, None).await.result
        }
    }

    /// Waits until the key of a failed call is deleted, or until a fault justifies leaving it.
    async fn expect_cleanup(&self, loss: &Loss) {
        let world = &self.client.world;
        let left_at = Instant::now();
        let Some((own_key, instance)) = self.key_known_to_member(loss) else { return };
        world.count("abandoned keys", 1);
        loop {
            sleep(REACTION_TIME).await;
            let history = world.history();
            let machine = world.machines.get(instance.machine);
            let has_exited = machine.is_some_and(|machine| machine.exits.get() != instance.process);
            let turn = self.turn_of(&history, &own_key);
            if let Some(deleted) = history.deletion(&own_key) {
                let is_next =
                    turn.is_some_and(|turn| left_at < history.time_of(turn) && turn < deleted);
                world.count(
                    "repeated calls abandoned at their turn",
                    usize::from(is_next && own_key.version > 1),
                );
                let opened_at = machine.and_then(|machine| machine.opened_at.get());
                let is_older = Some(history.time_of(own_key.create_revision)) < opened_at;
                world.count(
                    "keys from before a restart cleaned up",
                    usize::from(is_older && turn.is_none()),
                );
                return;
            }
            if has_exited {
                return;
            }
            let turn_at = turn.map(|turn| history.time_of(turn));
            let is_undisturbed = world.is_healthy_since(self.exposed_since(loss, left_at));
            // After a fault, a member deletes a key only while an older one exists.
            let must_be_deleted = match turn_at {
                Some(turn_at) => is_undisturbed && turn_at > left_at + self.client.transit(),
                None => true,
            };
            if Exemption::AbandonedKeyStays.covers(!must_be_deleted) {
                return;
            }
            let is_overdue =
                left_at.elapsed() > 3 * REACTION_TIME && world.is_healthy_since(Instant::now());
            assert!(
                !is_overdue,
                "an abandoned key is not deleted: {:?}, m{}",
                own_key.key, instance.machine
            );
        }
    }

    /// In a healthy cluster, a call is waiting for its turn after this time. At a follower, it may first need three
    /// proposals and a read, and each of them takes two round trips.
    fn time_to_queue(&self) -> Duration {
        let settings = &self.client.world.settings;
        let latency = if settings.size > 1 { settings.peer_latency } else { Duration::ZERO };
        REACTION_TIME.max(16 * latency)
    }

    /// The time from which a fault can affect the cleanup of a call. A single member has no peer at which an earlier
    /// attempt could still run, so only the end of the call matters.
    fn exposed_since(&self, loss: &Loss, left_at: Instant) -> Instant {
        if self.client.world.machines.len() == 1 { left_at - REACTION_TIME } else { loss.began }
    }

    /// Returns the key of a failed call, provided that no other call uses the key and the call's member applied its
    /// creation in time.
    fn key_known_to_member(&self, loss: &Loss) -> Option<(KeyValue, ServerInstance)> {
        let history = self.client.world.history();
        let instance = *loss.instances.last()?;
        let own_key = history.get(&self.key, history.revision())?;
        // Without faults, a call that has waited for a while is the only one that uses the key.
        let since = self.exposed_since(loss, Instant::now());
        if loss.began.elapsed() >= self.time_to_queue() && self.client.world.is_healthy_since(since)
        {
            return Some((own_key, instance));
        }
        let applied_at = history.applied_at(instance.machine, own_key.create_revision)?;
        let is_known = loss.began <= applied_at
            && applied_at < loss.began + Duration::from_secs(5)
            && applied_at.elapsed() > Duration::from_millis(50);
        (is_known && own_key.version == 1 && !self.has_lost_call).then_some((own_key, instance))
    }
}
