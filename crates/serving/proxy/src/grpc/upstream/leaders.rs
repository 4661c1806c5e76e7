//! Detects endpoints whose member has no leader, so that calls and streams are routed to the other endpoints.
//!
//! A probe is a gRPC health check that requires a leader. It needs no authentication, and both etcd and etched reject
//! it in the same way when there is no leader. An etched member also rejects a probe while the member is partitioned or
//! its disk hangs.

use std::rc::{Rc, Weak};
use std::time::Duration;

use etched_net::grpc::with_prefix;
use http::HeaderValue;
use tokio::time::{Instant, sleep, timeout};

use super::link::{EndpointPool, Health};
use super::{CallSlot, Upstream, UpstreamResponse, default_headers};

const PATH: &str = "/grpc.health.v1.Health/Check";
const NO_LEADER: &str = "etcdserver: no leader";
const LEARNER: &str = "etcdserver: rpc not supported for learner";

/// The pause between two probes of an endpoint.
const INTERVAL: Duration = Duration::from_millis(500);
/// A probe fails if the member does not respond within this time.
const TIMEOUT: Duration = Duration::from_secs(2);
/// After this many failed probes in a row, the streams fail over. A single probe may fail because of an election.
const FAILOVER_THRESHOLD: u32 = 2;
/// How often watch streams request progress. Requesting progress only at failover would be too late, because a frozen
/// member could not respond.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// Probes the endpoints until the proxy exits. A single endpoint is not probed, because there is no alternative to it.
pub(super) async fn monitor(upstream: Weak<Upstream>) {
    let mut refreshed = Instant::now();
    loop {
        sleep(INTERVAL).await;
        let Some(upstream) = upstream.upgrade() else { return };
        let mut links = upstream.links.borrow().clone();
        let current = links.len();
        links.extend(upstream.prune_draining());
        if links.len() < 2 {
            continue;
        }
        if refreshed.elapsed() >= REFRESH_INTERVAL {
            refreshed = Instant::now();
            for link in links.iter().filter(|link| link.failed_probes.get() == 0) {
                link.refresh_due.send_replace(());
            }
        }
        let probes: Vec<_> =
            links.iter().map(|link| tokio::task::spawn_local(probe(Rc::clone(link)))).collect();
        let mut any_has_leader = false;
        for (index, probe) in probes.into_iter().enumerate() {
            // A stream cannot fail over to a removed endpoint.
            any_has_leader |= probe.await.unwrap_or(false) && index < current;
        }
        for link in links.iter().filter(|link| link.failed_probes.get() >= FAILOVER_THRESHOLD) {
            if any_has_leader {
                link.failover.send_replace(());
            }
        }
    }
}

/// Probes an endpoint and records the result. Returns true if the endpoint confirmed that it has a leader.
async fn probe(link: Rc<EndpointPool>) -> bool {
    let health = match CallSlot::try_acquire(&link) {
        Some(slot) => timeout(TIMEOUT, send_probe(slot)).await.unwrap_or(Some(Health::Unusable)),
        // Streams are still open on a retired connection, but no new connection can be made. Count this as a failed
        // probe.
        None if !link.is_connected() && !link.failover.is_closed() => Some(Health::Unusable),
        None => None,
    };
    let Some(health) = health else { return false };
    link.health.set(health);
    let has_leader = health == Health::HasLeader;
    let failed = link.failed_probes.get();
    if has_leader && failed > 0 {
        tracing::info!(endpoint = link.address, "an endpoint has a leader again");
    } else if !has_leader && failed == 0 {
        tracing::warn!(endpoint = link.address, "an endpoint has no leader; using the others");
        link.refresh_due.send_replace(());
    }
    link.failed_probes.set(if has_leader { 0 } else { failed.saturating_add(1) });
    has_leader
}

/// Sends one probe. Returns None if the connection is lost.
async fn send_probe(mut slot: CallSlot) -> Option<Health> {
    let mut headers = default_headers();
    headers.insert("hasleader", HeaderValue::from_static("true"));
    headers.insert(etched_net::grpc::FITNESS_PROBE, HeaderValue::from_static("true"));
    let (response, mut body) = slot.send_headers(PATH, &headers).await.ok()?;
    // Sending may fail if the server has already rejected the call.
    let _ = body.send_data(with_prefix(&[]), true);
    let mut received = UpstreamResponse::new(response.await.ok()?, None);
    if let Some(status) = received.trailers_only_status() {
        return Some(health_after(status.message()));
    }
    // Read the response to the end, or the server would count the call as cancelled.
    while let Some(Ok(_)) = std::future::poll_fn(|context| received.poll_data(context)).await {}
    Some(Health::HasLeader)
}

/// Interprets the error with which a member has answered a probe.
fn health_after(error: &str) -> Health {
    match error {
        NO_LEADER => Health::NoLeader,
        LEARNER => Health::Unusable,
        _ => Health::HasLeader,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::sync::Arc;

    use tokio::task::LocalSet;

    use super::super::{DialOptions, Dialer, KeepAlive};
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silent_endpoint_ranks_below_a_leaderless_voter() {
        let silent_sockets = RefCell::new(Vec::new());
        let dialer: Dialer = Box::new(move |_| {
            let (local, remote) = tokio::io::duplex(1 << 16);
            silent_sockets.borrow_mut().push(remote);
            Ok(local)
        });
        let dial = Rc::new(DialOptions {
            tls: etched_tls::Client::new(&Default::default(), false).unwrap(),
            secure: false,
            keep_alive: KeepAlive {
                interval: Duration::ZERO,
                timeout: TIMEOUT,
                without_calls: false,
            },
            dialer: Some(dialer),
        });
        let probing = async {
            let link = EndpointPool::start("localhost:2379", &dial, &Arc::default());
            let _open_stream = link.failover.subscribe();
            sleep(INTERVAL).await;
            assert!(!probe(Rc::clone(&link)).await);
            assert!(link.health.get() < health_after(NO_LEADER));
        };
        LocalSet::new().run_until(probing).await;
    }

    #[test]
    fn learner_ranks_below_a_leaderless_voter() {
        assert!(health_after(LEARNER) < health_after(NO_LEADER));
        assert!(health_after(NO_LEADER) < health_after("unknown service grpc.health.v1.Health"));
    }
}
