//! Where a call comes from: its caller, and since when it waits.
//!
//! The caller is the user while authentication is enabled, and otherwise the connection. A call runs with its
//! [`Origin`] as a task-local value, so that each place at which it may wait finds it.

use std::cell::Cell;
use std::future::Future;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::Instant;

static CONNECTIONS: AtomicU64 = AtomicU64::new(1);
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

tokio::task_local! {
    static CURRENT: Origin;
}

/// Whose request it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum CallerId {
    /// The number of a connection.
    Connection(u64),
    /// A hash of the name of a user.
    User(u64),
}

/// What all parts of a call know about it.
#[derive(Debug, Clone)]
pub struct Origin {
    caller: CallerId,
    compresses: bool,
    waits_since: Cell<Option<Instant>>,
}

impl Origin {
    /// A call that the JSON gateway makes has waited for as long as the gateway's request.
    pub fn new(caller: CallerId, compresses: bool) -> Self {
        Self { caller, compresses, waits_since: Cell::new(Self::waits_since()) }
    }

    /// The origin of the call that runs. Work outside of a call counts as that of one further connection.
    pub fn current() -> Self {
        Self::new(Self::caller(), Self::compresses())
    }

    /// Whether the answer of the call that runs is compressed.
    pub fn compresses() -> bool {
        CURRENT.try_with(|origin| origin.compresses).unwrap_or_default()
    }

    /// When the call that runs first had to wait behind other writes. Its timeout counts from then on.
    pub fn waits_since() -> Option<Instant> {
        CURRENT.try_with(|origin| origin.waits_since.get()).ok()?
    }

    /// Notes that the call has to wait. Returns [`Self::waits_since`].
    pub fn begin_waiting() -> Instant {
        let since = Self::waits_since().unwrap_or_else(Instant::now);
        // Outside of a call, each wait counts by itself.
        let _ = CURRENT.try_with(|origin| origin.waits_since.set(Some(since)));
        since
    }

    /// The caller of [`Self::current`].
    pub fn caller() -> CallerId {
        CURRENT.try_with(|origin| origin.caller).unwrap_or(CallerId::Connection(0))
    }

    /// Runs `work` as a part of a call with this origin.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }
}

/// Finds the origins of the calls of one connection.
#[derive(Debug)]
pub struct Origins {
    connection: CallerId,
    /// A hash of the last credentials, and their caller. So a signed token is not verified twice for each call.
    last: Cell<Option<(u64, CallerId)>>,
}

impl Default for Origins {
    fn default() -> Self {
        let connection = CallerId::Connection(CONNECTIONS.fetch_add(1, Ordering::Relaxed));
        Self { connection, last: Cell::new(None) }
    }
}

impl Origins {
    /// The origin of a call without a user.
    pub fn anonymous(&self) -> Origin {
        Origin::new(self.connection, false)
    }

    pub const fn connection(&self) -> CallerId {
        self.connection
    }

    /// The caller with these credentials. `user` finds their user. This grants nothing: permissions are checked for each
    /// call.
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
