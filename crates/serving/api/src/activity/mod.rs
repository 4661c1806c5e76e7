//! Knows who does what at this member, for `etchedpb.Activity`.
//!
//! ```text
//! calls ──only while a sample is taken──> one Window for each sample ─┐
//! watch streams, renewals, TLS connections ──> who they belong to ────┴─> View ──> SampleResponse
//! ```
//! Invariants:
//! - Every list passes through the [`View`] of the caller who asked. A window never even counts what its caller may not
//!   see, so neither its totals nor its evictions tell anything about other users.
//! - Every table has a limit of its own, or one entry for each open connection or stream.
//! - While no sample is taken, a call only reads one flag.
//!
//! Nothing here reaches `/metrics`.

mod certificates;
mod leases;
mod load;
mod party;
mod summary;
mod view;
mod watchers;

pub(crate) use certificates::Certificates;
pub(crate) use leases::Renewers;
pub(crate) use load::{Access, Windows};
pub(crate) use party::{Parties, Party};
pub(crate) use view::{NAME_BYTES_MAX, View};
pub(crate) use watchers::WatchStreams;

/// The tables of one member. They last across restarts on a snapshot, as the connections do.
#[derive(Default)]
pub(crate) struct Activity {
    pub(crate) windows: Windows,
    pub(crate) streams: WatchStreams,
    pub(crate) renewers: Renewers,
    pub(crate) certificates: Certificates,
}
