//! Measures the work of each part of a member. The allocator counts allocations, and the disk counts WAL writes and
//! syncs.
//!
//! The parts of a member run one at a time on the test's thread, and all work is charged to the part that is running.
//! The work of other threads is not counted.

use std::cell::Cell;

use etched_fuzz::heap::{self, Allocated};

/// The part of the member that work is charged to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Account {
    /// The client, the simulated disk, the test itself.
    Uncharged,
    Network,
    Raft,
}

/// The bytes written to the WAL, and the number of WAL syncs.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Logged {
    pub(super) bytes: u64,
    pub(super) syncs: u64,
}

thread_local! {
    static CHARGED: Cell<Account> = const { Cell::new(Account::Uncharged) };
    /// The thread's allocation totals when the current account was last charged or switched.
    static SETTLED: Cell<Allocated> = const { Cell::new(Allocated { calls: 0, bytes: 0 }) };
    static NETWORK: Cell<Allocated> = const { Cell::new(Allocated { calls: 0, bytes: 0 }) };
    static RAFT: Cell<Allocated> = const { Cell::new(Allocated { calls: 0, bytes: 0 }) };
    static LOG: Cell<Logged> = const { Cell::new(Logged { bytes: 0, syncs: 0 }) };
}

/// Runs `work` and charges it to `account`.
pub(super) fn charge<T>(account: Account, work: impl FnOnce() -> T) -> T {
    settle();
    let before = CHARGED.replace(account);
    let result = work();
    settle();
    CHARGED.set(before);
    result
}

/// All allocations of `account`.
pub(super) fn allocated(account: Account) -> Allocated {
    settle();
    match account {
        Account::Uncharged => Allocated::default(),
        Account::Network => NETWORK.get(),
        Account::Raft => RAFT.get(),
    }
}

/// Returns the totals of this thread's WAL writes and syncs.
pub(super) fn logged() -> Logged {
    LOG.get()
}

/// Counts a WAL write or sync.
pub(super) fn log(bytes: u64, syncs: u64) {
    let before = LOG.get();
    LOG.set(Logged { bytes: before.bytes + bytes, syncs: before.syncs + syncs });
}

/// Charges the allocations since the last call to the current account.
fn settle() {
    let now = heap::allocated();
    let before = SETTLED.replace(now);
    let account = match CHARGED.get() {
        Account::Uncharged => return,
        Account::Network => &NETWORK,
        Account::Raft => &RAFT,
    };
    let sum = account.get();
    account.set(Allocated {
        calls: sum.calls + now.calls - before.calls,
        bytes: sum.bytes + now.bytes - before.bytes,
    });
}
