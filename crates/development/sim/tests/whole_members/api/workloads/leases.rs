//! Leases and their renewals. The history checks that no lease expires earlier than a response has promised.

use std::cell::Cell;
use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use etched_apply::error::Error;
use etched_fuzz::Rng;
use etched_proto::etcdserverpb as pb;
use etched_settings::Gate;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;

use super::super::client::{APP, Client, REFUSED, ServerInstance, Stream, Style, is, rpc};
use super::super::faults::LINGER;
use super::super::history::{KEYS, SECRETS};
use super::super::liveness::{Disturbance, STEERING};
use super::super::machine::Machine;
use super::super::model::State;
use super::super::plan::{Auth, Fault, below, millis};
use super::super::world::{Task, World};
use super::keys;
use crate::exemptions::Exemption;

/// The pause of Go's client between two streams, and between renewals that get no response.
const RETRY: Duration = Duration::from_millis(500);
/// A client reaches its other endpoint after at most this many refused streams.
const REFUSALS_MAX: u32 = 3;
/// Ten election timeouts. A Go client with several endpoints keeps such a lease while a single member fails.
const SAFE_TTL: Duration = Duration::from_secs(10);
/// Such a lease also survives one login that waits at the failing member for the request timeout.
const SAFE_TTL_WITH_LOGIN: Duration = Duration::from_secs(15);

/// A lease that is renewed until this is dropped.
pub(super) struct Session {
    client: Rc<Client>,
    pub(super) id: i64,
    _keepers: Vec<Task>,
}

impl Session {
    pub(super) async fn open(client: &Rc<Client>, ttl: i64, rng: &mut Rng) -> Option<Self> {
        let sent = Instant::now();
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        let pb::LeaseGrantResponse { id, ttl, .. } =
            client.call(&rpc::GRANT, &request).await.ok()?;
        let ttl = Duration::from_secs(ttl as u64);
        client.world.history().promise(id, sent + ttl);
        client.log(format_args!("has the lease {id:x} for {ttl:?}"));
        // Several parts of a program may renew the same lease.
        let count = if rng.chance(10) { 2 } else { 1 };
        let keeper = |_| Keeper {
            client: Rc::clone(client),
            id,
            ttl,
            granted_at: sent,
            interval: if count > 1 || rng.chance(10) {
                RETRY / 4 + below(rng, RETRY / 2)
            } else {
                ttl / 3
            },
            gives_up: rng.chance(25),
            renews_once: client.style != Style::Go || rng.chance(10),
            had_slow_login: Cell::new(false),
            refusals: Cell::new(0),
        };
        let keepers = (0..count).map(keeper).map(|keeper| Task::spawn(keeper.run())).collect();
        Some(Self { client: Rc::clone(client), id, _keepers: keepers })
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.client.world.history().leases[&self.id].revoked.is_some()
    }

    /// Revokes the lease, or leaves it to expire.
    pub(super) async fn close(self, rng: &mut Rng) {
        let Self { client, id, _keepers: keepers } = self;
        drop(keepers);
        if rng.chance(60) {
            client.world.history().release(id);
            let _ = client.call::<()>(&rpc::REVOKE, &pb::LeaseRevokeRequest { id }).await;
        } else if rng.chance(30) {
            client.vanish();
        }
    }
}

struct Keeper {
    client: Rc<Client>,
    id: i64,
    ttl: Duration,
    granted_at: Instant,
    interval: Duration,
    /// Whether the client stops renewing after a late response, so that the lease must last for exactly what was promised.
    gives_up: bool,
    /// Whether each renewal is a call of its own.
    renews_once: bool,
    had_slow_login: Cell<bool>,
    /// How many streams were refused since the last renewal.
    refusals: Cell<u32>,
}

impl Keeper {
    async fn run(self) {
        let renewing = async {
            loop {
                match self.renews_once {
                    true => self.renew_once().await,
                    false if self.renew_on_stream().await => sleep(RETRY).await,
                    false => return,
                }
            }
        };
        tokio::select! {
            () = renewing => {}
            () = self.check_survival() => {}
        }
    }

    /// Waits until the lease is lost, and then checks that a fault justifies the loss.
    async fn check_survival(&self) {
        let Self { client, id, ttl, .. } = self;
        let world = &client.world;
        let renews_since = Instant::now();
        let mut without_auth_at = None;
        while world.history().leases[id].revoked.is_none() {
            if !world.history().rights.is_auth_enabled {
                without_auth_at = Some(Instant::now());
            }
            sleep(RETRY).await;
        }
        // Give a pending renewal time to be confirmed, or to learn that the lease is gone.
        sleep(RETRY).await;
        let endpoints = world
            .settings
            .proxy
            .filter(|_| client.is_proxied())
            .map_or(client.endpoints.len(), |proxy| proxy.endpoints);
        // With two endpoints, each login can take the healthy member and each stream the other one.
        let faults = world.liveness.since(self.granted_at);
        let disk_faults = faults.iter().filter(|fault| fault.is_disk_fault()).count();
        let was_enabled = without_auth_at.is_none();
        let breaks_cycle = match world.settings.auth {
            Auth::Off => true,
            Auth::Later if !was_enabled => false,
            Auth::Later | Auth::On => world.has(Gate::RedirectClients) || disk_faults == 0,
        };
        let has_cycle = endpoints == 2 && !breaks_cycle && !client.is_proxied();
        // A member that makes progress between two hangs is only slow, so each hang can delay a login.
        let hangs_repeatedly = disk_faults > 1 && !world.has(Gate::RedirectClients);
        let is_slowed =
            self.had_slow_login.get() && (hangs_repeatedly || *ttl < SAFE_TTL_WITH_LOGIN);
        // A follower needs six round trips to reject the first attempt, log the client in, and grant the lease.
        let prompt_grant = Duration::from_secs(1) + 12 * world.settings.peer_latency;
        let is_protected = world.liveness.has_one_victim_since(self.granted_at)
            && !self.renews_once
            && endpoints > 1
            && *ttl >= SAFE_TTL
            && renews_since - self.granted_at < prompt_grant;
        // A silent leader holds up the renewals at all members, but only until the failover.
        let is_silent_endpoint = |fault: &Disturbance| {
            let is_endpoint = fault.machine.is_some_and(|at| client.endpoints.contains(&at));
            fault.is_silent() && (is_endpoint || client.is_proxied())
        };
        assert!(
            !is_protected
                || Exemption::LeaseLostInSilence.covers(faults.iter().any(is_silent_endpoint))
                || Exemption::LeaseLostToLogins.covers(has_cycle || is_slowed),
            "a lease is lost although a quorum was reachable: {id:x}"
        );
        let was_healthy = world.is_healthy_since(Instant::now() - *ttl - 2 * RETRY);
        let is_exempt = without_auth_at.is_some_and(|at| self.is_lost_to_first_login(at));
        assert!(
            !was_healthy || Exemption::LeaseLostToFirstLogin.covers(is_exempt),
            "a lease is lost in a healthy cluster: {id:x}"
        );
    }

    /// As in etcd, enabling authentication ends the streams of renewals. The client then pauses, logs in and renews
    /// again, which takes up to ten round trips between members. A short lease expires within one TTL of the change.
    fn is_lost_to_first_login(&self, without_auth_at: Instant) -> bool {
        let world = &self.client.world;
        // The leader's expiry and this client both poll.
        let is_recent = without_auth_at.elapsed() < self.ttl + 6 * RETRY;
        is_recent
            && world.history().rights.is_auth_enabled
            && self.ttl <= self.interval + RETRY + 20 * world.settings.peer_latency
    }

    /// Returns false if the client gives its lease up.
    async fn renew_on_stream(&self) -> bool {
        let mut stream = self.open().await;
        let opened = Instant::now();
        let mut sent = VecDeque::new();
        let mut due = Instant::now();
        let mut last_response_at = None;
        loop {
            tokio::select! {
                response = stream.next() => match response {
                    Ok(Some(response)) => {
                        let sent_at: Instant = sent.pop_front().expect("a response has a request");
                        self.confirm(sent_at, &response);
                        self.refusals.set(0);
                        let is_late =
                            self.stop_began(stream.instance).is_some_and(|at| at.elapsed() > LINGER);
                        self.client.world.count("renewals late in a stop", usize::from(is_late));
                        last_response_at = Some(Instant::now());
                        if self.gives_up && sent_at.elapsed() > RETRY && sent.is_empty() {
                            return false;
                        }
                        due = Instant::now() + self.interval;
                    }
                    Ok(None) => panic!("a stream of renewals ends without an error"),
                    Err(status) => {
                        self.client.log(format_args!("loses its renewals: {}", status.message()));
                        let request = pb::LeaseKeepAliveRequest { id: self.id };
                        self.client.check_end(&rpc::KEEP_ALIVE, &stream, &request, opened, Some(&status));
                        self.check_no_cycle(&status);
                        if let Some(last_response_at) = last_response_at {
                            self.client.check_learns_of_no_leader(
                                stream.instance,
                                last_response_at,
                                &status,
                            );
                        }
                        let machine = self.client.world.machines.get(stream.instance.machine);
                        if let Some(machine) = machine.filter(|_| is(&status, Error::Stopped)) {
                            machine.renewals_ended_at.update(|at| at.or(Some(Instant::now())));
                        }
                        return true;
                    }
                },
                () = sleep_until(due) => {
                    self.check_not_kept(&stream, sent.front().copied());
                    stream.send(&pb::LeaseKeepAliveRequest { id: self.id }, false);
                    sent.push_back(Instant::now());
                    due = Instant::now() + RETRY;
                }
            }
        }
    }

    async fn open(&self) -> Stream {
        let mut opening = pin!(async {
            loop {
                let began = Instant::now();
                let stream = self.client.try_open(&rpc::KEEP_ALIVE).await;
                self.check_login_was_not_kept(began);
                match stream {
                    Some(stream) => return stream,
                    None => sleep(RETRY).await,
                }
            }
        });
        if let Ok(stream) = timeout(STEERING, &mut opening).await {
            return stream;
        }
        if self.client.world.settings.auth != Auth::Off {
            self.had_slow_login.set(true);
        }
        opening.await
    }

    /// A member without a quorum, or whose disk hangs, must not delay the login of a client that has other endpoints.
    fn check_login_was_not_kept(&self, began: Instant) {
        let liveness = &self.client.world.liveness;
        // Without `RedirectClients`, a hanging disk counts only after a request timeout.
        let stall = self.client.world.settings.config.request_timeout() + RETRY;
        let is_unfit = liveness.sole(began).is_some_and(|fault| {
            let delay = if fault.is_disk_fault() { stall } else { STEERING };
            fault.makes_unfit()
                && fault.began + delay <= began
                && self.client.is_noticeable(&fault, began - delay)
        });
        let must_succeed =
            is_unfit && self.client.endpoints.len() > 1 && !liveness.has_split_vote_since(began);
        assert!(!must_succeed || began.elapsed() < STEERING, "a faulty member blocks a login");
    }

    /// With two endpoints, each login can reach the healthy member and each stream the isolated one, unless that member
    /// keeps the client disconnected for long enough. Only the clients of a scenario are regular enough for a limit.
    fn check_no_cycle(&self, status: &Status) {
        if status.message() == REFUSED && self.client.world.settings.client_settings.is_some() {
            self.refusals.update(|count| count + 1);
            assert!(
                self.refusals.get() <= REFUSALS_MAX,
                "renewals keep returning to a faulty member"
            );
        }
    }

    /// A member without a quorum must end a stream whose renewal waits, with a redirect or with "no leader".
    fn check_not_kept(&self, stream: &Stream, oldest: Option<Instant>) {
        let since = Instant::now() - 2 * RETRY - self.client.transit();
        let fault = self.client.world.liveness.lasting(since, STEERING);
        let is_isolated = fault.is_some_and(|disturbance| {
            disturbance.fault == Fault::Isolate
                && disturbance.machine == Some(stream.instance.machine)
        });
        assert!(
            !(is_isolated && oldest.is_some_and(|sent| sent < since)),
            "an isolated member blocks a renewal"
        );
    }

    async fn renew_once(&self) {
        let sent = Instant::now();
        let request = pb::LeaseKeepAliveRequest { id: self.id };
        let reply = self.client.call_within(&rpc::KEEP_ALIVE, &request, Some(self.ttl / 2)).await;
        match reply.result {
            Ok(response) => {
                self.confirm(sent, &response);
                let is_stopping = reply
                    .instances
                    .last()
                    .is_some_and(|instance| self.stop_began(*instance).is_some());
                self.client.world.count("single renewals during a stop", usize::from(is_stopping));
                sleep(self.interval).await;
            }
            Err(status) => {
                let fault = self.client.world.liveness.sole(sent);
                let is_graceful = fault.is_some_and(|disturbance| disturbance.fault == Fault::Stop)
                    && !self.client.is_proxied();
                assert!(
                    !(is_graceful && is(&status, Error::Stopped)),
                    "a graceful shutdown fails a renewal"
                );
                sleep(RETRY).await;
            }
        }
    }

    /// If the member at `instance` is stopping, returns since when.
    fn stop_began(&self, instance: ServerInstance) -> Option<Instant> {
        let faults = self.client.world.liveness.since(Instant::now());
        let is_current = |disturbance: &&Disturbance| {
            disturbance.fault == Fault::Stop
                && disturbance.machine == Some(instance.machine)
                && disturbance.ended.is_none()
        };
        faults.iter().find(is_current).map(|disturbance| disturbance.began)
    }

    /// Few leases are left to expire right after a renewal, so this asks the leader's lessor, which counts whole seconds.
    fn check_leader_keeps(&self, end: Instant) {
        let Some(api) = self
            .client
            .world
            .machines
            .iter()
            .find(|machine| machine.is_leader())
            .and_then(Machine::api)
        else {
            return;
        };
        let last_second = (api.member.lifecycle.now() + (end - Instant::now()))
            .saturating_sub(Duration::from_millis(1001));
        let lease = api.member.leases.lessor().time_to_live(self.id, last_second, false);
        assert_ne!(
            lease.and_then(|lease| lease.remaining),
            Some(0),
            "a lease ends early: {:x}",
            self.id
        );
    }

    fn confirm(&self, sent: Instant, response: &pb::LeaseKeepAliveResponse) {
        let id = self.id;
        let history = &mut *self.client.world.history();
        self.client.log(format_args!("has renewed {id:x} for {} s", response.ttl));
        assert_eq!(response.id, id, "a renewal is answered for another lease");
        if response.ttl > 0 {
            let end = sent + Duration::from_secs(response.ttl as u64);
            history.promise(id, end);
            if self.client.world.is_healthy_since(sent) {
                self.check_leader_keeps(end);
            }
            self.client.world.count("renewals", 1);
        } else {
            assert!(
                history.leases[&id].revoked.is_some(),
                "a live lease is reported as expired: {id:x}"
            );
        }
    }
}

/// Keeps a lease with some keys for a while.
pub(super) async fn run(world: &Rc<World>, rng: &mut Rng) {
    let client = Client::any(world, APP, rng);
    let Some(session) = Session::open(&client, rng.pick(&[2, 3, 5, 10, 10]), rng).await else {
        return;
    };
    let prefix = rng.pick(&[KEYS, SECRETS]);
    let until = Instant::now() + millis(rng, &[2000, 10_000, 30_000]);
    // The client's calls take turns at its endpoints, so a pause changes where the first renewal logs in.
    sleep(millis(rng, &[0, 100])).await;
    while Instant::now() < until && !world.is_over() {
        if rng.chance(50) {
            keys::put(&client, prefix, session.id, rng).await;
        } else {
            time_to_live(&client, session.id).await;
        }
        sleep(below(rng, Duration::from_secs(3))).await;
    }
    session.close(rng).await;
}

/// Calls LeaseTimeToLive, and returns the lease's keys.
pub(super) async fn time_to_live(client: &Client, id: i64) -> Vec<bytes::Bytes> {
    let first = client.world.history().index;
    let request = pb::LeaseTimeToLiveRequest { id, keys: true };
    let result = client.call::<pb::LeaseTimeToLiveResponse>(&rpc::TIME_TO_LIVE, &request).await;
    let Ok(mut response) = result else { return Vec::new() };
    response.keys.sort();
    let model = &client.world.history().model;
    let matches = |state: &State| {
        state.leases.contains(&id) == (response.granted_ttl > 0)
            && model.versions.attached(id, state.revision) == response.keys
    };
    assert!(model.states_since(first).iter().any(matches), "TimeToLive is wrong: {response:?}");
    response.keys
}
