//! The context of a call: who made it, and when it began to wait.
//!
//! The caller is the user while authentication is enabled, and otherwise the connection.

use std::cell::Cell;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::Instant;

static CONNECTIONS: AtomicU64 = AtomicU64::new(1);
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// Identifies the caller of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum CallerId {
    /// The number of a connection.
    Connection(u64),
    /// A hash of the name of a user.
    User(u64),
}

/// The state that a call carries to each point where it may wait.
#[derive(Debug, Clone, Copy)]
pub struct CallContext {
    pub caller: CallerId,
    /// Whether the response is compressed.
    pub compresses: bool,
    /// When the call first had to wait behind other writes. Its timeout counts from then on.
    pub waits_since: Option<Instant>,
}

impl CallContext {
    /// Records that the call has to wait, and returns [`Self::waits_since`].
    pub fn begin_waiting(&mut self) -> Instant {
        *self.waits_since.get_or_insert_with(Instant::now)
    }
}

/// Identifies the caller of each call on one connection.
#[derive(Debug)]
pub struct CallerResolver {
    connection: CallerId,
    /// A hash of the most recent credentials, and the caller that they resolved to. This avoids verifying a signed
    /// token twice per call.
    last: Cell<Option<(u64, CallerId)>>,
}

impl Default for CallerResolver {
    fn default() -> Self {
        let connection = CallerId::Connection(CONNECTIONS.fetch_add(1, Ordering::Relaxed));
        Self { connection, last: Cell::new(None) }
    }
}

impl CallerResolver {
    /// Returns the context of a call without a user.
    pub const fn anonymous(&self) -> CallContext {
        CallContext { caller: self.connection, compresses: false, waits_since: None }
    }

    /// Returns the caller ID for these credentials, calling `user` to look up the user if the result is not cached. The
    /// ID grants no access: permissions are checked separately for each call.
    pub fn caller<U: Hash>(
        &self,
        credentials: impl Hash,
        user: impl FnOnce() -> Option<U>,
    ) -> CallerId {
        let hash = HASHER.hash_one(credentials);
        if let Some((_, caller)) = self.last.get().filter(|(last, _)| *last == hash) {
            return caller;
        }
        let caller = user().map_or(self.connection, |user| CallerId::User(HASHER.hash_one(user)));
        self.last.set(Some((hash, caller)));
        caller
    }
}
