//! Tests with scripted peers that are distant or slow.

use std::time::Duration;

use bytes::Bytes;
use etched_proto::raftpb::MessageType;
use http::Request;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::member::{Member, message};
use crate::Dialer;

const PATIENCE: Duration = Duration::from_secs(60);

async fn listener() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (listener, url)
}

/// Reads until the received bytes end with `end`. Returns `None` if the connection closes first.
async fn read_until(stream: &mut TcpStream, end: &[u8]) -> Option<Vec<u8>> {
    let mut read = Vec::new();
    while !read.ends_with(end) {
        read.push(stream.read_u8().await.ok()?);
    }
    Some(read)
}

#[tokio::test]
async fn large_response_in_progress_may_exceed_the_request_timeout() {
    let (listener, url) = listener().await;
    let timeout = Duration::from_secs(3);
    let payload = vec![7; 6 << 20];
    let serve = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        read_until(&mut stream, b"\r\n\r\n").await.unwrap();
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", payload.len() + 1);
        stream.write_all(&[head.as_bytes(), &payload].concat()).await.unwrap();
        // Simulate a slow link.
        tokio::time::sleep(timeout).await;
        stream.write_all(b"!").await.unwrap();
    };
    let dialer = Dialer::new(PATIENCE, None);
    let ((), response) =
        tokio::join!(serve, dialer.request_idempotent(&url, Request::new(Bytes::new()), timeout));
    assert_eq!(response.unwrap().body().len(), payload.len() + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_to_a_peer_without_streams_reuse_connections() {
    let (listener, url) = listener().await;
    let one = Member::start(1).await;
    one.transport.add_remote(2, &[url]).unwrap();
    let vote = message(MessageType::MsgVote, 1, 2);
    let (served, mut posts) = tokio::sync::mpsc::unbounded_channel();
    let body = vote.encode_to_vec();
    let serving = tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let served = served.clone();
            let body = body.clone();
            tokio::spawn(async move {
                let mut nth = 0;
                while read_until(&mut stream, &body).await.is_some() {
                    stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
                    nth += 1;
                    let _ = served.send(nth);
                }
            });
        }
    });
    let mut max = 0;
    for _ in 0..20 {
        one.transport.send([vote.clone()]);
        max = max.max(tokio::time::timeout(PATIENCE, posts.recv()).await.unwrap().unwrap());
    }
    assert!(max > 1, "each message had a connection of its own");
    serving.abort();
}
