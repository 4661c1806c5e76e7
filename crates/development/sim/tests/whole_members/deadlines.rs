//! The third kind of check: deadlines. They apply only to a settled cluster with at most one fault, and only with the
//! settings for which `docs/FAILOVER.md` promises them.
//!
//! ```text
//! healthy cluster ──> inject one Fault ──> clients read, write and renew ──> heal the fault
//! ```
//! Each read and write must complete within a bound derived from the round-trip time. Leases that are renewed must
//! survive, and a follower must catch up. If the leader has to be replaced, requests may fail until the time allowed
//! for the failover has passed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use etched_apply::raft_request::RequestKind;
use etched_authentication::NoCredentials;
use etched_consensus::{
    APPEND_LATE, DISK_STALL_MAX, OFFERED_ROUNDS, RESIGN_COOLDOWN_ROUNDS, ROUND_MIN, WINDOW_ROUNDS,
};
use etched_fuzz::Rng;
use etched_member::leases::stream::Renewals;
use etched_member::state::member::MemberState;
use etched_proto::etcdserverpb::{self as pb, InternalRaftRequest};
use etched_watch::{Limits, Stream};
use prost::Message as _;
use tokio::time::{sleep, timeout};

use crate::clients::{has_ended, spawn};
use crate::cluster::{Cluster, HANG_DELAY, is_voter};
use crate::exemptions::Exemption;
use crate::host::{Delays, Running};
use crate::world::{Observer, STARVED_STEPS, World};
use crate::{branches, full_volume};

/// The shortest election timeout, in round trips, for which the manual gives the duration of a failover.
const ROUND_TRIPS_MIN: u32 = 5;

/// The leases that one client keeps alive, and their shortest TTL.
const RENEWED_LEASES: std::ops::Range<i64> = 100..200;
const RENEWED_TTL: Duration = Duration::from_secs(10);
/// The shortest TTL, in election timeouts, for which the manual promises that a lease outlasts a failover.
const TTL_ELECTIONS_MIN: u32 = 10;
/// Leases that the same client renews only once, just after they have expired.
const EXPIRING_LEASES: std::ops::Range<i64> = 200..205;
/// The interval at which etcd's client resends unanswered renewals.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);

/// The size of each value. A few such values fill [`MEMORY_BYTES`].
const VALUE_BYTES: usize = 1000;
/// The memory budget of a member whose database disk hangs.
const MEMORY_BYTES: usize = 4000;

/// The fault injected into one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    None,
    SlowLeaderLog,
    /// Each WAL write takes longer than [`APPEND_LATE`], so the leader hands over.
    VerySlowLeaderLog,
    SlowLeaderStore,
    HangingLeaderLog,
    /// Only writes to the database file hang.
    HangingLeaderFlusher,
    HangingLeaderStore,
    StarvedLeader,
    LeaderLosesLargeMessages,
    HangingFollower,
    /// A follower is down for a while, and the leader's flusher is behind when it returns.
    FollowerReturns,
}

const FAULTS: [Fault; 11] = [
    Fault::None,
    Fault::SlowLeaderLog,
    Fault::SlowLeaderStore,
    Fault::HangingLeaderLog,
    Fault::HangingLeaderFlusher,
    Fault::HangingLeaderStore,
    Fault::StarvedLeader,
    Fault::LeaderLosesLargeMessages,
    Fault::HangingFollower,
    Fault::FollowerReturns,
    Fault::VerySlowLeaderLog,
];

/// The time limits that client requests must meet.
#[derive(Clone)]
struct Bounds {
    fault: Fault,
    /// The time limit for each request.
    request: Duration,
    /// The TTL of the leases that must survive.
    ttl: Duration,
    /// Requests that begin before this time may fail.
    from: Duration,
    /// No request begins after this time.
    until: Duration,
    observer: Observer,
}

impl Bounds {
    fn is_running(&self) -> bool {
        self.observer.now() < self.until
    }

    async fn check<T, E: std::fmt::Debug>(
        &self,
        operation: &str,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<Option<T>, String> {
        let began = self.observer.now();
        let result = request.await;
        let elapsed = self.observer.now() - began;
        if began >= self.from {
            self.observer.checks.borrow_mut().outcome.timed += 1;
            if result.is_err() || elapsed > self.request {
                let fault = self.fault;
                let bound = self.request;
                let error = result.err();
                return Err(format!(
                    "a {operation} is late: {fault:?}, took {elapsed:?}, limit {bound:?}, {error:?}"
                ));
            }
        }
        Ok(result.ok())
    }
}

/// Runs clients on a settled cluster, with a random fault.
pub(crate) fn check(cluster: &mut Cluster<'_>, rng: &mut Rng) {
    cluster.world.checks().compares_states = false;
    let members =
        cluster.leader().expect("the cluster has a leader").member.state.cluster.members().len();
    if members == 1 && rng.chance(30) {
        full_volume::check(cluster, rng.chance(50), rng.next_u64());
    } else {
        let fault = if tolerates_a_fault(cluster) { rng.pick(&FAULTS) } else { Fault::None };
        if matches!(fault, Fault::StarvedLeader | Fault::LeaderLosesLargeMessages) {
            // Earlier faults start waiting periods, during which no leader resigns.
            let has_resigned = branches::is_reached(branches::STARVED_LEADER_RESIGNS)
                || branches::is_reached(branches::CUT_OFF_LEADER_RESIGNS);
            let rounds = if has_resigned { RESIGN_COOLDOWN_ROUNDS } else { WINDOW_ROUNDS };
            cluster.run_for(rounds * round(&cluster.world));
        }
        serve(cluster, fault, rng);
    }
    cluster.expect_recovery();
}

/// Returns whether the manual promises prompt responses while one member is faulty.
fn tolerates_a_fault(cluster: &Cluster<'_>) -> bool {
    let leader = cluster.leader().expect("the cluster has a leader");
    let voters = cluster.hosts.iter().filter(|host| is_voter(leader, host.id)).count();
    let world = &cluster.world;
    voters >= 3 && world.config.election_timeout >= ROUND_TRIPS_MIN * world.round_trip()
}

/// The unit of time in which a leader judges its own fitness.
fn round(world: &World) -> Duration {
    world.config.election_timeout.max(ROUND_MIN)
}

/// Runs clients while one member has `fault`.
pub(crate) fn serve(cluster: &mut Cluster<'_>, fault: Fault, rng: &mut Rng) {
    let leader = &cluster.leader().expect("the cluster has a leader").member;
    let term = leader.node().term();
    let members = leader.state.cluster.read().members.clone();
    let leader = leader.state.member_id.get();
    let all = members.into_keys().collect::<Vec<_>>();
    let follower = all.iter().copied().find(|id| *id != leader).unwrap_or(leader);
    let faulty = match fault {
        Fault::None => 0,
        Fault::HangingFollower | Fault::FollowerReturns => follower,
        _ => leader,
    };
    let healthy: Vec<u64> = all.iter().copied().filter(|id| *id != faulty).collect();
    let is_replaced = !outage(&cluster.world, fault).is_zero();
    let promised = TTL_ELECTIONS_MIN * cluster.world.config.election_timeout;
    let ttl = if is_replaced { RENEWED_TTL.max(promised) } else { RENEWED_TTL };
    grant_leases(cluster, ttl);
    let bounds = bounds(&cluster.world, fault, ttl);
    let running =
        |id: u64| cluster.hosts[id as usize - 1].running.as_ref().expect("all members are running");
    let watches: Vec<Stream> = all.iter().map(|id| watch(running(*id))).collect();
    // A slow leader must still renew the leases of its own clients, so the client may run on the leader too.
    let is_slow =
        matches!(fault, Fault::SlowLeaderLog | Fault::VerySlowLeaderLog | Fault::SlowLeaderStore);
    let keeper = running(rng.pick(if is_slow { &all } else { &healthy }));
    let mut clients = vec![spawn(keeper, |member| keep_alive(member, bounds.clone()))];
    for id in &healthy {
        let seed = rng.next_u64();
        clients.push(spawn(running(*id), |member| write_and_read(member, bounds.clone(), seed)));
    }
    begin(cluster, fault, leader, follower);
    if fault == Fault::FollowerReturns {
        return_follower(cluster, follower);
    }
    let limit = bounds.until - cluster.world.now() + 2 * cluster.world.config.request_timeout();
    cluster.run_until(limit, "a client hangs", |_| {
        watches.iter().for_each(drop_events);
        clients.retain_mut(|client| !has_ended(client));
        clients.is_empty()
    });
    let current_term = cluster.leader().map(|running| running.member.node().term());
    assert!(is_replaced || current_term == Some(term), "there was an election: {fault:?}");
}

fn bounds(world: &World, fault: Fault, ttl: Duration) -> Bounds {
    // When such a leader hands over depends on the load, so any request may have to wait for that.
    let hands_over_late = fault == Fault::VerySlowLeaderLog;
    let request = request_time(world) + handover_time(world) * u32::from(hands_over_late);
    let from = world.now() + outage(world, fault);
    let until = (from + 8 * request_time(world)).max(world.now() + ttl + RENEWED_TTL);
    Bounds { fault, request, ttl, from, until, observer: world.observer.clone() }
}

/// Two round trips for a request at a follower. Each thread may have to wait for the next step.
fn request_time(world: &World) -> Duration {
    2 * world.round_trip() + world.config.heartbeat_interval
}

/// One transfer of leadership that fails, and an election.
fn handover_time(world: &World) -> Duration {
    2 * world.config.election_timeout + 2 * request_time(world)
}

/// The time from the start of a fault until another member leads. Zero if the leader stays.
fn outage(world: &World, fault: Fault) -> Duration {
    let config = &world.config;
    let request = request_time(world);
    let handover = handover_time(world);
    match fault {
        // Once an append is late, the leader waits for one more election timeout.
        Fault::HangingLeaderLog | Fault::VerySlowLeaderLog => {
            (APPEND_LATE + config.election_timeout + request).min(DISK_STALL_MAX) + handover
        }
        Fault::HangingLeaderFlusher => DISK_STALL_MAX + handover + 4 * request,
        // The apply thread hangs at its first read, but the flusher may detect the hang earlier.
        Fault::HangingLeaderStore => config.request_timeout() + handover + 4 * request,
        // The round in which the fault begins may not count, and a round ends only when the leader runs.
        Fault::StarvedLeader => {
            let turn = STARVED_STEPS * world.step_time();
            let turns = round(world).as_millis().div_ceil(turn.as_millis()) as u32;
            (WINDOW_ROUNDS + 1) * turns * turn + handover
        }
        // A follower is stuck for a round, and the leader's probes are lost for another, before it asks for offers.
        Fault::LeaderLosesLargeMessages => {
            (2 + OFFERED_ROUNDS) * round(world) + 2 * request + handover
        }
        _ => Duration::ZERO,
    }
}

fn begin(cluster: &mut Cluster<'_>, fault: Fault, leader: u64, follower: u64) {
    let [leader, follower] = [leader, follower].map(|id| id as usize - 1);
    let slow = Duration::from_secs(3);
    let mut delays = Delays::default();
    match fault {
        Fault::None => {}
        Fault::StarvedLeader => cluster.world.starved.push(cluster.hosts[leader].id),
        Fault::LeaderLosesLargeMessages => {
            cluster.world.low_mtu_members.push(cluster.hosts[leader].id);
            cluster.put_large();
        }
        // An append can wait for two writes. It is then late for less than the shortest election timeout.
        Fault::SlowLeaderLog => delays.log = APPEND_LATE * 7 / 10,
        Fault::VerySlowLeaderLog => delays.log = APPEND_LATE * 13 / 10,
        Fault::SlowLeaderStore => (delays.store_write, delays.store_read) = (slow, slow),
        Fault::HangingLeaderLog => delays.log = HANG_DELAY,
        Fault::HangingLeaderFlusher => delays.store_write = HANG_DELAY,
        Fault::HangingLeaderStore => {
            (delays.store_write, delays.store_read) = (HANG_DELAY, HANG_DELAY)
        }
        Fault::HangingFollower => {
            cluster.hosts[follower].delays =
                Delays { log: HANG_DELAY, store_write: HANG_DELAY, store_read: HANG_DELAY };
        }
        Fault::FollowerReturns => {
            delays.store_write = slow;
            cluster.hosts[follower].crash(0, &cluster.world);
        }
    }
    let leader = &mut cluster.hosts[leader];
    leader.delays = delays;
    if delays.store_write == HANG_DELAY {
        leader
            .running
            .as_ref()
            .expect("the member is running")
            .member
            .state
            .internals()
            .flush
            .limit_memory(MEMORY_BYTES);
    }
}

/// Restarts the stopped follower after a delay, and checks that it soon catches up from log entries or a snapshot.
fn return_follower(cluster: &mut Cluster<'_>, follower: u64) {
    cluster.run_for(Duration::from_secs(7));
    let missed = cluster.leader().expect("the leader stays").member.node().commit();
    let index = follower as usize - 1;
    cluster.hosts[index].start(&mut cluster.world);
    let limit = 8 * (cluster.world.config.heartbeat_interval + cluster.world.round_trip());
    cluster.run_until(limit, "a follower does not catch up", |cluster| {
        cluster.hosts[index]
            .running
            .as_ref()
            .is_some_and(|running| running.member.applied() >= missed)
    });
}

fn grant_leases(cluster: &mut Cluster<'_>, renewed_ttl: Duration) {
    for id in RENEWED_LEASES.chain(EXPIRING_LEASES) {
        let ttl = if RENEWED_LEASES.contains(&id) { renewed_ttl.as_secs() as i64 } else { 1 };
        let lease_grant = Some(pb::LeaseGrantRequest { id, ttl });
        cluster.propose_as_root(InternalRaftRequest { lease_grant, ..Default::default() });
    }
    cluster.eventually("no lease is granted", |cluster| {
        cluster.leader().is_some_and(|running| {
            running.member.state.leases.lessor().exists(EXPIRING_LEASES.end - 1)
        })
    });
}

/// Opens a watch with `prev_kv`, as Kubernetes does. This forces the apply thread to read each key's previous value.
fn watch(running: &Running) -> Stream {
    let limits = Limits { outbox_bytes: 1 << 20, fragment_bytes: 2 << 20, group: 0 };
    let stream = running.member.state.hub.open_stream(limits);
    let key = "load/".into();
    let range_end = "load0".into();
    let request = pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
    stream.create(&request).expect("the request is valid");
    stream
}

fn drop_events(stream: &Stream) {
    let header = pb::ResponseHeader::default();
    let context = Context::from_waker(Waker::noop());
    let _ = stream.poll_responses(&context, &header, usize::MAX, &mut Vec::new());
}

async fn write_and_read(member: Arc<MemberState>, bounds: Bounds, seed: u64) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    while bounds.is_running() {
        let key = format!("load/{}", rng.below(20)).into();
        let value = rng.bytes(VALUE_BYTES).into();
        let put = pb::PutRequest { key, value, ..Default::default() }.encode_to_vec();
        let write = async {
            let outcome = member.proposals.submit(NoCredentials, RequestKind::Put, &put).await?;
            outcome.result.map(|_| outcome.revision)
        };
        if let Some(revision) = bounds.check("write", write).await? {
            bounds.observer.checks.borrow_mut().record_response(0, revision);
        }
        let sent = bounds.observer.checks.borrow().send_read();
        if bounds.check("read", member.reads.wait_for_linearizable_read()).await?.is_some() {
            let index = member.raft.log_position().applied;
            let revision = member.reader.current_revision();
            bounds.observer.checks.borrow_mut().read(member.member_id.get(), sent, index, revision);
        }
        sleep(2 * member.config.heartbeat_interval).await;
    }
    Ok(())
}

/// Keeps leases alive as etcd's client does: after a third of the TTL, sends a renewal, and resends it until a response
/// arrives.
async fn keep_alive(member: Arc<MemberState>, bounds: Bounds) -> Result<(), String> {
    let observer = &bounds.observer;
    let ttl = bounds.ttl;
    // The product checkpoints only leases that last for minutes, which can afford to wait for a disk.
    let has_checkpoints = member.config.lease_checkpoint_interval < ttl;
    let has_slow_disk = !matches!(
        bounds.fault,
        Fault::None
            | Fault::StarvedLeader
            | Fault::LeaderLosesLargeMessages
            | Fault::HangingFollower
    );
    let began = observer.now();
    // When each lease was last renewed.
    let mut renewed: BTreeMap<i64, Duration> = RENEWED_LEASES.map(|id| (id, began)).collect();
    let mut expire_at = Some(began + Duration::from_secs(observer.checks.borrow().min_ttl as u64));
    let mut renewals = Renewals::new(Arc::clone(&member));
    let mut responses = Vec::new();
    while bounds.is_running() {
        let now = observer.now();
        if let Some((id, at)) = renewed.iter().find(|(_, at)| now > **at + ttl) {
            // The renewal waits for one write, which may follow the write of a checkpoint.
            let is_overdue = now > bounds.from.max(*at + ttl) + 2 * bounds.request;
            if !(has_checkpoints && has_slow_disk) || is_overdue {
                let fault = bounds.fault;
                return Err(format!(
                    "a lease is not renewed within its TTL: {fault:?}, {id} since {at:?}"
                ));
            }
            Exemption::LateCheckpointedRenewal.count();
        }
        let mut ids: Vec<i64> =
            expire_at.take_if(|at| *at <= now).into_iter().flat_map(|_| EXPIRING_LEASES).collect();
        ids.extend(renewed.iter().filter(|(_, at)| now >= **at + ttl / 3).map(|(id, _)| *id));
        renewals.add(&ids);
        let receive = async {
            while renewals.next(&mut responses).await.is_ok() {
                for response in
                    responses.drain(..).filter(|response| RENEWED_LEASES.contains(&response.id))
                {
                    if response.ttl == 0 {
                        return Err(format!(
                            "a renewed lease has ended: {:?}, {}",
                            bounds.fault, response.id
                        ));
                    }
                    renewed.insert(response.id, observer.now());
                }
            }
            Ok(())
        };
        if let Ok(result) = timeout(RESEND_INTERVAL, receive).await {
            result?;
            // The stream has ended with an error. The client opens another one.
            sleep(RESEND_INTERVAL).await;
            renewals = Renewals::new(Arc::clone(&member));
        }
    }
    Ok(())
}
