//! Where a call comes from: its caller, and the memory that its connection holds.
//!
//! The caller is the user while authentication is enabled, and otherwise the connection. A call runs with its
//! [`Origin`] as a task-local value, so that each place at which it may wait finds it.

use std::cell::Cell;
use std::future::Future;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

/// A connection may always have so many unsent bytes, and one more answer.
const UNSENT_BYTES_OWN: usize = 1 << 20;
/// Smaller answers are not counted. They need less memory than their request.
pub const UNSENT_BYTES_MIN: usize = 4 << 10;
/// How often a connection that waits for its client checks whether other connections have freed memory.
const UNSENT_CHECK: Duration = Duration::from_millis(100);
/// Answers of one connection that are made at the same time, for each kind of them. Further ones wait.
const SLOTS: usize = 4;

/// Unsent bytes of all connections of the process.
static UNSENT_ANSWERS: AtomicUsize = AtomicUsize::new(0);
static UNSENT_MESSAGES: AtomicUsize = AtomicUsize::new(0);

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

/// The caller of a call, and its connection.
#[derive(Debug, Clone)]
pub struct Origin {
    pub caller: CallerId,
    pub memory: Arc<ConnectionMemory>,
    /// Whether its answer is compressed.
    pub compresses: bool,
}

impl Origin {
    /// The origin of the call that runs. Work outside of a call counts as that of one further connection.
    pub fn current() -> Self {
        let caller = CallerId::Connection(0);
        Self::try_current().unwrap_or_else(|| Self {
            caller,
            memory: Arc::default(),
            compresses: false,
        })
    }

    /// Whether much waits to be sent on the connection of the call that runs. Then its reads go to the read pool. There
    /// they wait for the client, and other connections of the thread do not wait for them.
    pub fn has_unsent_answers() -> bool {
        CURRENT.try_with(|origin| origin.memory.answers.has_much()).unwrap_or_default()
    }

    /// Where the pieces of a large answer are counted. Pieces that wait for their compression do not wait for the
    /// client, so they must not stop other answers of the connection.
    pub fn unsent_pieces() -> Arc<Unsent> {
        match Self::current() {
            Self { compresses: true, .. } => Unsent::new(&UNSENT_ANSWERS),
            Self { memory, .. } => Arc::clone(&memory.answers),
        }
    }

    pub fn try_current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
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
    memory: Arc<ConnectionMemory>,
    /// A hash of the last credentials, and their caller. So a signed token is not verified twice for each call.
    last: Cell<Option<(u64, CallerId)>>,
}

impl Default for Origins {
    fn default() -> Self {
        let connection = CallerId::Connection(CONNECTIONS.fetch_add(1, Ordering::Relaxed));
        Self { connection, memory: Arc::default(), last: Cell::new(None) }
    }
}

impl Origins {
    /// The origin of a call without a user.
    pub fn anonymous(&self) -> Origin {
        Origin { caller: self.connection, memory: Arc::clone(&self.memory), compresses: false }
    }

    pub const fn connection(&self) -> CallerId {
        self.connection
    }

    pub fn memory(&self) -> &ConnectionMemory {
        &self.memory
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

/// The memory that one connection holds.
#[derive(Debug)]
pub struct ConnectionMemory {
    /// Bytes of its large requests.
    pub requests: AtomicUsize,
    /// Answers of unary calls.
    pub answers: Arc<Unsent>,
    /// Messages of streams. They are counted apart, because a client may leave a stream unread while it waits for an
    /// answer.
    pub messages: Arc<Unsent>,
}

impl Default for ConnectionMemory {
    fn default() -> Self {
        let (answers, messages) = (Unsent::new(&UNSENT_ANSWERS), Unsent::new(&UNSENT_MESSAGES));
        Self { requests: AtomicUsize::new(0), answers, messages }
    }
}

/// Bytes that were made for a connection, and that its client has not taken yet. When all connections together have
/// used up the budget, those that have much get nothing new until their clients have read.
#[derive(Debug)]
pub struct Unsent {
    bytes: AtomicUsize,
    of_all: &'static AtomicUsize,
    sent: Notify,
    /// For answers that are made in one step.
    slots: Semaphore,
    /// For answers that also wait for a share of memory. Small reads should not wait behind them.
    large_slots: Semaphore,
    /// See [`Self::pace`].
    paced: Semaphore,
}

impl Unsent {
    fn new(of_all: &'static AtomicUsize) -> Arc<Self> {
        let (slots, large_slots) = (Semaphore::new(SLOTS), Semaphore::new(SLOTS));
        Arc::new(Self {
            bytes: AtomicUsize::new(0),
            of_all,
            sent: Notify::new(),
            slots,
            large_slots,
            paced: Semaphore::new(1),
        })
    }

    /// Whether the client has to read before it gets more.
    pub fn is_full(&self) -> bool {
        self.has_much() && self.of_all.load(Ordering::Relaxed) >= etched_budgets::get().unsent
    }

    fn has_much(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) >= UNSENT_BYTES_OWN
    }

    /// Waits until the connection may get more. The caller keeps the slot until it has counted its answer.
    pub async fn slot(&self) -> SemaphorePermit<'_> {
        self.wait_in(&self.slots).await
    }

    /// As [`Self::slot`], for a large answer.
    pub async fn large_slot(&self) -> SemaphorePermit<'_> {
        self.wait_in(&self.large_slots).await
    }

    /// While the connection is full, lets one caller go on for each message that is sent, and one after each
    /// [`UNSENT_CHECK`] without any. So streams that the client reads go on, even if it leaves others unread.
    pub async fn pace(&self) {
        let _first = self.paced.acquire().await.expect("never closed");
        let sent = self.sent.notified();
        if self.is_full() {
            let _ = tokio::time::timeout(UNSENT_CHECK, sent).await;
        }
    }

    async fn wait_in<'a>(&self, slots: &'a Semaphore) -> SemaphorePermit<'a> {
        let slot = slots.acquire().await.expect("never closed");
        loop {
            let sent = self.sent.notified();
            if !self.is_full() {
                return slot;
            }
            let _ = tokio::time::timeout(UNSENT_CHECK, sent).await;
        }
    }

    /// Counts so many bytes until the result is dropped.
    pub fn reserve(self: &Arc<Self>, bytes: usize) -> Reservation {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.of_all.fetch_add(bytes, Ordering::Relaxed);
        Reservation { unsent: Arc::clone(self), bytes }
    }

    /// Counts `data` until the connection has written it.
    pub fn count(self: &Arc<Self>, data: Bytes) -> Bytes {
        if data.len() < UNSENT_BYTES_MIN {
            return data;
        }
        Bytes::from_owner(Counted { _reservation: self.reserve(data.len()), data })
    }
}

/// See [`Unsent::reserve`].
#[derive(Debug)]
pub struct Reservation {
    unsent: Arc<Unsent>,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.unsent.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.unsent.of_all.fetch_sub(self.bytes, Ordering::Relaxed);
        self.unsent.sent.notify_waiters();
    }
}

struct Counted {
    data: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn only_the_connection_whose_client_does_not_read_has_to_wait() {
        static OF_ALL: AtomicUsize = AtomicUsize::new(0);
        let (slow, other) = (Unsent::new(&OF_ALL), Unsent::new(&OF_ALL));
        let answer = slow.count(vec![0; UNSENT_BYTES_OWN].into());
        assert!(!slow.is_full(), "the budget is not used up");
        let _of_others = Unsent::new(&OF_ALL).reserve(etched_budgets::get().unsent);
        let gets_slot = async |unsent: &Unsent| {
            tokio::time::timeout(Duration::from_secs(60), unsent.slot()).await.is_ok()
        };
        assert!(gets_slot(&other).await);
        let last_frame = answer.slice(UNSENT_BYTES_OWN - 1..);
        drop(answer);
        assert!(!gets_slot(&slow).await);
        drop(last_frame);
        assert!(gets_slot(&slow).await);
    }
}
