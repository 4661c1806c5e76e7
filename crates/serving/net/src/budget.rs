//! The budget for the memory that client connections hold: the connections themselves, their calls, and their buffers.
//!
//! ```text
//! ConnectionBudget ──open──> Account (one per connection) ──admit──> Charge for a call, or a refusal
//!                                                         └─buffer─> Charge for bytes that are already in memory
//! ```
//!
//! | part of the budget in use | effect |
//! | --- | --- |
//! | over 3/4 | Connections that hold a sixteenth of the budget get no further calls. |
//! | over 7/8 | Only connections that hold less than [`LIGHT_BYTES`] get further calls. |
//! | all | Connections are closed until a sixteenth is free, in the order of [`Rank`]. |
//!
//! Idle connections may keep a sixteenth of the budget. The others count as leaked. They are closed before a call is
//! refused, and before any other connection.
//!
//! A [brief](Span) call is judged without the lasting calls of its connection, so that a client's own watches cannot
//! keep it from renewing a lease or releasing a lock.
//!
//! Nothing waits for this budget. A new connection is always accepted, so that a flood cannot keep other clients out.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The memory of a plaintext connection without calls.
const CONNECTION_BYTES: usize = 26 << 10;
/// A connection that holds less than this is never refused a call.
const LIGHT_BYTES: usize = 256 << 10;
/// How often the bytes in a buffer count. A buffer that has grown may be half empty, and the clients that fill buffers
/// also fill the budgets for large requests and responses.
const BUFFER_WEIGHT: usize = 2;
/// The memory of a frame in h2's queue, however small it is.
const FRAME_BYTES: usize = 300;
/// A connection is idle once it has had no call for this long.
const IDLE_AFTER: Duration = Duration::from_secs(30);
/// After a search has found too few leaked connections, calls are refused without another search for this long.
const SEARCH_PAUSE: Duration = Duration::from_secs(1);

/// The refusal of a call. It holds the size of the budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("etched: too many requests for the server's budget of {0} bytes for connections and calls")]
pub struct OverBudget(usize);

impl From<OverBudget> for tonic::Status {
    fn from(refusal: OverBudget) -> Self {
        Self::resource_exhausted(refusal.to_string())
    }
}

/// How long a call holds its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Span {
    Brief,
    /// The call waits for other clients, as a watch or a lock does.
    Lasting,
}

/// The budget that the client connections of one member share.
#[derive(Debug)]
pub struct ConnectionBudget {
    bytes: usize,
    /// The sum of all accounts that are not closed.
    used: AtomicUsize,
    /// The sum of the closed accounts. Their memory is freed only once their tasks have run.
    closing: AtomicUsize,
    /// The address that held the most when connections were last closed.
    heaviest: Mutex<Option<IpAddr>>,
    /// The earliest time for the next search for leaked connections.
    next_search: Mutex<Instant>,
    /// The accounts by their numbers, which increase.
    accounts: Mutex<BTreeMap<u64, Weak<AccountState>>>,
}

impl ConnectionBudget {
    pub fn new(bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            bytes,
            used: AtomicUsize::new(0),
            closing: AtomicUsize::new(0),
            heaviest: Mutex::default(),
            next_search: Mutex::new(Instant::now()),
            accounts: Mutex::default(),
        })
    }

    /// The bytes in use.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Opens the account of a new connection. `address` is `None` for a Unix socket.
    pub fn open(self: &Arc<Self>, address: Option<IpAddr>) -> Account {
        let mut accounts = self.accounts.lock();
        let number = accounts.last_key_value().map_or(0, |(last, _)| last + 1);
        let usage = Usage {
            fixed: 0,
            calls: 0,
            lasting: 0,
            buffers: 0,
            spare_frames: 0,
            last_call: Instant::now(),
            is_closed: false,
        };
        let state = Arc::new(AccountState {
            budget: Arc::clone(self),
            number,
            address,
            usage: Mutex::new(usage),
            on_close: Notify::new(),
        });
        accounts.insert(number, Arc::downgrade(&state));
        drop(accounts);
        let account = Account(Some(state));
        account.add_fixed(CONNECTION_BYTES);
        account
    }

    /// Closes connections until a sixteenth of the budget is free, so that this search is rare. `cause` has just grown.
    #[cold]
    fn make_room(&self, cause: &AccountState) {
        let ranked = self.rank(cause);
        let heaviest = ranked.iter().max_by_key(|(rank, _)| rank.address_bytes);
        let Some((_, heaviest)) = heaviest else { return };
        *self.heaviest.lock() = heaviest.address;
        self.close_down_to(self.bytes - self.bytes / 16, ranked);
    }

    /// Closes leaked connections until a sixteenth of the budget is left before any call is refused.
    #[cold]
    fn close_leaked(&self, caller: &AccountState) {
        let mut next_search = self.next_search.lock();
        if Instant::now() < *next_search {
            return;
        }
        let mut ranked = self.rank(caller);
        ranked.retain(|(rank, _)| rank.is_leaked);
        let target = self.bytes / 16 * 11;
        if self.close_down_to(target, ranked) < self.bytes / 16 {
            *next_search = Instant::now() + SEARCH_PAUSE;
        }
    }

    /// Returns the open accounts in ascending order. `cause` is left out if it holds little, because it may be a client
    /// that reconnects during a flood.
    fn rank(&self, cause: &AccountState) -> Vec<(Rank, Arc<AccountState>)> {
        let accounts: Vec<_> = self.accounts.lock().values().filter_map(Weak::upgrade).collect();
        let now = Instant::now();
        let mut by_address = BTreeMap::new();
        let mut ranked = Vec::new();
        for account in accounts {
            let usage = *account.usage.lock();
            if usage.is_closed {
                continue;
            }
            *by_address.entry(account.address).or_insert(0) += usage.total();
            let is_cause = account.number == cause.number;
            if !is_cause || usage.total() >= LIGHT_BYTES {
                let rank = Rank {
                    is_leaked: false,
                    address_bytes: 0,
                    large_buffers: Some(usage.buffers).filter(|bytes| *bytes >= LIGHT_BYTES),
                    is_idle: !is_cause && usage.calls == 0 && now - usage.last_call >= IDLE_AFTER,
                    number: account.number,
                };
                ranked.push((rank, account));
            }
        }
        for (rank, account) in &mut ranked {
            rank.address_bytes = by_address[&account.address];
        }
        ranked.sort_unstable_by_key(|(rank, _)| *rank);
        let mut idle_bytes = 0;
        for (rank, account) in ranked.iter_mut().filter(|(rank, _)| rank.is_idle) {
            idle_bytes += account.usage.lock().total();
            rank.is_leaked = idle_bytes > self.bytes / 16;
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked
    }

    /// Closes the last of `ranked` until at most `target` bytes are in use. Returns the bytes that they held.
    fn close_down_to(&self, target: usize, mut ranked: Vec<(Rank, Arc<AccountState>)>) -> usize {
        let address = ranked.last().and_then(|(_, account)| account.address);
        let mut closed = 0;
        let mut bytes = 0;
        while self.used() > target
            && let Some((_, account)) = ranked.pop()
        {
            bytes += account.usage.lock().total();
            account.close();
            closed += 1;
        }
        if closed > 0 {
            self.log_closed(closed, address);
        }
        bytes
    }

    /// Whether closed connections still hold much memory, and `address` was the cause.
    fn is_flooded_from(&self, address: Option<IpAddr>) -> bool {
        self.closing.load(Ordering::Relaxed) > self.bytes / 16 && *self.heaviest.lock() == address
    }

    fn log_closed(&self, closed: usize, address: Option<IpAddr>) {
        tracing::warn!(
            closed,
            "remote-addr" = address.map(|address| address.to_string()),
            "budget-bytes" = self.bytes,
            "closed client connections that exceeded the memory budget for connections and calls"
        );
    }
}

/// The connection with the highest rank is closed first. The fields are compared in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The connection is idle, and not among the lowest in rank that fit into a sixteenth of the budget.
    is_leaked: bool,
    /// What all connections from the same IP address hold.
    address_bytes: usize,
    /// The client has left this much unread or incomplete.
    large_buffers: Option<usize>,
    is_idle: bool,
    /// The newest goes first, so that a flood does not displace established clients.
    number: u64,
}

#[derive(Debug, Clone, Copy)]
struct Usage {
    fixed: usize,
    calls: usize,
    /// The part of `calls` that lasting calls hold.
    lasting: usize,
    buffers: usize,
    /// The empty slots in h2's queue of frames, which never shrinks.
    spare_frames: usize,
    last_call: Instant,
    /// A closed account no longer counts, because its connection is about to be dropped.
    is_closed: bool,
}

impl Usage {
    const fn total(&self) -> usize {
        self.fixed + self.calls + BUFFER_WEIGHT * self.buffers + self.spare_frames * FRAME_BYTES
    }

    /// The part of the total that is due to lasting calls.
    const fn lasting_total(&self) -> usize {
        self.lasting + self.spare_frames * FRAME_BYTES
    }
}

#[derive(Debug)]
struct AccountState {
    budget: Arc<ConnectionBudget>,
    number: u64,
    address: Option<IpAddr>,
    usage: Mutex<Usage>,
    on_close: Notify,
}

impl AccountState {
    fn update(&self, change: impl FnOnce(&mut Usage)) {
        let mut usage = self.usage.lock();
        let before = usage.total();
        let calls_before = usage.calls;
        change(&mut usage);
        let Usage { is_closed, buffers, calls, .. } = *usage;
        let sum = if is_closed { &self.budget.closing } else { &self.budget.used };
        let Some(growth) = usage.total().checked_sub(before) else {
            sum.fetch_sub(before - usage.total(), Ordering::Relaxed);
            return;
        };
        let sum = sum.fetch_add(growth, Ordering::Relaxed) + growth;
        drop(usage);
        if is_closed || sum <= self.budget.bytes {
            return;
        }
        // Hundreds of tasks may each fill a buffer before a closed connection has its turn. Only the running task can
        // free memory at once.
        let is_large = buffers >= LIGHT_BYTES || calls >= calls_before + LIGHT_BYTES;
        if is_large && self.budget.is_flooded_from(self.address) {
            self.close();
            self.budget.log_closed(1, self.address);
        } else {
            self.budget.make_room(self);
        }
    }

    fn close(&self) {
        let mut usage = self.usage.lock();
        if !std::mem::replace(&mut usage.is_closed, true) {
            self.budget.used.fetch_sub(usage.total(), Ordering::Relaxed);
            self.budget.closing.fetch_add(usage.total(), Ordering::Relaxed);
            self.on_close.notify_one();
        }
    }

    fn admits(&self, span: Span, bytes: usize) -> bool {
        let budget = self.budget.bytes;
        let own = || {
            let usage = self.usage.lock();
            let ignored = if span == Span::Brief { usage.lasting_total() } else { 0 };
            usage.total() - ignored + bytes
        };
        let fits = || {
            let used = self.budget.used() + bytes;
            used <= budget / 4 * 3
                || own() < LIGHT_BYTES
                || used <= budget / 8 * 7 && own() < budget / 16
        };
        // One call may need a quarter at most, because its copies are not all counted.
        if bytes > budget / 4 {
            return false;
        }
        fits() || {
            self.budget.close_leaked(self);
            fits()
        }
    }
}

impl Drop for AccountState {
    fn drop(&mut self) {
        self.update(|usage| {
            usage.fixed = 0;
            usage.spare_frames = 0;
        });
        self.budget.accounts.lock().remove(&self.number);
    }
}

/// What one connection holds. Clones share the account. The default belongs to no budget, and counts nothing.
#[derive(Debug, Clone, Default)]
pub struct Account(Option<Arc<AccountState>>);

impl Account {
    /// Counts memory that the connection holds until it ends.
    pub fn add_fixed(&self, bytes: usize) {
        self.update(|usage| usage.fixed += bytes);
    }

    /// Counts memory that a call is about to use.
    ///
    /// # Errors
    /// The call must be refused.
    pub fn admit(&self, span: Span, bytes: usize) -> Result<Charge, OverBudget> {
        self.check(span, bytes)?;
        Ok(self.charge(Kind::Call(span), bytes))
    }

    /// Returns an empty charge for a queue or for watchers, which an admitted stream keeps until it ends.
    pub fn queue(&self) -> Charge {
        self.charge(Kind::Call(Span::Lasting), 0)
    }

    /// Counts bytes that are already in memory. They cannot be refused, but they can get the connection closed.
    pub fn buffer(&self, bytes: usize) -> Charge {
        self.charge(Kind::Buffer, bytes)
    }

    /// Whether the connection is about to be dropped. A task that holds much memory for it should end now, because
    /// many other tasks may run first.
    pub fn is_closed(&self) -> bool {
        self.0.as_ref().is_some_and(|state| state.usage.lock().is_closed)
    }

    /// Completes when the connection must be dropped. Only one task may wait for this.
    pub async fn closed(&self) {
        match &self.0 {
            Some(state) => state.on_close.notified().await,
            None => std::future::pending().await,
        }
    }

    fn check(&self, span: Span, bytes: usize) -> Result<(), OverBudget> {
        match &self.0 {
            Some(state) if !state.admits(span, bytes) => Err(OverBudget(state.budget.bytes)),
            _ => Ok(()),
        }
    }

    fn charge(&self, kind: Kind, bytes: usize) -> Charge {
        let mut charge = Charge { account: self.clone(), kind, bytes: 0 };
        charge.resize(bytes);
        charge
    }

    fn update(&self, change: impl FnOnce(&mut Usage)) {
        if let Some(state) = &self.0 {
            state.update(change);
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
enum Kind {
    Call(Span),
    #[default]
    Buffer,
    /// A buffer that also takes a slot in h2's queue. Its size is fixed.
    Frame,
}

/// Bytes that count for an account until this is dropped.
#[derive(Debug, Default)]
pub struct Charge {
    account: Account,
    kind: Kind,
    bytes: usize,
}

impl Charge {
    pub fn resize(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if before == bytes {
            return;
        }
        self.account.update(|usage| match self.kind {
            Kind::Buffer => usage.buffers = usage.buffers + bytes - before,
            Kind::Frame => {
                usage.buffers = usage.buffers + bytes - before;
                usage.spare_frames =
                    usage.spare_frames.saturating_add_signed(if bytes == 0 { 1 } else { -1 });
            }
            Kind::Call(span) => {
                usage.calls = usage.calls + bytes - before;
                if span == Span::Lasting {
                    usage.lasting = usage.lasting + bytes - before;
                }
                if usage.calls == 0 {
                    usage.last_call = Instant::now();
                }
            }
        });
    }

    /// Resizes the charge for memory that a lasting call is about to use.
    ///
    /// # Errors
    /// A new call would be refused the additional bytes. The charge then keeps its size.
    pub fn try_resize(&mut self, bytes: usize) -> Result<(), OverBudget> {
        if bytes > self.bytes {
            self.account.check(Span::Lasting, bytes - self.bytes)?;
        }
        self.resize(bytes);
        Ok(())
    }

    /// Resizes the charge for a buffer that never shrinks.
    pub fn grow_to(&mut self, bytes: usize) {
        self.resize(bytes.max(self.bytes));
    }

    pub(crate) const fn account(&self) -> &Account {
        &self.account
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// Part of a response, which counts until the HTTP library has written it.
#[derive(Debug)]
pub struct Unsent {
    data: Bytes,
    _charge: Charge,
}

impl Unsent {
    /// `overhead` is the memory that the library needs to queue the data.
    pub fn new(account: &Account, data: Bytes, overhead: usize) -> Self {
        Self { _charge: account.buffer(data.len() + overhead), data }
    }

    /// A frame of an HTTP/2 stream. Its slot in the library's queue counts until the connection ends.
    pub(crate) fn frame(account: &Account, data: Bytes) -> Self {
        Self { _charge: account.charge(Kind::Frame, data.len() + FRAME_BYTES), data }
    }
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Buf for Unsent {
    fn remaining(&self) -> usize {
        self.data.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.data
    }

    fn advance(&mut self, count: usize) {
        self.data.advance(count);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const MIB: usize = 1 << 20;

    fn open(budget: &Arc<ConnectionBudget>, host: u8) -> Account {
        budget.open(Some(IpAddr::from([127, 0, 0, host])))
    }

    fn fill(account: &Account) -> Vec<Charge> {
        std::iter::from_fn(|| account.admit(Span::Lasting, 8 << 10).ok()).collect()
    }

    #[test]
    fn calls_of_heavy_connections_are_refused_first_and_nothing_is_closed() {
        let budget = ConnectionBudget::new(64 * MIB);
        let accounts = [1; 6].map(|host| open(&budget, host));
        let calls = accounts.each_ref().map(fill);
        let mebibytes = calls.each_ref().map(|calls| (calls.len() + 32) / 128);
        assert_eq!(mebibytes, [48, 4, 4, 0, 0, 0]);
        assert!(calls[5].len() > 20);
        assert!(!accounts.iter().any(Account::is_closed));
        drop((calls, accounts));
        assert_eq!(budget.used(), 0);
        assert!(budget.accounts.lock().is_empty());
    }

    #[test]
    fn connection_full_of_lasting_calls_gets_a_few_brief_ones() {
        let budget = ConnectionBudget::new(64 * MIB);
        let account = open(&budget, 1);
        let _watches = fill(&account);
        let brief: Vec<_> =
            std::iter::from_fn(|| account.admit(Span::Brief, 8 << 10).ok()).collect();
        assert_eq!(brief.len().div_ceil(128), 4, "mebibytes of brief calls");
    }

    #[test]
    fn longest_queue_of_frames_counts_until_the_connection_ends() {
        let budget = ConnectionBudget::new(64 * MIB);
        let account = open(&budget, 1);
        for count in [1000, 20_000, 10] {
            let frame = || Unsent::frame(&account, Bytes::new());
            drop(std::iter::repeat_with(frame).take(count).collect::<Vec<_>>());
        }
        assert_eq!(budget.used(), CONNECTION_BYTES + 20_000 * FRAME_BYTES);
        let watches = fill(&account);
        assert!(account.admit(Span::Brief, 8 << 10).is_ok());
        drop((watches, account));
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn unread_buffers_close_their_own_connection() {
        let budget = ConnectionBudget::new(64 * MIB);
        let [silent, busy, quiet] = [1; 3].map(|host| open(&budget, host));
        let _calls = busy.admit(Span::Brief, 16 * MIB).expect("the budget is empty");
        let _unread = silent.buffer(23 * MIB + MIB / 2);
        assert!(!silent.is_closed());
        let _response = quiet.buffer(MIB);
        assert_eq!([&silent, &busy, &quiet].map(Account::is_closed), [true, false, false]);
    }

    #[test]
    fn large_buffer_closes_its_own_connection_until_closed_ones_are_freed() {
        let budget = ConnectionBudget::new(64 * MIB);
        let [first, second, third, fourth] = [1; 4].map(|host| open(&budget, host));
        let first_unread = first.buffer(20 * MIB);
        let _second_unread = second.buffer(19 * MIB);
        let third_unread = third.buffer(13 * MIB);
        assert_eq!([&first, &second, &third].map(Account::is_closed), [true, false, true]);
        drop((first_unread, third_unread));
        let _fourth_unread = fourth.buffer(13 * MIB);
        assert_eq!([&second, &fourth].map(Account::is_closed), [true, false]);
    }

    #[test]
    fn large_buffer_from_another_address_does_not_close_its_connection() {
        let budget = ConnectionBudget::new(64 * MIB);
        let [first, second, other] = [1, 1, 2].map(|host| open(&budget, host));
        let _unread = [first.buffer(20 * MIB), second.buffer(19 * MIB), other.buffer(13 * MIB)];
        assert_eq!([&first, &second, &other].map(Account::is_closed), [true, true, false]);
    }

    #[test]
    fn flood_of_connections_spares_other_addresses_and_established_clients() {
        let budget = ConnectionBudget::new(8 * MIB);
        let established = open(&budget, 1);
        let mut flood: Vec<_> = (0..1000).map(|_| open(&budget, 1)).collect();
        let other = open(&budget, 2);
        flood.extend((0..1000).map(|_| open(&budget, 1)));
        assert!(budget.used() <= 8 * MIB);
        assert!(!established.is_closed() && !other.is_closed() && !flood[1999].is_closed());
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_make_room_for_new_ones() {
        let budget = ConnectionBudget::new(8 * MIB);
        let leaked: Vec<_> = (0..300).map(|_| open(&budget, 1)).collect();
        let _stream = leaked[299].admit(Span::Lasting, 1).expect("the connection holds little");
        tokio::time::advance(IDLE_AFTER).await;
        drop(leaked[298].admit(Span::Brief, 1));
        let new: Vec<_> = (0..200).map(|_| open(&budget, 1)).collect();
        assert!(!new.iter().chain(&leaked[298..]).any(Account::is_closed));
        leaked[297].closed().await;
    }

    /// Opens `count` connections, spread over the addresses in `hosts`, and lets them become idle.
    async fn idle(budget: &Arc<ConnectionBudget>, hosts: Range<u8>, count: usize) -> Vec<Account> {
        let accounts = hosts.cycle().take(count).map(|host| open(budget, host)).collect();
        tokio::time::advance(IDLE_AFTER).await;
        accounts
    }

    #[tokio::test(start_paused = true)]
    async fn leaked_connections_are_closed_before_a_call_is_refused() {
        let budget = ConnectionBudget::new(16 * MIB);
        let [healthy, pooled] = [1, 2].map(|host| open(&budget, host));
        let _leaked = idle(&budget, 3..4, 600).await;
        let _first = healthy.admit(Span::Brief, MIB).expect("leaked connections make room");
        assert!(fill(&healthy).len() * (8 << 10) > 9 * MIB);
        assert!(!healthy.is_closed() && !pooled.is_closed());
    }

    #[tokio::test(start_paused = true)]
    async fn greedy_client_does_not_displace_a_few_idle_connections() {
        let budget = ConnectionBudget::new(16 * MIB);
        let pool = idle(&budget, 1..2, 39).await;
        let _calls = fill(&open(&budget, 2));
        assert!(!pool.iter().any(Account::is_closed));
    }

    #[tokio::test(start_paused = true)]
    async fn call_that_can_never_fit_closes_nothing() {
        let budget = ConnectionBudget::new(16 * MIB);
        let leaked = idle(&budget, 1..2, 600).await;
        assert!(open(&budget, 2).admit(Span::Brief, 5 * MIB).is_err());
        assert!(!leaked.iter().any(Account::is_closed));
    }

    #[tokio::test(start_paused = true)]
    async fn search_for_leaked_connections_pauses_after_it_has_found_none() {
        let budget = ConnectionBudget::new(16 * MIB);
        let _leaked: Vec<_> = (0..600).map(|_| open(&budget, 1)).collect();
        let healthy = open(&budget, 2);
        for (wait, is_admitted) in [
            (IDLE_AFTER.saturating_sub(SEARCH_PAUSE / 2), false),
            (SEARCH_PAUSE / 2, false),
            (SEARCH_PAUSE / 2, true),
        ] {
            tokio::time::advance(wait).await;
            assert_eq!(healthy.admit(Span::Brief, MIB).is_ok(), is_admitted);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn leak_from_many_addresses_goes_before_the_heaviest_client() {
        let budget = ConnectionBudget::new(16 * MIB);
        let healthy = open(&budget, 1);
        let _watches = healthy.admit(Span::Lasting, MIB).expect("the budget is empty");
        let _response = healthy.buffer(LIGHT_BYTES);
        let leaked = idle(&budget, 2..52, 500).await;
        let new = idle(&budget, 2..52, 200).await;
        assert!(leaked.iter().any(Account::is_closed));
        assert!(!healthy.is_closed() && !new.iter().any(Account::is_closed));
    }

    #[tokio::test(start_paused = true)]
    async fn flood_spares_idle_connections_and_large_responses_of_other_addresses() {
        let budget = ConnectionBudget::new(16 * MIB);
        let pool = idle(&budget, 1..2, 39).await;
        let reader = open(&budget, 2);
        let _response = reader.buffer(MIB);
        let _flood: Vec<_> = (0..1000).map(|_| open(&budget, 3)).collect();
        assert!(!reader.is_closed() && !pool.iter().any(Account::is_closed));
    }
}
