//! Tests of streams that the server ends while the client is still sending.

use std::future::poll_fn;

use http::{Request, Response};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::runtime::Builder;
use tokio::task::{LocalSet, spawn_local};

use super::frame_header::{FRAME_HEADER_LEN, FrameHeader};
use super::tests::{call, frame};
use super::{Connection, PREFACE, RequestBody, Settings};
use crate::grpc::Body;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const END_HEADERS: u8 = 4;
/// A message of the same length as a lease renewal.
const RENEWAL: [u8; 15] = [0; 15];

/// Reads one message, polls once for another, and ends the call.
async fn respond(request: Request<RequestBody>) -> Response<Body> {
    let mut body = request.into_body();
    poll_fn(|cx| body.poll_data(cx, 0)).await;
    poll_fn(|cx| std::task::Poll::Ready(body.poll_data(cx, 0).is_ready())).await;
    Response::new(Body::Empty)
}

/// Reads up to a frame of this kind. Returns the stream and the increment of each WINDOW_UPDATE before it.
async fn updates_until(client: &mut DuplexStream, kind: u8) -> Vec<(u32, u32)> {
    let mut updates = Vec::new();
    loop {
        let mut head = [0; FRAME_HEADER_LEN];
        client.read_exact(&mut head).await.expect("the connection is open");
        let head = FrameHeader::parse(&head).unwrap();
        let mut payload = vec![0; head.length];
        client.read_exact(&mut payload).await.unwrap();
        if head.kind == kind {
            return updates;
        }
        if head.kind == WINDOW_UPDATE {
            updates.push((
                u32::from_be_bytes(head.stream),
                u32::from_be_bytes(payload.try_into().unwrap()),
            ));
        }
    }
}

/// Returns the WINDOW_UPDATE frames that the server sends when a client sends `messages` more messages on a reset
/// stream.
fn updates_after_reset(messages: usize) -> Vec<(u32, u32)> {
    let runtime = Builder::new_current_thread().enable_time().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let (server_socket, mut client) = tokio::io::duplex(10_000);
        let settings = Settings { max_streams: u32::MAX, keepalive: None, memory_limit: None };
        spawn_local(Connection::new(server_socket, None, settings, respond));
        let headers = frame(HEADERS, END_HEADERS, 1, &call("a:1"));
        let renewal = frame(DATA, 0, 1, &RENEWAL);
        client
            .write_all(&[PREFACE, &frame(SETTINGS, 0, 0, &[]), &headers, &renewal].concat())
            .await
            .unwrap();
        updates_until(&mut client, RST_STREAM).await;
        client.write_all(&renewal.repeat(messages)).await.expect("the connection is open");
        let mut updates = Vec::new();
        // The last update can follow the response to the first ping.
        for _ in 0..2 {
            client.write_all(&frame(PING, 0, 0, &[0; 8])).await.unwrap();
            updates.extend(updates_until(&mut client, PING).await);
        }
        updates
    })
}

#[test]
fn no_window_update_is_sent_after_a_stream_reset() {
    assert_eq!(updates_after_reset(0), []);
}

#[test]
fn data_after_a_reset_neither_closes_the_connection_nor_leaks_its_window() {
    const MESSAGES: usize = 100_000;
    let updates = updates_after_reset(MESSAGES);
    let refunded: u32 =
        updates.iter().filter(|(stream, _)| *stream == 0).map(|(_, bytes)| bytes).sum();
    let sent = (MESSAGES * RENEWAL.len()) as u32;
    assert!((sent - (16 << 10)..=sent).contains(&refunded), "{refunded} of {sent}");
}
