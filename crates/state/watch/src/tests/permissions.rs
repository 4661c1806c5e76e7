//! Tests of watchers whose user has lost a permission.

use super::*;
use crate::{Access, PermissionCheck};

fn forbid_secret(server: &Server) {
    let refusal = |key: &[u8]| (key == b"secret").then(|| "denied".to_owned());
    server
        .hub
        .recheck_permissions(|_, _, _| Access::Guarded(PermissionCheck(Box::new(refusal))))
        .wake_all();
}

/// Drains the stream, and returns the event count and cancel reason of each response.
fn take_responses(stream: &Stream) -> Vec<(usize, String)> {
    drain(stream)
        .into_iter()
        .map(|response| (response.events.len(), response.cancel_reason))
        .collect()
}

#[test]
fn watcher_is_canceled_at_first_forbidden_event() {
    let server = Server::new();
    let stream = server.open();
    stream.create(&watch_range("a", "z")).unwrap();
    drain(&stream);
    forbid_secret(&server);
    for key in ["open", "secret", "open"] {
        server.put(key, "v");
    }
    assert_eq!(take_responses(&stream), [(1, String::new()), (0, "denied".to_owned())]);
}

#[test]
fn unsynced_watcher_is_canceled_only_for_forbidden_event() {
    for (key, expected) in [("open", (2, "")), ("secret", (0, "denied"))] {
        let mut server = Server::new();
        let stream = server.open();
        stream.create(&from(server.put(key, "v"), watch_range("a", "z"))).unwrap();
        drain(&stream);
        forbid_secret(&server);
        server.put("later", "v");
        server.catch_up();
        assert_eq!(take_responses(&stream), [(expected.0, expected.1.to_owned())]);
    }
}

#[test]
fn only_watchers_of_affected_users_are_rechecked() {
    let server = Server::new();
    let streams = ["alice", "bob"].map(|user| {
        let stream = server.open();
        stream.create_for(user, 0, &watch_key("k"), || Ok::<_, ()>(())).unwrap().unwrap();
        drain(&stream);
        stream
    });
    let deny = |_: &str, _, _| Access::Canceled("denied".to_owned());
    server.hub.recheck_permissions_of(|user| user == "bob", deny).wake_all();
    server.put("k", "v");
    assert_eq!(take_responses(&streams[0]), [(1, String::new())]);
    assert_eq!(take_responses(&streams[1]), [(0, "denied".to_owned())]);
}
