//! Tests of what a stopping member waits for.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use etched_member::lifecycle::{StopReason, Transition};
use etched_member::peers::links::received_snapshots::ReceivedSnapshots;
use etched_settings::{Config, Listen};
use etched_wal::disk::RealDisk;

use crate::listen::Ports;
use crate::run::{RunningMember, start_on};

/// Starts a member, and opens a connection with a request that never completes.
pub(crate) fn with_a_slow_client(directory: &tempfile::TempDir) -> (RunningMember, TcpStream) {
    let config = Config {
        data_dir: directory.path().join("data"),
        client: vec![Listen::plain("127.0.0.1:0")],
        peer: vec![Listen::plain("127.0.0.1:0")],
        network_threads: Some(1),
        ..Config::default()
    };
    let handle = start_on(
        config,
        RealDisk,
        &Ports::default(),
        &ReceivedSnapshots::default(),
        Default::default(),
        Default::default(),
        &mut None,
    );
    let handle = handle.expect("the member starts");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("the runtime starts").block_on(handle.ready());
    let mut client = TcpStream::connect(&handle.addresses()[0]).expect("the client connects");
    let head = "POST /v3/kv/range HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n";
    client.write_all(head.as_bytes()).expect("the request is sent");
    let mut interim_response = [0; 25];
    client.read_exact(&mut interim_response).expect("the server waits for the body");
    assert!(interim_response.starts_with(b"HTTP/1.1 100 Continue"));
    (handle, client)
}

#[test]
fn restart_for_a_snapshot_does_not_wait_for_slow_clients() {
    let directory = tempfile::tempdir().expect("a temporary directory is created");
    let (member, client) = with_a_slow_client(&directory);
    let timeout = member.state.config.request_timeout();
    member.state.lifecycle.advance(Transition::Stop(StopReason::Snapshot));
    let began = Instant::now();
    let handover = member.hand_over();
    assert!(began.elapsed() < timeout - Duration::from_secs(1), "{:?}", began.elapsed());
    drop(client);
    handover.close();
}

#[test]
fn request_waiting_for_a_restart_fails_if_the_server_stops() {
    let directory = tempfile::tempdir().expect("a temporary directory is created");
    let (member, mut client) = with_a_slow_client(&directory);
    member.state.lifecycle.advance(Transition::Stop(StopReason::Snapshot));
    let handover = member.hand_over();
    client.write_all(b"{       }").expect("the request is sent");
    handover.close();
    let mut response = String::new();
    client.read_to_string(&mut response).expect("the server closes the connection");
    assert!(response.contains("server stopped"), "{response}");
}
