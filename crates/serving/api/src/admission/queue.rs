//! A fair queue that serves callers in turn, weighted by the cost of their requests.
//!
//! Requests from one caller stay in order. Each caller's first waiting request is tagged with its virtual finish time:
//! when it would complete if all callers shared the capacity equally. The lowest tag is served first. A cheap request
//! from a quiet caller therefore overtakes a busy caller's backlog. An expensive request is not starved, because
//! virtual time keeps advancing.
//!
//! A request passes through three states: waiting, admitted and running. It starts running only after all earlier
//! requests from the same caller have started, so the order does not depend on which task wakes first. This module uses
//! no lock and no clock.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::task::Waker;

use etched_net::origin::CallerId;

/// The capacity and work that a request needs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Demand {
    /// The capacity that the request occupies while it runs.
    pub(crate) size: usize,
    /// The request's work, in bytes or their equivalent. This determines the queue order.
    pub(crate) cost: usize,
    /// Whether the request is a write that adds data to the store.
    pub(crate) adds_data: bool,
}

impl Demand {
    /// Creates a demand whose size and cost are both `bytes`.
    pub(crate) const fn from_bytes(bytes: usize) -> Self {
        Self { size: bytes, cost: bytes, adds_data: false }
    }
}

/// The capacity occupied by admitted and running requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Usage {
    pub(crate) total: usize,
    pub(crate) by_caller: usize,
}

/// The policy's decision on the next request in the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AdmissionDecision {
    Admit,
    /// The request keeps waiting, and the next caller is tried.
    Skip,
    /// The request keeps waiting, and blocks all requests behind it.
    Stop,
}

/// Decides how much may run at the same time.
pub(crate) trait AdmissionPolicy: Send + 'static {
    fn decide(&mut self, demand: Demand, used: Usage) -> AdmissionDecision;

    /// Whether a request may run immediately without using capacity. Called only if the request's caller has no waiting
    /// requests. `running` is the number of requests that this caller has in progress.
    fn is_exempt(&self, _demand: Demand, _running: usize) -> bool {
        false
    }
}

/// The capacity granted to an admitted request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Admission {
    pub(super) size: usize,
    /// Whether no capacity was in use when the request was admitted.
    pub(super) was_idle: bool,
}

#[derive(Debug)]
struct Request {
    ticket: u64,
    demand: Demand,
    waker: Option<Waker>,
    admission: Option<Admission>,
}

/// The state of one caller. It is removed when the caller has no requests left.
#[derive(Debug, Default)]
struct Caller {
    /// The caller's admitted requests, followed by its waiting requests.
    requests: VecDeque<Request>,
    admitted: usize,
    running: usize,
    used: usize,
    /// The virtual time at which the caller's admitted requests finish.
    virtual_finish: u64,
    /// The caller's key in [`FairQueue::next`].
    position: Option<Position>,
}

/// A caller's position in the queue: the virtual finish time and sequence number of its first waiting request, and the
/// caller's ID.
type Position = (u64, u64, CallerId);

/// A weighted fair queue. The module documentation describes the order of service.
#[derive(Debug)]
pub(super) struct FairQueue<R> {
    pub(super) policy: R,
    callers: HashMap<CallerId, Caller>,
    next: BTreeSet<Position>,
    virtual_time: u64,
    used: usize,
    waiting: usize,
    last_ticket: u64,
}

impl<R: AdmissionPolicy> FairQueue<R> {
    pub(super) fn new(policy: R) -> Self {
        let (callers, next) = Default::default();
        Self { policy, callers, next, virtual_time: 0, used: 0, waiting: 0, last_ticket: 0 }
    }

    /// Number of requests that wait.
    pub(super) const fn waiting(&self) -> usize {
        self.waiting
    }

    pub(super) fn used(&self, id: CallerId) -> Usage {
        Usage { total: self.used, by_caller: self.callers.get(&id).map_or(0, |caller| caller.used) }
    }

    pub(super) fn waiting_by_caller(&self, id: CallerId) -> usize {
        self.callers.get(&id).map_or(0, |caller| caller.requests.len())
    }

    /// Starts a request immediately, unless it would overtake another request or the policy does not admit it.
    pub(super) fn try_run(&mut self, id: CallerId, demand: Demand) -> Option<Admission> {
        let existing = self.callers.get(&id);
        if existing.is_some_and(|caller| !caller.requests.is_empty()) {
            return None;
        }
        let (running, by_caller) = existing.map_or((0, 0), |caller| (caller.running, caller.used));
        let used = Usage { total: self.used, by_caller };
        if self.policy.is_exempt(demand, running) {
            Some(self.run(id, 0))
        } else if self.next.is_empty()
            && self.policy.decide(demand, used) == AdmissionDecision::Admit
        {
            Some(self.run(id, demand.size))
        } else {
            None
        }
    }

    /// Starts a request regardless of the policy.
    pub(super) fn run(&mut self, id: CallerId, size: usize) -> Admission {
        let admission = Admission { size, was_idle: self.used == 0 };
        let caller = self.callers.entry(id).or_default();
        caller.running += 1;
        caller.used += size;
        self.used += size;
        admission
    }

    /// Adds a request. Returns its number.
    pub(super) fn push(&mut self, id: CallerId, demand: Demand) -> u64 {
        self.last_ticket += 1;
        self.waiting += 1;
        let request = Request { ticket: self.last_ticket, demand, waker: None, admission: None };
        self.callers.entry(id).or_default().requests.push_back(request);
        self.update(id);
        self.admit();
        self.last_ticket
    }

    /// Starts a request if it has been admitted and no earlier request from the same caller is still queued. Otherwise
    /// registers `waker`, which is woken when the request may be able to start.
    pub(super) fn poll(&mut self, id: CallerId, ticket: u64, waker: &Waker) -> Option<Admission> {
        let (caller, index) = self.find(id, ticket);
        let Some(admission) = caller.requests[index].admission.filter(|_| index == 0) else {
            caller.requests[index].waker = Some(waker.clone());
            return None;
        };
        caller.requests.pop_front();
        caller.admitted -= 1;
        caller.running += 1;
        caller.wake_first();
        Some(admission)
    }

    /// Removes a request that has not started yet.
    pub(super) fn cancel(&mut self, id: CallerId, ticket: u64) {
        let (caller, index) = self.find(id, ticket);
        let request = caller.requests.remove(index).expect("`find` returns a valid index");
        if let Some(admission) = request.admission {
            caller.admitted -= 1;
            caller.running += 1;
            caller.wake_first();
            return self.release(id, admission.size);
        }
        if let Some(position) = caller.position.take_if(|position| position.1 == ticket) {
            self.next.remove(&position);
        }
        self.waiting -= 1;
        self.update(id);
        self.admit();
    }

    /// Changes the size of a running request.
    pub(super) fn resize(&mut self, id: CallerId, from: usize, to: usize) {
        let caller =
            self.callers.get_mut(&id).expect("a caller with a running request is registered");
        caller.used = caller.used - from + to;
        self.used = self.used - from + to;
        self.admit();
    }

    /// Adds to the cost of a running request, once its actual work is known.
    pub(super) fn charge(&mut self, id: CallerId, cost: usize) {
        let callers = self.callers.len() as u64;
        let caller =
            self.callers.get_mut(&id).expect("a caller with a running request is registered");
        caller.virtual_finish = caller.virtual_finish.max(self.virtual_time) + cost as u64;
        self.virtual_time += cost as u64 / callers;
    }

    /// Ends a running request.
    pub(super) fn release(&mut self, id: CallerId, size: usize) {
        let caller =
            self.callers.get_mut(&id).expect("a caller with a running request is registered");
        caller.running -= 1;
        caller.used -= size;
        self.used -= size;
        self.update(id);
        self.admit();
    }

    /// Admits requests for as long as the policy allows.
    pub(super) fn admit(&mut self) {
        while let Some(position @ (tag, _, id)) = self.choose() {
            self.next.remove(&position);
            let callers = self.next.len() as u64 + 1;
            let caller =
                self.callers.get_mut(&id).expect("a caller with a waiting request is registered");
            let request = &mut caller.requests[caller.admitted];
            let Demand { size, cost, .. } = request.demand;
            request.admission = Some(Admission { size, was_idle: self.used == 0 });
            if let Some(waker) = request.waker.take() {
                waker.wake();
            }
            caller.admitted += 1;
            caller.used += size;
            caller.virtual_finish = caller.virtual_finish.max(tag);
            caller.position = None;
            self.used += size;
            self.waiting -= 1;
            self.virtual_time += (cost as u64).div_ceil(callers);
            self.update(id);
        }
    }

    fn choose(&mut self) -> Option<Position> {
        for position in &self.next {
            let caller = &self.callers[&position.2];
            let used = Usage { total: self.used, by_caller: caller.used };
            match self.policy.decide(caller.requests[caller.admitted].demand, used) {
                AdmissionDecision::Admit => return Some(*position),
                AdmissionDecision::Skip => {}
                AdmissionDecision::Stop => break,
            }
        }
        None
    }

    /// Computes the virtual finish time of the caller's first waiting request, if it has none yet. Removes the caller
    /// if it has no requests left.
    fn update(&mut self, id: CallerId) {
        let caller = self.callers.get_mut(&id).expect("the caller is still registered");
        match caller.requests.get(caller.admitted) {
            Some(request) if caller.position.is_none() => {
                let tag = caller.virtual_finish.max(self.virtual_time) + request.demand.cost as u64;
                self.next.insert(*caller.position.insert((tag, request.ticket, id)));
            }
            None if caller.admitted + caller.running == 0 => drop(self.callers.remove(&id)),
            _ => {}
        }
    }

    fn find(&mut self, id: CallerId, ticket: u64) -> (&mut Caller, usize) {
        let caller =
            self.callers.get_mut(&id).expect("a caller with a queued request is registered");
        let index = caller.requests.binary_search_by_key(&ticket, |request| request.ticket);
        (caller, index.expect("the request is queued"))
    }
}

impl Caller {
    /// Wakes the caller's first queued request if it has been admitted. Its task may have polled it while an earlier
    /// request was still ahead of it.
    fn wake_first(&mut self) {
        let first = self.requests.front_mut().filter(|request| request.admission.is_some());
        if let Some(waker) = first.and_then(|request| request.waker.take()) {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A policy that admits this many requests at a time.
    struct ConcurrencyLimit(usize);

    impl AdmissionPolicy for ConcurrencyLimit {
        fn decide(&mut self, _: Demand, used: Usage) -> AdmissionDecision {
            if used.total < self.0 { AdmissionDecision::Admit } else { AdmissionDecision::Stop }
        }
    }

    /// A queue that runs one request at a time, with the caller ID and number of each queued request.
    struct TestQueue(FairQueue<ConcurrencyLimit>, Vec<(u64, u64)>);

    impl TestQueue {
        fn new() -> Self {
            Self(FairQueue::new(ConcurrencyLimit(0)), Vec::new())
        }

        fn push(&mut self, caller: u64, cost: usize, count: usize) {
            for _ in 0..count {
                let demand = Demand { size: 1, ..Demand::from_bytes(cost) };
                self.1.push((caller, self.0.push(CallerId::Connection(caller), demand)));
            }
        }

        /// Runs the next request to its end, and returns its caller.
        fn serve(&mut self) -> u64 {
            self.0.policy.0 = 1;
            self.0.admit();
            self.0.policy.0 = 0;
            let is_admitted = |(caller, ticket): &(u64, u64)| {
                self.0.poll(CallerId::Connection(*caller), *ticket, Waker::noop()).is_some()
            };
            let index = self.1.iter().position(is_admitted).expect("a request is admitted");
            let (caller, _) = self.1.remove(index);
            self.0.release(CallerId::Connection(caller), 1);
            caller
        }
    }

    #[test]
    fn quiet_caller_is_not_starved_by_busy_callers() {
        for (callers, requests_each) in [(2, 100), (200, 1)] {
            let mut queue = TestQueue::new();
            (1..=callers).for_each(|caller| queue.push(caller, 1 << 20, requests_each));
            for _ in 0..20 {
                assert_ne!(queue.serve(), 0);
                queue.push(0, 100, 1);
                let served = [queue.serve(), queue.serve(), queue.serve()];
                assert!(served.contains(&0), "{served:?}");
            }
        }
    }

    #[test]
    fn busy_callers_are_scheduled_by_cost_rather_than_request_count() {
        let mut queue = TestQueue::new();
        queue.push(1, 1000, 100);
        queue.push(2, 100, 1000);
        let expensive = (0..110).filter(|_| queue.serve() == 1).count();
        assert!((9..=11).contains(&expensive), "{expensive}");
    }

    #[test]
    fn expensive_request_is_not_starved_by_short_lived_callers() {
        let mut queue = TestQueue::new();
        queue.push(0, 1000, 1);
        let overtakers = (1..100).take_while(|caller| {
            queue.push(*caller, 100, 1);
            queue.serve() != 0
        });
        assert!((5..=20).contains(&overtakers.count()));
    }

    #[test]
    fn requests_of_a_caller_start_in_order_regardless_of_poll_order() {
        let mut queue = FairQueue::new(ConcurrencyLimit(0));
        let id = CallerId::User(1);
        let [first, second, third] = [1; 3].map(|size| queue.push(id, Demand::from_bytes(size)));
        queue.policy.0 = 10;
        queue.admit();
        assert!(queue.try_run(id, Demand::from_bytes(1)).is_none());
        assert!(queue.poll(id, third, Waker::noop()).is_none());
        assert!(queue.poll(id, first, Waker::noop()).is_some());
        queue.cancel(id, second);
        assert!(queue.poll(id, third, Waker::noop()).is_some());
    }

    #[test]
    fn cancelled_requests_leave_no_state() {
        let mut queue = FairQueue::new(ConcurrencyLimit(1));
        let id = CallerId::User(1);
        let [admitted, next, last] = [1; 3].map(|size| queue.push(id, Demand::from_bytes(size)));
        for ticket in [next, admitted, last] {
            queue.cancel(id, ticket);
        }
        assert!(queue.callers.is_empty() && queue.next.is_empty());
        assert_eq!((queue.used, queue.waiting), (0, 0));
    }
}
