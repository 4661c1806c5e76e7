//! The watch hub, which tracks all watchers and the undelivered events of each stream.
//!
//! ```text
//! apply ── notify(records) ──> Hub ──> Outbox of each affected stream ───> poll_responses (caller)
//!                               ^                     │ full                      │ capacity freed
//!                               │                     v                           v
//!                            CatchUp::run <── unsynced watchers: started at a past revision, or slow
//!                               │
//!                               └── KeyIndex or EventStore::scan (reads the store without holding the hub's lock)
//! ```
//! A watcher is *synced* if it has been offered every event up to the hub's revision. Otherwise it is *unsynced*, and
//! has a cursor: the next revision that it has not been offered. Synced watchers are found by key, and cost nothing
//! while their keys do not change. A synced watcher whose stream is full becomes unsynced at that revision. Unsynced
//! watchers read the store in order, and become synced again under the hub's lock.
//!
//! Invariants:
//! 1. Each watcher is offered every matching event once, in revision order and in whole revisions.
//! 2. All responses of a stream (created, canceled, events, progress) go through one queue, its outbox. A progress
//!    response therefore follows all events up to its revision. The only reordering is that a create or cancel response
//!    may overtake events that are queued in the reserve, an extra byte budget shared by all outboxes.
//! 3. The hub's revision is the last revision reported to it. All synced watchers have been offered that revision's
//!    events.
//! 4. However the client behaves, the events in an outbox never exceed twice its limit plus two revisions. Responses to
//!    the client's requests are not included, so the caller must check [`Stream::poll_capacity`] before reading the
//!    next request. [`Hub::set_reserve`] adds capacity that all outboxes share, and [`Hub::enable_spill`] also limits
//!    the memory used by large revisions. A response that no gRPC message can hold cancels its watcher.
//! 5. All watchers together stay within the budget of [`Hub::set_watcher_budget`].
//!
//! This crate does not use gRPC, a runtime or a clock. Callers provide the threads and timers.

mod budget;
mod deliver;
mod event;
mod guard;
mod history;
mod hub;
mod index;
mod interval;
mod outbox;
mod positions;
mod reread;
mod reserve;
mod slab;
mod spill_buffer;
#[cfg(test)]
mod tests;
mod watcher;

pub use budget::WATCHER_BYTES;
pub use guard::{Access, PermissionCheck};
pub use history::{EventStore, KeyIndex};
pub use hub::{
    Backlog, Budget, CatchUp, Counters, Hub, Lag, RoundOutcome, Stream, WatchCreateError,
};
pub use outbox::{Limits, SpillableResponse, WakeList};
pub use spill_buffer::{SpillLimits, SpillStore, SpillableEvents, SpilledBytes};
