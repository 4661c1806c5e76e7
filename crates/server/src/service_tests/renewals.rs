//! Tests of lease renewals that are queued behind a slow renewal, or that meet a shutdown.

use std::time::Duration;

use etched_apply::raft_request::RequestKind;
use etched_proto::etcdserverpb as pb;
use prost::Message as _;
use tokio::task::yield_now;

use crate::work_tests::client::{Call, Client};
use crate::work_tests::member::{Member, settle, with_member};

const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// A lease that has expired. Its renewal is answered when its revocation is applied.
const EXPIRED: i64 = 7;
/// A lease that lives for another day.
const LIVE: i64 = 8;
const DAY: i64 = 24 * 3600;

/// After this delay, the result of a renewal is too stale to be sent.
const STALE_AFTER: Duration = Duration::from_millis(200);

/// More messages than the HTTP/2 library buffers for a connection.
const REQUESTS: usize = 40_000;

/// Returns a stream with pending renewals for both leases.
async fn waiting_stream(member: &mut Member, client: &mut Client) -> Call {
    let hour = 3600;
    let leases = [(EXPIRED, hour), (LIVE, DAY)];
    member.load(RequestKind::LeaseGrant, leases.map(|(id, ttl)| pb::LeaseGrantRequest { id, ttl }));
    let state = &member.state;
    let later = state.lifecycle.now() + Duration::from_secs(2 * hour as u64);
    assert_eq!(state.internals().lessor.lock().expired(later, 2), [EXPIRED]);
    let mut stream = client.open(KEEP_ALIVE).await;
    let mut sent_bytes = 0;
    for id in [EXPIRED, LIVE] {
        let request = pb::LeaseKeepAliveRequest { id };
        sent_bytes += request.encoded_len() as u64;
        stream.send(&request);
    }
    while state.metrics.received_bytes.get() < sent_bytes {
        yield_now().await;
    }
    stream
}

async fn expect_responses(stream: &mut Call, count: usize, id: i64, ttl: i64) {
    for _ in 0..count {
        let response = stream.next_message().await.expect("a response arrives");
        let response = pb::LeaseKeepAliveResponse::decode(response).expect("the response decodes");
        assert_eq!((response.id, response.ttl), (id, ttl));
    }
}

fn revoke(member: &mut Member, id: i64) {
    member.load(RequestKind::LeaseRevoke, [pb::LeaseRevokeRequest { id }]);
}

#[test]
fn delayed_keepalive_response_does_not_report_a_stale_ttl() {
    with_member(async |member, client| {
        let mut stream = waiting_stream(member, client).await;
        revoke(member, LIVE);
        tokio::time::sleep(STALE_AFTER).await;
        revoke(member, EXPIRED);
        for id in [EXPIRED, LIVE] {
            expect_responses(&mut stream, 1, id, 0).await;
        }
    });
}

#[test]
fn keepalive_stream_accepts_many_requests_behind_a_slow_one() {
    with_member(async |member, client| {
        let mut stream = waiting_stream(member, client).await;
        let mut other = client.open(KEEP_ALIVE).await;
        for _ in 0..REQUESTS {
            // The client interleaves its two streams. When all requests of `other` have been sent, all requests of
            // `stream` have been sent too.
            stream.send(&pb::LeaseKeepAliveRequest { id: LIVE });
            other.send(&pb::LeaseKeepAliveRequest { id: LIVE });
        }
        expect_responses(&mut other, REQUESTS, LIVE, DAY).await;
        revoke(member, EXPIRED);
        expect_responses(&mut stream, 1, EXPIRED, 0).await;
        expect_responses(&mut stream, REQUESTS + 1, LIVE, DAY).await;
    });
}

/// Fails if `future` needs the paused clock to advance.
async fn without_delay<T>(future: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        result = future => result,
        () = settle() => panic!("the server waits for a timer"),
    }
}

/// If other calls fail before the stream does, the circuit breaker of Node's `etcd3` can block a client for good.
#[test]
fn shutdown_ends_an_established_keepalive_stream_at_once_but_serves_a_new_one() {
    with_member(async |member, client| {
        member.load(RequestKind::LeaseGrant, [pb::LeaseGrantRequest { id: LIVE, ttl: DAY }]);
        let mut established = client.open(KEEP_ALIVE).await;
        established.send(&pb::LeaseKeepAliveRequest { id: LIVE });
        expect_responses(&mut established, 1, LIVE, DAY).await;
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(1)).await;
        let mut new = client.open(KEEP_ALIVE).await;
        settle().await;

        member.stop.send_replace(true);
        assert_eq!(without_delay(established.next_message()).await, None);
        new.send(&pb::LeaseKeepAliveRequest { id: LIVE });
        without_delay(expect_responses(&mut new, 1, LIVE, DAY)).await;
    });
}
