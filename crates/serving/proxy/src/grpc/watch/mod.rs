//! Coalesces watches: watchers with the same user and range share one watch at the server.
//!
//! ```text
//! client ──> Client ── dedicated watch ─────────────────────────────> server
//!               │          │ caught up, and other watchers use the same range
//!               │          v
//!               └── Group (one per range) ──> SharedStream (one stream) ──> server
//! ```
//!
//! Each watcher starts with a dedicated watch. The server thus checks its permissions, confirms its creation, and sends
//! the history that it requests. Once the watcher has caught up with the shared watch, it joins the group, and its
//! dedicated watch is cancelled.
//!
//! Invariants: a watcher receives each event in its range from its start revision on, exactly once and in order,
//! regardless of which stream serves it. A watcher joins a group only if it has received all events before the group's
//! next event, and the group skips any events that the watcher has already received. A slow client falls back to a
//! dedicated watch, where flow control makes the server wait. All watchers of a group fall back to dedicated watches
//! when the shared watch ends.

mod client;
mod group;
mod hub;
mod own_stream;
mod progress;
mod refresh;
mod response;
mod shared_stream;
#[cfg(test)]
mod tests;

use std::rc::Rc;

use etched_net::grpc::{self, Body, Encoding};
use http::{HeaderMap, Response};

use super::forward::CallGuard;
use super::outlet::{Backlog, ResponseSender};
use crate::grpc::requests::RequestReader;
use client::Client;

pub(super) use hub::Hub;

const PATH: &str = "/etcdserverpb.Watch/Watch";

/// Serves a client's watch stream.
pub(super) fn serve(
    hub: &Rc<Hub>,
    backlog: &Backlog,
    headers: HeaderMap,
    reader: RequestReader,
    encoding: Encoding,
    count: CallGuard,
) -> Response<Body> {
    let (outlet, response) = ResponseSender::new(count, backlog);
    let client = Client::new(Rc::clone(hub), headers, outlet);
    tokio::task::spawn_local(client.run(reader));
    grpc::stream(response, encoding, None)
}
