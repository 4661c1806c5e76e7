//! Tests of which requests are rejected, and with which messages.

use std::time::Duration;

use bytes::Bytes;
use etched_proto::raftpb::MessageType;
use prometheus::TextEncoder;
use prost::Message as _;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::member::{CLUSTER, Event, Member, cluster, message, raw};
use crate::{Dialer, Error, MessageRefused};

/// Headers of a good request from member 2 to member 1.
fn headers() -> Vec<(&'static str, String)> {
    vec![
        ("X-Server-From", "2".to_owned()),
        ("X-Server-Version", "3.6.0".to_owned()),
        ("X-Min-Cluster-Version", "3.0.0".to_owned()),
        ("X-Etcd-Cluster-ID", format!("{CLUSTER:x}")),
        ("X-Raft-To", "1".to_owned()),
    ]
}

async fn http_request(
    member: &Member,
    method: &str,
    path: &str,
    headers: &[(&str, String)],
    body: &[u8],
) -> (u16, String, String) {
    let mut request = format!("{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n");
    for (name, value) in headers {
        request.push_str(&format!("{name}: {value}\r\n"));
    }
    request.push_str(&format!("Content-Length: {}\r\n\r\n", body.len()));
    let response = raw(member.address, &[request.as_bytes(), body].concat()).await;
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head[9..12].parse().unwrap(), head.to_lowercase(), body.to_owned())
}

#[tokio::test]
async fn requests_are_validated_in_the_same_order_as_in_etcd() {
    let one = Member::start(1).await;
    let without = |name: &str| -> Vec<_> {
        headers().into_iter().filter(|(other, _)| *other != name).collect()
    };
    let with = |name: &'static str, value: &str| {
        let mut all = without(name);
        all.push((name, value.to_owned()));
        all
    };
    let stream = "/raft/stream/msgapp/2";
    let valid = headers();
    let cases = [
        ("GET", "/raft", valid.clone(), 405, "Method Not Allowed\n"),
        ("GET", "/raft/snapshot", valid.clone(), 405, "Method Not Allowed\n"),
        ("POST", stream, valid.clone(), 405, "Method Not Allowed\n"),
        ("POST", "/raft", without("X-Server-Version"), 412, "incompatible version\n"),
        ("POST", "/raft", with("X-Server-Version", "2.3.8"), 412, "incompatible version\n"),
        ("POST", "/raft", with("X-Server-Version", "nonsense"), 412, "incompatible version\n"),
        ("POST", "/raft", with("X-Min-Cluster-Version", "3.8.0"), 412, "incompatible version\n"),
        ("POST", "/raft", with("X-Etcd-Cluster-ID", "c2"), 412, "cluster ID mismatch\n"),
        ("GET", stream, with("X-Etcd-Cluster-ID", "c2"), 412, "cluster ID mismatch\n"),
        ("POST", "/raft/snapshot", without("X-Etcd-Cluster-ID"), 412, "cluster ID mismatch\n"),
        ("GET", "/raft/stream/other/2", valid.clone(), 404, "invalid path\n"),
        ("GET", "/raft/stream/msgapp", valid.clone(), 404, "invalid path\n"),
        ("GET", "/raft/stream/msgapp/x", valid.clone(), 404, "invalid from\n"),
        ("GET", "/raft/stream/msgapp/", valid.clone(), 404, "invalid from\n"),
        ("GET", stream, valid.clone(), 404, "error sender not found\n"),
        ("GET", "/raft/", valid.clone(), 404, "404 page not found\n"),
        ("POST", "/raft", valid.clone(), 400, "error unmarshalling raft message\n"),
    ];
    for (method, path, headers, status, text) in cases {
        let (got, head, body) = http_request(&one, method, path, &headers, b"\xff").await;
        assert_eq!((got, body.as_str()), (status, text), "{method} {path}");
        assert_eq!(head.contains("\r\nallow: "), status == 405, "{head}");
        let has_cluster_id = status != 405 && path != "/raft/";
        assert_eq!(head.contains("\r\nx-etcd-cluster-id: c1\r\n"), has_cluster_id, "{head}");
        let versioned = has_cluster_id && path.contains("stream");
        assert_eq!(head.contains("\r\nx-server-version: 3.7.1\r\n"), versioned, "{head}");
        assert!(head.contains("content-type: text/plain; charset=utf-8"), "{head}");
        assert!(head.contains("x-content-type-options: nosniff"), "{head}");
    }
    let (status, head, _) = http_request(&one, "GET", "/raft/stream", &[], b"").await;
    assert_eq!((status, head.contains("\r\nlocation: /raft/stream/\r\n")), (307, true));
}

#[tokio::test]
async fn only_requests_with_the_id_of_another_cluster_are_counted() {
    let one = Member::start(1).await;
    for (cluster_id, is_counted) in
        [(Some(CLUSTER), false), (None, false), (Some(CLUSTER + 1), true)]
    {
        let mut sent = headers();
        sent.retain(|(name, _)| *name != "X-Etcd-Cluster-ID");
        sent.extend(cluster_id.map(|id| ("X-Etcd-Cluster-ID", format!("{id:x}"))));
        http_request(&one, "GET", "/raft/stream/message/2", &sent, b"").await;
        let text = TextEncoder::new().encode_to_string(&one.transport.metrics().gather()).unwrap();
        assert_eq!(
            text.contains("\netched_other_cluster_requests_total 1\n"),
            is_counted,
            "{text}"
        );
    }
}

#[tokio::test]
async fn stream_for_another_member_or_from_a_removed_member_is_rejected() {
    let one = Member::start(1).await;
    let two = Member::start(2).await;
    one.add(&two);
    let mut wrong = headers();
    wrong.pop();
    wrong.push(("X-Raft-To", "3".to_owned()));
    let (status, _, body) = http_request(&one, "GET", "/raft/stream/message/2", &wrong, b"").await;
    assert_eq!((status, body.as_str()), (412, "to field mismatch\n"));
    one.raft.removed.lock().insert(2);
    let (status, _, body) =
        http_request(&one, "GET", "/raft/stream/message/2", &headers(), b"").await;
    assert_eq!((status, body.as_str()), (410, "removed member\n"));
}

#[tokio::test]
async fn posted_message_status_reflects_the_raft_result() {
    let mut one = Member::start(1).await;
    let vote = message(MessageType::MsgVote, 2, 1);
    let (status, _, body) =
        http_request(&one, "POST", "/raft", &headers(), &vote.encode_to_vec()).await;
    assert_eq!((status, body.as_str()), (204, ""));
    assert_eq!(one.message().await, vote);
    let misaddressed = message(MessageType::MsgVote, 2, 7).encode_to_vec();
    let (status, _, body) = http_request(&one, "POST", "/raft", &headers(), &misaddressed).await;
    assert_eq!((status, body.as_str()), (500, "error processing raft message\n"));
    *one.raft.refuse.lock() = Some(MessageRefused::Full);
    let (status, _, _) =
        http_request(&one, "POST", "/raft", &headers(), &vote.encode_to_vec()).await;
    assert_eq!(status, 500);
    assert_eq!(one.transport.metrics().peer(2).received_failures.get(), 1);
    *one.raft.refuse.lock() = None;
    one.raft.removed.lock().insert(2);
    let (status, _, _) =
        http_request(&one, "POST", "/raft", &headers(), &vote.encode_to_vec()).await;
    assert_eq!(status, 500);
}

#[tokio::test]
async fn invalid_snapshot_request_is_rejected() {
    let one = Member::start(1).await;
    let sized = |message: &etched_proto::raftpb::Message| {
        [&(message.encoded_len() as u64).to_be_bytes()[..], &message.encode_to_vec()].concat()
    };
    let vote = sized(&message(MessageType::MsgVote, 2, 1));
    let misaddressed = sized(&super::member::snapshot(2, 7, 5));
    for (body, status, text) in [
        (&[][..], 400, "failed to decode raft message (EOF)\n"),
        (&[0, 0, 0][..], 400, "failed to decode raft message (unexpected EOF)\n"),
        (&[0xff; 8][..], 400, "failed to decode raft message (rafthttp: error limit exceeded)\n"),
        (&vote[..], 400, "wrong raft message type\n"),
        (
            &misaddressed[..],
            500,
            "failed to process raft message (cannot process message to mismatch member)\n",
        ),
    ] {
        let (got, _, response) =
            http_request(&one, "POST", "/raft/snapshot", &headers(), body).await;
        assert_eq!((got, response.as_str()), (status, text));
    }
}

#[tokio::test]
async fn one_off_request_returns_the_response_or_times_out() {
    let one = Member::start(1).await;
    let dialer = Dialer::new(Duration::from_secs(10), None);
    let http_request = |url: String, path: &'static str, timeout| {
        let request = http::Request::get(path).body(Bytes::new()).unwrap();
        let dialer = dialer.clone();
        async move { dialer.request(&url, request, timeout).await }
    };
    let response = http_request(one.url(), "/members", Duration::from_secs(10)).await.unwrap();
    assert_eq!(
        (response.status().as_u16(), &response.body()[..]),
        (404, &b"404 page not found\n"[..])
    );
    let response = http_request(one.url(), "/raft/probing", Duration::from_secs(10)).await.unwrap();
    assert_eq!(response.status().as_u16(), 200);
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", silent.local_addr().unwrap());
    let late = http_request(url, "/members", Duration::from_millis(10)).await;
    assert!(matches!(late, Err(Error::Timeout(_))), "{late:?}");
}

#[tokio::test]
async fn connections_use_the_configured_local_address() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let http_request = async |local: &str| {
        let dialer = Dialer::new(Duration::from_secs(10), None);
        let dialer = dialer.with_local_address(Some(local.parse().unwrap()));
        let request = http::Request::get("/version").body(Bytes::new()).unwrap();
        dialer.request(&url, request, Duration::from_secs(10)).await
    };
    let accepted = async { listener.accept().await.unwrap().1 };
    let (_, from) = tokio::join!(http_request("127.0.0.2"), accepted);
    assert_eq!(from.ip().to_string(), "127.0.0.2");
    let failed = http_request("::1").await.expect_err("the address families differ").to_string();
    assert!(failed.contains("the peer has no address that ::1 can reach"), "{failed}");
}

#[tokio::test]
async fn idempotent_requests_reuse_a_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let dialer = Dialer::new(Duration::from_secs(10), None);
    let http_request = async || {
        let request = http::Request::post("/leases").body(Bytes::from_static(b"?")).unwrap();
        let response = dialer.request_idempotent(&url, request, Duration::from_secs(10)).await;
        response.unwrap().into_body()
    };
    // Serve two responses per connection, each containing the connection's number, and then close the connection.
    let serve = async {
        for connection in 0.. {
            let (socket, _) = listener.accept().await.unwrap();
            let mut socket = BufReader::new(socket);
            for _ in 0..2 {
                let mut line = String::new();
                while line != "\r\n" {
                    line.clear();
                    assert_ne!(socket.read_line(&mut line).await.unwrap(), 0);
                }
                assert_eq!(socket.read_u8().await.unwrap(), b'?');
                let response = format!("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n{connection}");
                socket.write_all(response.as_bytes()).await.unwrap();
            }
        }
    };
    tokio::select! {
        () = serve => unreachable!("the server never returns"),
        () = async {
            for connection in ["0", "0", "1", "1", "2"] {
                assert_eq!(http_request().await, connection);
            }
        } => {}
    }
}

#[tokio::test]
async fn probing_endpoint_returns_ok_and_the_time() {
    let one = Member::start(1).await;
    let (status, head, body) = http_request(&one, "GET", "/raft/probing", &[], b"").await;
    assert_eq!((status, head.contains("text/plain; charset=utf-8")), (200, true));
    assert!(body.starts_with("{\"OK\":true,\"Now\":\"") && body.ends_with("\"}\n"), "{body}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_member_is_notified_of_its_removal() {
    let [one, mut two] = cluster().await;
    one.raft.removed.lock().insert(2);
    one.transport.remove_peer(2);
    two.wait_for(&Event::Removed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_between_different_clusters_are_rejected() {
    let mut one = Member::start(1).await;
    let mut two = Member::start_with(2, |config| config.cluster_id = CLUSTER + 1).await;
    one.add(&two);
    two.add(&one);
    one.wait_for(&Event::Answered("/raft/stream/msgapp/2".to_owned(), 412)).await;
    two.transport.send([message(MessageType::MsgVote, 2, 1)]);
    one.wait_for(&Event::Answered("/raft".to_owned(), 412)).await;
    two.wait_for(&Event::Unreachable(1)).await;
}

#[test]
fn transport_serves_only_raft_paths() {
    for (path, is_served) in [
        ("/raft", true),
        ("/raft/", true),
        ("/raft/probing", true),
        ("/rafts", false),
        ("/", false),
    ] {
        assert_eq!(crate::Transport::serves(path), is_served, "{path}");
    }
}

#[tokio::test]
async fn invalid_remote_urls_are_rejected() {
    let one = Member::start(1).await;
    for urls in [&[][..], &["127.0.0.1:1"], &["http://a"]] {
        assert!(matches!(one.transport.add_remote(2, urls), Err(Error::Url(_))));
    }
}

#[tokio::test]
async fn unknown_sender_is_added_as_a_remote_unless_removed() {
    let one = Member::start(1).await;
    let mut with_peer_urls = headers();
    with_peer_urls.push(("X-PeerURLs", "http://127.0.0.1:1".to_owned()));
    let vote = message(MessageType::MsgVote, 2, 1).encode_to_vec();
    one.raft.removed.lock().insert(2);
    http_request(&one, "POST", "/raft", &with_peer_urls, &vote).await;
    assert!(!one.transport.knows(2));
    one.raft.removed.lock().remove(&2);
    http_request(&one, "POST", "/raft", &with_peer_urls, &vote).await;
    assert!(one.transport.knows(2));
    one.transport.remove_peer(2);
    assert!(!one.transport.knows(2));
}

#[tokio::test]
async fn oldest_remote_is_evicted_at_the_limit() {
    let one = Member::start(1).await;
    for id in 2..=66 {
        one.transport.add_remote(id, &["http://127.0.0.1:1"]).unwrap();
    }
    assert!(!one.transport.knows(2));
    assert!((3..=66).all(|id| one.transport.knows(id)));
}
