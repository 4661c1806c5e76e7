//! Leases and their renewals. The history checks that no lease expires earlier than a response has promised.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use etched_fuzz::Rng;
use etched_proto::etcdserverpb as pb;
use tokio::time::{Instant, sleep, sleep_until};

use super::super::client::{APP, Client, Style, check_error, rpc};
use super::super::history::{KEYS, SECRETS};
use super::super::plan::{below, millis};
use super::super::world::{Task, World};
use super::keys;

/// The pause of Go's client between two streams, and between renewals that get no response.
const RETRY: Duration = Duration::from_millis(500);
/// Ten election timeouts. A Go client with all endpoints keeps such a lease while a single member fails.
const SAFE_TTL: Duration = Duration::from_secs(10);

/// A lease that is renewed until this is dropped.
pub(super) struct Session {
    client: Rc<Client>,
    pub(super) id: i64,
    _keeper: Task,
}

impl Session {
    pub(super) async fn open(client: &Rc<Client>, ttl: i64) -> Option<Self> {
        let sent = Instant::now();
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        let pb::LeaseGrantResponse { id, ttl, .. } =
            client.call(&rpc::GRANT, &request).await.ok()?;
        let ttl = Duration::from_secs(ttl as u64);
        client.world.history().promise(id, sent + ttl);
        client.log(format_args!("has the lease {id:x} for {ttl:?}"));
        let keeper = Keeper { client: Rc::clone(client), id, ttl, granted_at: sent };
        Some(Self { client: Rc::clone(client), id, _keeper: Task::spawn(keeper.run()) })
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.client.world.history().leases[&self.id].revoked.is_some()
    }

    /// Revokes the lease, or leaves it to expire.
    pub(super) async fn close(self, rng: &mut Rng) {
        let Self { client, id, _keeper: keeper } = self;
        drop(keeper);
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
}

impl Keeper {
    async fn run(self) {
        let renewing = async {
            loop {
                match self.client.style {
                    Style::Go => self.renew_on_stream().await,
                    Style::Plain | Style::Json => self.renew_once().await,
                }
                sleep(RETRY).await;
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
        while world.history().leases[id].revoked.is_none() {
            sleep(RETRY).await;
        }
        // Give a pending renewal time to be confirmed, or to learn that the lease is gone.
        sleep(RETRY).await;
        let is_protected = world.settings.victim.is_some()
            && client.style == Style::Go
            && client.endpoints.len() == world.machines.len()
            && *ttl >= SAFE_TTL
            && renews_since - self.granted_at < Duration::from_secs(1);
        let was_healthy = world.is_healthy_since(Instant::now() - *ttl - 2 * RETRY);
        assert!(!is_protected, "a lease is lost although a quorum was reachable: {id:x}");
        assert!(!was_healthy, "a lease is lost in a healthy cluster: {id:x}");
    }

    async fn renew_on_stream(&self) {
        let mut stream = self.client.open(&rpc::KEEP_ALIVE).await;
        let mut sent = VecDeque::new();
        let mut due = Instant::now();
        loop {
            tokio::select! {
                response = stream.next() => match response {
                    Ok(Some(response)) => {
                        self.confirm(sent.pop_front().expect("a response has a request"), &response);
                        due = Instant::now() + self.ttl / 3;
                    }
                    Ok(None) => panic!("a stream of renewals ends without an error"),
                    Err(status) => {
                        self.client.log(format_args!("loses its renewals: {}", status.message()));
                        return check_error(&status);
                    }
                },
                () = sleep_until(due) => {
                    stream.send(&pb::LeaseKeepAliveRequest { id: self.id }, false);
                    sent.push_back(Instant::now());
                    due = Instant::now() + RETRY;
                }
            }
        }
    }

    async fn renew_once(&self) {
        let sent = Instant::now();
        let request = pb::LeaseKeepAliveRequest { id: self.id };
        let reply = self.client.call_within(&rpc::KEEP_ALIVE, &request, Some(self.ttl / 2)).await;
        if let Ok(response) = reply.result {
            self.confirm(sent, &response);
            sleep((self.ttl / 3).saturating_sub(RETRY)).await;
        }
    }

    fn confirm(&self, sent: Instant, response: &pb::LeaseKeepAliveResponse) {
        let id = self.id;
        let history = &mut *self.client.world.history();
        self.client.log(format_args!("has renewed {id:x} for {} s", response.ttl));
        assert_eq!(response.id, id, "a renewal is answered for another lease");
        if response.ttl > 0 {
            history.promise(id, sent + Duration::from_secs(response.ttl as u64));
            self.client.world.count("renewals", 1);
        } else {
            assert!(history.leases[&id].revoked.is_some(), "a live lease is reported gone: {id:x}");
        }
    }
}

/// Keeps a lease with some keys for a while.
pub(super) async fn run(world: &Rc<World>, rng: &mut Rng) {
    let client = Client::any(world, APP, rng);
    let Some(session) = Session::open(&client, rng.pick(&[2, 3, 5, 10, 10])).await else { return };
    let prefix = rng.pick(&[KEYS, SECRETS]);
    let until = Instant::now() + millis(rng, &[2000, 10_000, 30_000]);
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

/// Calls LeaseTimeToLive for a lease that was granted, and returns the lease's keys.
pub(super) async fn time_to_live(client: &Client, id: i64) -> Vec<bytes::Bytes> {
    let is_revoked = || client.world.history().leases[&id].revoked.is_some();
    let was_revoked = is_revoked();
    let request = pb::LeaseTimeToLiveRequest { id, keys: true };
    let result = client.call::<pb::LeaseTimeToLiveResponse>(&rpc::TIME_TO_LIVE, &request).await;
    let Ok(response) = result else { return Vec::new() };
    let exists = response.granted_ttl > 0;
    assert!(if exists { !was_revoked } else { is_revoked() }, "TimeToLive is wrong: {response:?}");
    response.keys
}
