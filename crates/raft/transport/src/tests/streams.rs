//! Tests of message order, message loss, and isolation from a misbehaving peer.

use std::future::poll_fn;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_proto::raftpb::MessageType;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::codec::StreamType;

use super::member::{CLUSTER, Event, Member, append, cluster, message};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_arrive_intact_and_in_order() {
    let [one, mut two] = cluster().await;
    let appends: Vec<_> = (5..1505).map(|index| append(1, 2, index, "x")).collect();
    let others: Vec<_> = (0..1500)
        .map(|number| {
            let mut heartbeat = message(MessageType::MsgHeartbeat, 1, 2);
            heartbeat.commit = Some(number);
            heartbeat
        })
        .collect();
    let both = appends.iter().zip(&others);
    one.transport.send(both.flat_map(|(append, other)| [append.clone(), other.clone()]));
    let mut got_appends = Vec::new();
    let mut got_others = Vec::new();
    while got_appends.len() < appends.len() || got_others.len() < others.len() {
        let message = two.message().await;
        match message.r#type == Some(MessageType::MsgApp as i32) {
            true => got_appends.push(message),
            false => got_others.push(message),
        }
    }
    assert!(got_appends == appends, "appends differ");
    assert!(got_others == others, "others differ");
    let bytes = appends.iter().chain(&others).map(prost::Message::encoded_len).sum::<usize>();
    assert!(one.transport.metrics().peer(2).sent_bytes.get() >= bytes as u64);
    assert!(two.transport.metrics().peer(1).received_bytes.get() > 0);
    assert_eq!((one.transport.active_peers(), two.transport.active_peers()), (1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_request_failure_does_not_deactivate_a_peer_with_open_streams() {
    let [mut one, two] = cluster().await;
    two.transport.send([append(2, 1, 5, "x"), message(MessageType::MsgHeartbeat, 2, 1)]);
    one.message().await;
    one.message().await;
    let link = std::sync::Arc::clone(&one.transport.peer(2).unwrap().link);
    let error = crate::Error::Io(std::io::ErrorKind::TimedOut.into());
    link.report_failure(&link.picker.pick(), "pipeline", "write", &error);
    assert!(one.transport.active_since(2).is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multi_megabyte_append_arrives_intact() {
    let [one, mut two] = cluster().await;
    let data: Vec<u8> = (0..20_u32 << 20).map(|at| (at % 251) as u8).collect();
    // The first append is sent in full, and the second in the compact form.
    for index in [7, 8] {
        let append = append(1, 2, index, Bytes::from(data.clone()));
        one.transport.send([append.clone()]);
        assert!(two.message().await == append);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_reconnect_after_their_connections_are_killed() {
    let [mut one, mut two] = cluster().await;
    for round in 0..3 {
        one.kill_connections().await;
        one.asked_by([2]).await;
        let append = append(1, 2, round, "y");
        one.transport.send([append.clone()]);
        assert_eq!(two.message().await, append);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_fall_back_to_post_without_streams() {
    let one = Member::start(1).await;
    let mut two = Member::start(2).await;
    // Member 2 requests no streams, because it does not know member 1.
    one.add(&two);
    let vote = message(MessageType::MsgPreVote, 1, 2);
    one.transport.send([vote.clone()]);
    assert_eq!(two.message().await, vote);
    two.wait_for(&Event::Answered("/raft".to_owned(), 204)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_member_can_receive_responses() {
    let mut one = Member::start(1).await;
    let mut two = Member::start(2).await;
    two.add(&one);
    one.wait_for(&Event::Answered("/raft/stream/message/2".to_owned(), 404)).await;
    let response = message(MessageType::MsgAppResp, 1, 2);
    one.transport.send([response.clone()]);
    assert_eq!(two.message().await, response);
    // Once it is added as a peer, its stream requests succeed.
    one.add(&two);
    one.asked_by([2]).await;
}

/// Asks for a stream and never reads it.
async fn open_unread_stream(member: &Member, id: u64) -> TcpStream {
    let mut stream = TcpStream::connect(member.address).await.unwrap();
    let request = format!(
        "GET /raft/stream/message/{id:x} HTTP/1.1\r\nHost: x\r\nX-Server-From: {id:x}\r\n\
         X-Server-Version: 3.7.1\r\nX-Min-Cluster-Version: 3.0.0\r\nX-Etcd-Cluster-ID: {CLUSTER:x}\r\n\
         X-Raft-To: {:x}\r\n\r\n",
        member.id
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    stream
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_peer_drops_messages_without_blocking_other_peers() {
    let [mut one, mut two] = cluster().await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", silent.local_addr().unwrap());
    one.transport.add_peer(3, &[url]);
    let _deaf = open_unread_stream(&one, 3).await;
    let proposal = append(1, 3, 1, vec![7; 4096]);
    let heartbeat = message(MessageType::MsgHeartbeat, 1, 2);
    for _ in 0..20 {
        one.transport.send(std::iter::repeat_n(proposal.clone(), 1000));
        one.transport.send([heartbeat.clone()]);
        assert_eq!(two.message().await, heartbeat);
    }
    one.wait_for(&Event::Unreachable(3)).await;
    assert!(one.transport.metrics().peer(3).sent_failures.get() > 1000);
    assert_eq!(one.transport.metrics().peer(2).sent_failures.get(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_peer_is_reported_for_every_message() {
    let mut one = Member::start(1).await;
    one.transport.add_peer(2, &["http://127.0.0.1:1"]);
    one.transport.send((0..500).map(|_| message(MessageType::MsgPreVote, 1, 2)));
    for _ in 0..500 {
        one.wait_for(&Event::Unreachable(2)).await;
    }
    assert_eq!(one.transport.active_since(2), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_index_request_is_not_resent_after_a_lost_response() {
    let mut one = Member::start(1).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    one.transport.add_peer(2, &[url]);
    one.transport.send([message(MessageType::MsgReadIndex, 1, 2)]);
    let mut posts = 0;
    // Read from each connection and then drop it, so that both streams keep reconnecting.
    while posts == 0 {
        posts += usize::from(is_post(&listener).await);
    }
    one.wait_for(&Event::Unreachable(2)).await;
    for _ in 0..10 {
        posts += usize::from(is_post(&listener).await);
    }
    assert_eq!(posts, 1);
}

async fn is_post(listener: &TcpListener) -> bool {
    let (mut stream, _) = listener.accept().await.unwrap();
    let mut head = [0; 4];
    stream.read_exact(&mut head).await.is_ok() && &head == b"POST"
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_stream_is_redialed() {
    let short = Duration::from_millis(300);
    let one = Member::start_with(1, |config| config.read_timeout = short).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    one.transport.add_peer(2, &[format!("http://{}", listener.local_addr().unwrap())]);
    let mut open = Vec::new();
    let mut streams = 0;
    while streams < 4 {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut head = [0; 11];
        // Probes connect to this listener too.
        if stream.read_exact(&mut head).await.is_ok() && &head == b"GET /raft/s" {
            streams += 1;
            stream
                .write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
                .await
                .unwrap();
        }
        open.push(stream);
    }
    assert!(one.transport.metrics().peer(2).disconnected.get() > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dialer_fails_over_to_a_reachable_peer_url() {
    let one = Member::start(1).await;
    let mut two = Member::start(2).await;
    one.transport.add_peer(2, &["http://127.0.0.1:1".to_owned(), two.url()]);
    two.add(&one);
    two.asked_by([1]).await;
    two.transport.remove_peer(1);
    one.transport.update_peer(2, &["http://127.0.0.1:1"]);
    assert_eq!(two.transport.active_since(1), None);
    one.transport.update_peer(2, &[two.url()]);
    two.add(&one);
    two.asked_by([1]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_attached_to_a_removed_peer_ends_immediately() {
    let [one, two] = cluster().await;
    let peer = one.transport.peer(2).unwrap();
    one.transport.remove_peer(2);
    let mut late = peer.attach(StreamType::MsgApp);
    assert!(poll_fn(|cx| late.poll_chunk(cx)).await.is_none());
    let metrics = one.transport.metrics().peer(2);
    assert_eq!(std::sync::LazyLock::get(&metrics.active).map(|gauge| gauge.get()), Some(0));
    drop(two);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_to_id_zero_or_unknown_peers_are_dropped() {
    let [mut one, mut two] = cluster().await;
    let heartbeat = message(MessageType::MsgHeartbeat, 1, 2);
    one.transport.send([
        message(MessageType::MsgHeartbeat, 1, 0),
        message(MessageType::MsgHeartbeat, 1, 9),
        super::member::snapshot(1, 2, 5),
        heartbeat.clone(),
    ]);
    assert_eq!(two.message().await, heartbeat);
    one.wait_for(&Event::Sent(2, false)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_transport_closes_its_streams_and_adds_no_peers() {
    let [mut one, two] = cluster().await;
    two.transport.stop();
    two.add(&one);
    assert_eq!(two.transport.active_peers(), 0);
    one.kill_connections().await;
    one.transport.send([message(MessageType::MsgHeartbeat, 1, 2)]);
    // With no stream open, messages go by POST to a listener that still accepts connections.
    drop(two);
    one.transport.send((0..200).map(|_| message(MessageType::MsgHeartbeat, 1, 2)));
    one.wait_for(&Event::Unreachable(2)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_queued_in_a_replaced_stream_are_dropped_and_reported() {
    let mut one = Member::start(1).await;
    one.transport.add_peer(2, &["http://127.0.0.1:1"]);
    let peer = one.transport.peer(2).unwrap();
    let mut first = peer.attach(StreamType::Message);
    one.transport.send((0..3).map(|_| message(MessageType::MsgReadIndex, 1, 2)));
    let mut second = peer.attach(StreamType::Message);
    assert!(poll_fn(|cx| first.poll_chunk(cx)).await.is_none());
    drop(first);
    one.wait_for(&Event::Unreachable(2)).await;
    let heartbeat = message(MessageType::MsgHeartbeat, 1, 2);
    one.transport.send([heartbeat.clone()]);
    let chunk = poll_fn(|cx| second.poll_chunk(cx)).await.unwrap();
    assert_eq!(chunk[8..], heartbeat.encode_to_vec());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_stream_sends_link_heartbeats() {
    let short = Duration::from_millis(300);
    let one = Member::start_with(1, |config| config.read_timeout = short).await;
    one.transport.add_peer(2, &["http://127.0.0.1:1"]);
    let peer = one.transport.peer(2).unwrap();
    for (kind, heartbeat) in
        [(StreamType::MsgApp, &[0][..]), (StreamType::Message, &[0, 0, 0, 0, 0, 0, 0, 2, 8, 8])]
    {
        // The timer starts inside `attach`.
        let started = Instant::now();
        let mut stream = peer.attach(kind);
        let chunk = poll_fn(|cx| stream.poll_chunk(cx)).await.unwrap();
        assert_eq!(chunk, heartbeat);
        assert!(started.elapsed() >= short / 3);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn send_queue_is_bounded_in_bytes() {
    let mut one = Member::start(1).await;
    one.transport.add_peer(2, &["http://127.0.0.1:1"]);
    let _unread = one.transport.peer(2).unwrap().attach(StreamType::MsgApp);
    let mut large = append(1, 2, 1, vec![7; 1 << 20]);
    // The entries share one buffer.
    large.entries = std::iter::repeat_n(large.entries.remove(0), 600).collect();
    one.transport.send([large.clone()]);
    assert_eq!(one.transport.metrics().peer(2).sent_failures.get(), 0, "the first is taken");
    one.transport.send([large]);
    one.wait_for(&Event::Unreachable(2)).await;
    assert_eq!(one.transport.metrics().peer(2).sent_failures.get(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_of_forwarded_proposals_is_not_dropped() {
    let one = Member::start(1).await;
    one.transport.add_peer(2, &["http://127.0.0.1:1"]);
    let _unread = one.transport.peer(2).unwrap().attach(StreamType::Message);
    let mut proposal = append(1, 2, 1, vec![7; 1 << 20]);
    proposal.r#type = Some(MessageType::MsgProp as i32);
    // The proposals share one buffer.
    one.transport.send(std::iter::repeat_n(proposal, 400));
    assert_eq!(one.transport.metrics().peer(2).sent_failures.get(), 0);
}

/// Returns the first event that raft sees when a POST gets this response. `head` is the status line and headers.
async fn result_of_response(head: &str) -> Event {
    let mut one = Member::start(1).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    one.transport.add_peer(2, &[url]);
    one.transport.send([message(MessageType::MsgVote, 1, 2)]);
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut method = [0; 4];
        if stream.read_exact(&mut method).await.is_ok() && &method == b"POST" {
            let response = format!("HTTP/1.1 {head}\r\nContent-Length: 0\r\n\r\n");
            stream.write_all(response.as_bytes()).await.unwrap();
            return one.wait(Some).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forbidden_response_from_a_peer_reports_removal() {
    let head = format!("403 Forbidden\r\nX-Etcd-Cluster-ID: {CLUSTER:x}");
    assert_eq!(result_of_response(&head).await, Event::Removed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forbidden_or_gone_response_from_a_proxy_does_not_report_removal() {
    for head in ["403 Forbidden", "410 Gone", "403 Forbidden\r\nX-Etcd-Cluster-ID: 1"] {
        assert_eq!(result_of_response(head).await, Event::Unreachable(2), "{head}");
    }
}
