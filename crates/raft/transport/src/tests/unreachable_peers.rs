//! Peers that cannot be reached: dead ones, and those without a valid URL.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout};

use super::member::{Member, PATIENCE};
use crate::redial::RETRY_INTERVAL;

/// Accepts the next request for a stream. Also returns whether it asks for the stream of appends.
async fn accept_stream(listener: &TcpListener) -> (TcpStream, bool) {
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut head = [0; 23];
        if stream.read_exact(&mut head).await.is_ok() && head.starts_with(b"GET /raft/stream/") {
            return (stream, head.ends_with(b"msgapp"));
        }
    }
}

/// Acts as a peer of `member`, and returns once both streams have been open long enough to count as working.
async fn working_peer(member: &Member) -> (TcpListener, Vec<TcpStream>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    member.transport.add_peer(2, &[format!("http://{}", listener.local_addr().unwrap())]);
    let mut streams = Vec::new();
    while streams.len() < 2 {
        let (mut stream, _) = accept_stream(&listener).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n").await.unwrap();
        streams.push(stream);
    }
    // This sleep is deliberate: the test needs streams that have been open for this long.
    tokio::time::sleep(RETRY_INTERVAL).await;
    (listener, streams)
}

#[tokio::test]
async fn dead_peer_behind_a_proxy_is_not_redialed_in_a_burst() {
    let member = Member::start_with(1, |config| config.read_timeout = PATIENCE).await;
    let (proxy, streams) = working_peer(&member).await;
    let stopped_at = Instant::now();
    drop(streams);
    let mut append_dials = 0;
    for _ in 0..6 {
        append_dials += u32::from(accept_stream(&proxy).await.1);
    }
    assert!(stopped_at.elapsed() >= 2 * RETRY_INTERVAL, "six dials in {:?}", stopped_at.elapsed());
    assert_eq!(append_dials, 0, "dials for the stream of appends");
}

#[tokio::test]
async fn peer_that_closes_its_streams_and_port_is_reported_down() {
    let member = Member::start(1).await;
    drop(working_peer(&member).await);
    timeout(PATIENCE, member.raft.down.notified())
        .await
        .expect("the peer is reported as down in time");
}

#[tokio::test]
async fn peer_with_an_invalid_url_is_dialed_once_the_url_is_corrected() {
    let mut one = Member::start(1).await;
    let mut two = Member::start(2).await;
    one.transport.add_peer(2, &["http://127.0.0.1:238000"]);
    two.add(&one);
    one.asked_by([2]).await;
    one.transport.update_peer(2, &[two.url().to_uppercase()]);
    two.asked_by([1]).await;
}
