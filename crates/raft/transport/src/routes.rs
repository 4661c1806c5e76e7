//! Tracks the address at which each peer's raft stream is open. Other requests to that peer are sent to the same
//! address.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::url::PeerUrl;

/// The URL and address of a member's open raft stream.
pub(crate) struct Route {
    /// Uniquely identifies the stream.
    pub(crate) number: u64,
    pub(crate) url: PeerUrl,
    /// None for a Unix socket.
    pub(crate) address: Option<SocketAddr>,
}

/// The routes by member id.
#[derive(Default)]
pub(crate) struct Routes {
    open: Mutex<HashMap<u64, Arc<Route>>>,
    next_number: AtomicU64,
}

/// Removes a route when its stream ends.
pub(crate) struct RouteGuard<'r> {
    routes: &'r Routes,
    number: u64,
}

impl Routes {
    pub(crate) fn insert(
        &self,
        member_id: u64,
        url: PeerUrl,
        address: Option<SocketAddr>,
    ) -> RouteGuard<'_> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        self.open.lock().insert(member_id, Arc::new(Route { number, url, address }));
        RouteGuard { routes: self, number }
    }

    pub(crate) fn get(&self, member_id: u64) -> Option<Arc<Route>> {
        self.open.lock().get(&member_id).cloned()
    }
}

impl Drop for RouteGuard<'_> {
    fn drop(&mut self) {
        self.routes.open.lock().retain(|_, route| route.number != self.number);
    }
}
