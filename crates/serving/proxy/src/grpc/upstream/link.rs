//! A cluster endpoint and its connection pool.
//!
//! The pool normally has one connection, and opens more only when the server's stream limit is reached. A connection on
//! which no new calls can be started is replaced immediately, and its open calls run to completion.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etched_client::endpoint::Endpoint;
use http::{Method, Request, Uri, Version};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::sleep;
use tonic::Status;

use super::DialOptions;
use super::connection::{self, Connection, OpenCalls};

/// Bounds of the backoff between connection attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(3);

/// The result of an endpoint's last probe, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    /// The endpoint does not respond, or is a learner.
    Unusable,
    NoLeader,
    HasLeader,
}

pub(super) struct EndpointPool {
    pub(super) address: String,
    endpoint: Endpoint,
    connections: RefCell<Vec<Connection>>,
    /// Number of consecutive probes that found no leader.
    pub(super) failed_probes: Cell<u32>,
    /// A new endpoint is assumed to have a leader.
    pub(super) health: Cell<Health>,
    /// Tells the open streams to request progress: periodically, and at the first failed probe.
    pub(super) refresh_due: watch::Sender<()>,
    /// Tells the open streams to fail over to another endpoint.
    pub(super) failover: watch::Sender<()>,
    /// Notified when another connection may be needed.
    needs_connection: Notify,
    /// The task that keeps connecting until the endpoint is removed.
    task: RefCell<Option<AbortHandle>>,
}

impl EndpointPool {
    /// Creates a pool that keeps connecting until the endpoint is removed. `ready` is notified when a connection opens
    /// or a call ends.
    pub(super) fn start(address: &str, dial: &Rc<DialOptions>, ready: &Arc<Notify>) -> Rc<Self> {
        let link = Rc::new(Self {
            address: address.to_owned(),
            endpoint: Endpoint::parse(address, dial.secure),
            connections: RefCell::default(),
            failed_probes: Cell::new(0),
            health: Cell::new(Health::HasLeader),
            refresh_due: watch::Sender::new(()),
            failover: watch::Sender::new(()),
            needs_connection: Notify::new(),
            task: RefCell::default(),
        });
        let connecting = Rc::clone(&link).connect(Rc::clone(dial), Arc::clone(ready));
        let task = tokio::task::spawn_local(connecting);
        *link.task.borrow_mut() = Some(task.abort_handle());
        link
    }

    /// Returns a connection with capacity for another call. If there is none, the pool starts opening one.
    pub(super) fn connection(&self) -> Option<Connection> {
        let connections = self.connections.borrow();
        let found = connections.iter().find(|connection| connection.has_capacity()).cloned();
        if found.is_none() {
            self.needs_connection.notify_one();
        }
        found
    }

    /// Removes the connection that owns `calls` from the pool, so that it gets no new calls.
    pub(super) fn retire(&self, calls: &Arc<OpenCalls>) {
        let is_other = |connection: &Connection| !Arc::ptr_eq(&connection.calls, calls);
        self.connections.borrow_mut().retain(is_other);
        self.needs_connection.notify_one();
    }

    pub(super) fn is_connected(&self) -> bool {
        !self.connections.borrow().is_empty()
    }

    fn has_capacity(&self) -> bool {
        self.connections.borrow().iter().any(Connection::has_capacity)
    }

    async fn connect(self: Rc<Self>, dial: Rc<DialOptions>, ready: Arc<Notify>) {
        let mut backoff = BACKOFF_MIN;
        loop {
            while self.has_capacity() {
                self.needs_connection.notified().await;
            }
            match connection::open(&self.endpoint, &dial, &ready).await {
                Ok((connection, driver)) => {
                    tracing::debug!(endpoint = self.address, "connected");
                    let link = Rc::clone(&self);
                    let calls = Arc::clone(&connection.calls);
                    tokio::task::spawn_local(async move {
                        driver.await;
                        link.retire(&calls);
                    });
                    self.connections.borrow_mut().push(connection);
                    ready.notify_waiters();
                    backoff = BACKOFF_MIN;
                }
                Err(error) => {
                    let address = &self.endpoint.authority;
                    tracing::warn!(
                        endpoint = self.address,
                        error = format!("dial tcp {address}: connect: {error}"),
                        "failed to connect to an endpoint"
                    );
                }
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Stops connecting. Calls on open connections run to completion.
    pub(super) fn remove(&self) {
        self.connections.take();
        if let Some(task) = &*self.task.borrow() {
            task.abort();
        }
    }

    /// Builds a POST request for `path` on this endpoint, without headers or a body.
    pub(super) fn request(&self, path: &str) -> Result<Request<()>, Status> {
        let scheme = if self.endpoint.secure { "https" } else { "http" };
        let uri = Uri::builder().scheme(scheme).authority(&*self.endpoint.authority);
        let uri = uri.path_and_query(path).build().map_err(|error| {
            Status::internal(format!("the endpoint {:?}: {error}", self.address))
        })?;
        let mut request = Request::new(());
        *request.method_mut() = Method::POST;
        *request.version_mut() = Version::HTTP_2;
        *request.uri_mut() = uri;
        Ok(request)
    }
}
