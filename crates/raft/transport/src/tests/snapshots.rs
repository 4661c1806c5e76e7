//! Tests of snapshot transfer between members.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use etched_proto::raftpb::MessageType;
use tokio::sync::mpsc;

use super::member::{Event, Member, cluster, message, snapshot};
use crate::SnapshotSource;

const PIECE: usize = 64 << 10;

/// Returns a source of `pieces` chunks, and a counter of the bytes produced so far.
fn source(pieces: u64) -> (SnapshotSource, Arc<AtomicU64>) {
    let (to, chunks) = mpsc::channel(2);
    let produced = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&produced);
    tokio::spawn(async move {
        for number in 0..pieces {
            counted.fetch_add(PIECE as u64, Ordering::Relaxed);
            let piece = Bytes::from(vec![number as u8; PIECE]);
            if to.send(Ok(piece)).await.is_err() {
                return;
            }
        }
    });
    (SnapshotSource { size: Some(pieces * PIECE as u64), chunks }, produced)
}

fn sum(pieces: u64) -> u64 {
    (0..pieces).map(|number| u64::from(number as u8) * PIECE as u64).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fifty_megabyte_snapshot_arrives_intact() {
    let [mut one, mut two] = cluster().await;
    let (database, produced) = source(800);
    let bytes = database.size.unwrap();
    one.transport.send_snapshot(snapshot(1, 2, 77), database);
    two.wait_for(&Event::Database { index: 77, bytes, sum: sum(800), whole: true, rows: false })
        .await;
    one.wait_for(&Event::Sent(2, true)).await;
    assert_eq!(produced.load(Ordering::Relaxed), bytes);
    let sent = one.transport.metrics().peer(2);
    let received = two.transport.metrics().peer(1);
    assert_eq!((sent.snapshot_send.success.get(), sent.snapshot_send.failures.get()), (1, 0));
    assert_eq!(sent.snapshot_send.inflight.get(), 0);
    assert_eq!(sent.snapshot_send.seconds.get_sample_count(), 1);
    assert!(received.received_bytes.get() > bytes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn row_snapshot_is_sent_without_a_size_to_a_peer_that_supports_it() {
    let [mut one, mut two] = cluster().await;
    assert!(!one.transport.accepts_rows(7), "an unknown peer accepts no rows");
    // The peer announces row support when it opens its streams.
    while !one.transport.accepts_rows(2) {
        one.transport.send([message(MessageType::MsgHeartbeat, 1, 2)]);
        two.wait_for(&Event::Message(Box::new(message(MessageType::MsgHeartbeat, 1, 2)))).await;
    }
    for whole in [true, false] {
        let (to, chunks) = mpsc::channel(3);
        to.send(Ok(Bytes::from_static(&[1, 2]))).await.unwrap();
        one.transport.send_snapshot(snapshot(1, 2, 77), SnapshotSource { size: None, chunks });
        let receives = &two.transport.metrics().peer(1).snapshot_receive;
        while receives.inflight.get() != 1 {
            tokio::task::yield_now().await;
        }
        if !whole {
            to.send(Err(std::io::ErrorKind::Other.into())).await.unwrap();
        }
        drop(to);
        let is_rows = |event| match event {
            Event::Database { whole, rows, .. } => Some((whole, rows)),
            _ => None,
        };
        assert_eq!(two.wait(is_rows).await, (whole, true));
        one.wait_for(&Event::Sent(2, whole)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_member_announces_row_support_before_it_has_streams() {
    let mut leader = Member::start(1).await;
    let new = Member::start(2).await;
    leader.add(&new);
    new.transport.add_remote(1, &[leader.url()]).unwrap();
    let response = message(MessageType::MsgHeartbeatResp, 2, 1);
    new.transport.send([response.clone()]);
    leader.wait_for(&Event::Message(Box::new(response))).await;
    assert!(leader.transport.accepts_rows(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_receiver_applies_backpressure_to_the_snapshot_source() {
    let mut one = Member::start(1).await;
    let unresponsive = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    one.transport.add_peer(2, &[format!("http://{}", unresponsive.local_addr().unwrap())]);
    // The snapshot is far larger than the socket buffers.
    let (database, produced) = source(16 << 10);
    one.transport.send_snapshot(snapshot(1, 2, 77), database);
    let mut seen = 0;
    let post = loop {
        let (stream, _) = unresponsive.accept().await.unwrap();
        let mut head = [0; 4];
        stream.readable().await.unwrap();
        if stream.peek(&mut head).await.unwrap() == 4 && &head == b"POST" {
            break stream;
        }
        drop(stream);
        seen += 1;
        assert!(seen < 1000, "no snapshot came");
    };
    // Wait until the sender is blocked, which is the case once it stops reading from the snapshot source.
    let mut before = u64::MAX;
    while before != produced.load(Ordering::Relaxed) {
        before = produced.load(Ordering::Relaxed);
        let (stream, _) = unresponsive.accept().await.unwrap();
        drop(stream);
    }
    assert!(before < 64 << 20, "{before} bytes for a receiver that takes none");
    drop(post);
    one.wait_for(&Event::Unreachable(2)).await;
    one.wait_for(&Event::Sent(2, false)).await;
    assert_eq!(one.transport.metrics().peer(2).snapshot_send.failures.get(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_with_a_size_mismatch_is_reported_incomplete() {
    let [mut one, mut two] = cluster().await;
    for size_error in [-1_i64, 1] {
        let (mut database, _) = source(10);
        database.size = database.size.unwrap().checked_add_signed(-size_error);
        one.transport.send_snapshot(snapshot(1, 2, 77), database);
        let whole = two
            .wait(|event| match event {
                Event::Database { whole, .. } => Some(whole),
                _ => None,
            })
            .await;
        assert!(!whole, "{size_error}");
        one.wait_for(&Event::Sent(2, false)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receiver_rejects_an_unwanted_snapshot_before_reading_it_all() {
    let [mut one, two] = cluster().await;
    two.raft.removed.lock().insert(1);
    let (database, produced) = source(16 << 10);
    one.transport.send_snapshot(snapshot(1, 2, 77), database);
    one.wait_for(&Event::Sent(2, false)).await;
    assert!(produced.load(Ordering::Relaxed) < 512 << 20);
    let received = two.transport.metrics().peer(1);
    assert_eq!(
        (received.snapshot_receive.failures.get(), received.snapshot_receive.success.get()),
        (1, 0)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_second_snapshot_to_the_same_peer_is_rejected() {
    let [mut one, mut two] = cluster().await;
    let (end, chunks) = mpsc::channel(1);
    let bytes = 4;
    one.transport.send_snapshot(snapshot(1, 2, 77), SnapshotSource { size: Some(bytes), chunks });
    let (database, _) = source(1);
    one.transport.send_snapshot(snapshot(1, 2, 78), database);
    one.wait_for(&Event::Sent(2, false)).await;
    end.send(Ok(Bytes::from_static(&[1; 4]))).await.unwrap();
    two.wait_for(&Event::Database { index: 77, bytes, sum: 4, whole: true, rows: false }).await;
    one.wait_for(&Event::Sent(2, true)).await;
    let (database, _) = source(1);
    one.transport.send_snapshot(snapshot(1, 2, 79), database);
    one.wait_for(&Event::Sent(2, true)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_is_reported_failed_when_its_peer_is_removed() {
    let mut one = Member::start(1).await;
    let (database, _) = source(1);
    one.transport.send_snapshot(snapshot(1, 2, 77), database);
    one.wait_for(&Event::Sent(2, false)).await;
    one.transport.add_peer(2, &["http://127.0.0.1:1"]);
    let chunks = 1;
    let (_never, stalled) = mpsc::channel(1);
    one.transport
        .send_snapshot(snapshot(1, 2, 78), SnapshotSource { size: Some(chunks), chunks: stalled });
    one.transport.remove_peer(2);
    one.wait_for(&Event::Sent(2, false)).await;
}
