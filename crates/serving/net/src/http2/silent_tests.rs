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
fn with_paused_clock(test: impl Future<Output = ()>) {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("the runtime builds").block_on(test);
}

#[test]
fn client_that_neither_reads_nor_acks_pings_is_disconnected() {
    with_paused_clock(async {
        let (server_socket, mut client) = tokio::io::duplex(UNREAD_MAX);
        let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        client.write_all(&[PREFACE, &settings].concat()).await.expect("the pipe has capacity");
        let connection =
            Connection::new(server_socket, None, PINGS, |_| pending::<Response<Body>>());
        let result = timeout(10 * SECOND, connection).await;
        result
            .expect("the server does not wait for the client")
            .expect("the connection closes without an error");
    });
}

#[test]
fn silent_client_does_not_delay_graceful_shutdown() {
    with_paused_clock(async {
        let (server_socket, _client) = tokio::io::duplex(1024);
        let response = |_| pending::<Response<Body>>();
        let mut connection =
            Connection::new(server_socket, None, Settings { keepalive: None, ..PINGS }, response);
        assert!(
            timeout(SECOND, &mut connection).await.is_err(),
            "the client may still send its preface"
        );
        connection.graceful_shutdown();
        timeout(SECOND, connection)
            .await
            .expect("the connection closes immediately")
            .expect("the connection closes without an error");
    });
}
