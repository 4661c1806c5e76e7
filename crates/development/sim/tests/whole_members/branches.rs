//! Counts rare branches of the product by the messages that they log, so that a long run fails if it no longer reaches
//! one. Only messages on the thread of the run are counted.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Once;

use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

/// A run with at least this many seeds must reach all its branches. List only branches that at least one seed in
/// a hundred reaches, so that a miss by chance has a probability below one in a hundred million.
pub(crate) const LONG_RUN_SEEDS: u64 = 2000;

pub(crate) const STARVED_LEADER_RESIGNS: &str = "too little processor time: handing leadership";
pub(crate) const CUT_OFF_LEADER_RESIGNS: &str = "(check the MTU): handing leadership";

/// The rare branches of the mixed profile. Each is a part of a log message.
pub(crate) const MIXED: &[&str] = &[
    STARVED_LEADER_RESIGNS,
    CUT_OFF_LEADER_RESIGNS,
    "the WAL disk has not responded",
    "the database disk has made no progress",
    "the disk is full; raising alarm NOSPACE",
    "the disk has no room for deletions",
    "dropped entries of the leader",
    "the leader has closed its connections",
    "resubmitting proposals",
    "found conflict at index",
    "fast-forwarded commit to snapshot",
    "ignored snapshot",
];

/// The rare branches of the membership profile.
pub(crate) const MEMBERSHIP: &[&str] = &[
    "no voter would be left",
    "Validation on configuration change failed",
    "fast-forwarded commit to vote request",
    "found conflict at index",
    "built the database from a received snapshot",
];

/// The rare branches that the clients of the API reach.
pub(crate) const CLIENTS: &[&str] =
    &["resubmitting proposals", "found conflict at index", "restarting the member from it"];

/// The rare branches that operators reach.
pub(crate) const OPERATORS: &[&str] = &[
    "repaired this member with the database of another member",
    "a quorum agrees with this one",
    "another member has different leases",
    "a cluster with another history runs",
    "this member has an older copy of its data",
    "all members were rolled back",
    "replaced this member: it joins again",
    "this learner has caught up",
    "rejecting promote learner",
    "leadership transfer finished",
];

thread_local! {
    /// The messages that were logged on this thread.
    static MESSAGES: RefCell<BTreeSet<String>> = RefCell::default();
}

/// Starts counting the messages of a run. Earlier messages of this thread are dropped, so that a repetition of a seed
/// behaves like its first run.
pub(crate) fn listen() {
    MESSAGES.take();
    static LISTENS: Once = Once::new();
    LISTENS.call_once(|| {
        tracing::subscriber::set_global_default(Counter).expect("tests have no other subscriber");
    });
}

/// Returns whether this thread has logged a message that contains `branch`.
pub(crate) fn is_reached(branch: &str) -> bool {
    MESSAGES.with_borrow(|messages| messages.iter().any(|message| message.contains(branch)))
}

struct Counter;

impl Subscriber for Counter {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            if field.name() == "message" {
                let message = format!("{value:?}");
                // A member can still log while its thread's variables are being dropped.
                let _ = MESSAGES.try_with(|all| all.borrow_mut().insert(message));
            }
        });
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        unreachable!("spans are disabled")
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
