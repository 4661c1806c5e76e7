//! Tests with silent clients.

use std::future::pending;
use std::time::Duration;

use http::Response;
use tokio::io::AsyncWriteExt as _;
use tokio::runtime::Builder;
use tokio::time::timeout;

use super::{Connection, PREFACE, Settings};
use crate::grpc::Body;

/// Capacity of the client's socket buffer. The server has more than this to send.
const UNREAD_MAX: usize = 64;
const SECOND: Duration = Duration::from_secs(1);
const PINGS: Settings =
    Settings { max_streams: u32::MAX, keepalive: Some((SECOND, SECOND)), memory_limit: None };

/// Runs a test with a paused clock, which advances whenever all tasks are idle.
fn in_short_time(test: impl Future<Output = ()>) {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime without network").block_on(test);
}

#[test]
fn a_client_that_neither_reads_nor_answers_a_ping_is_given_up() {
    in_short_time(async {
        let (own, mut client) = tokio::io::duplex(UNREAD_MAX);
        let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        client.write_all(&[PREFACE, &settings].concat()).await.expect("there is room");
        let connection = Connection::new(own, None, PINGS, |_| pending::<Response<Body>>());
        let ended = timeout(10 * SECOND, connection).await;
        ended.expect("nobody waits for the client").expect("it is no failure");
    });
}

#[test]
fn a_client_that_has_said_nothing_does_not_hold_up_the_end() {
    in_short_time(async {
        let (own, _client) = tokio::io::duplex(1024);
        let response = |_| pending::<Response<Body>>();
        let mut connection =
            Connection::new(own, None, Settings { keepalive: None, ..PINGS }, response);
        assert!(timeout(SECOND, &mut connection).await.is_err(), "it may still come");
        connection.graceful_shutdown();
        timeout(SECOND, connection).await.expect("it ends at once").expect("it is no failure");
    });
}
