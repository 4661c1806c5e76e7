//! Continuous backups of a running etcd cluster, from which any revision can be restored.
//!
//! ```text
//! Snapshot ──parts──> BaseWriter ──┐                      ┌──> Backup ──> contents, and the revision at a given time
//! Watch ────events──> Writer ──────┼──> Repository ───────┤        ├────> changes between two revisions
//! other requests ───> State ───────┘                      └────────┴────> View: all keys at one revision
//! ```
//! A backup consists of timelines. A timeline contains consecutive revisions of one cluster. If the cluster is restored
//! from an older snapshot, its next revisions start a new timeline. Each timeline is a directory:
//!
//! | name | contents |
//! | --- | --- |
//! | `changes/START-END-SINCE-UNTIL.zst` | a piece: the batch of changes `START..END`, seen from SINCE to UNTIL |
//! | `bases/REVISION-FLOOR-TIME-ID.zst` | a base: the manifest of a full snapshot; FLOOR is its compact revision |
//! | `snapshots/ID/NUMBER.zst` | a part: one chunk of that snapshot |
//! | `states/REVISION-TIME.zst` | a state: members, alarms, users and roles, which a watch does not report |
//! | `notes/KIND-...zst` | a note: a marker for data that must exist, is known to be absent, or was abandoned |
//!
//! Invariants:
//! - Objects are written atomically and are immutable. An object's name states what it covers, so a listing reveals all
//!   gaps.
//! - A base is written only after all parts are stored and the snapshot is verified to contain the revision in its
//!   name. A killed writer leaves parts without a base, which readers ignore.
//! - All pieces of a timeline agree on the changes of a revision. Pieces may therefore overlap, and several writers can
//!   write one timeline concurrently.
//! - Every object has a checksum, which is verified before decompression and without a secret key.
//! - All readers go through a [`View`], so they can read whatever a restore can.
//! - Writing needs memory for one piece, one part, and 24 bytes per key.
//!
//! `follow` reads a live cluster. With it, `run` writes the cluster's backup, and `copy` makes a single copy for a new
//! cluster. The rest of the crate needs no cluster: callers pass in snapshots, events and the current time.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

mod abandoned;
mod backup;
mod changes;
mod check;
mod clock;
mod cloud;
mod copy;
mod directory;
mod encryption;
mod error;
mod fingerprint;
mod follow;
mod format;
mod gaps;
mod leftovers;
mod listing;
mod location;
mod merge;
mod names;
mod notes;
mod prune;
mod recorded_auth;
mod repository;
mod restore;
mod run;
mod snapshot;
mod snapshot_info;
#[cfg(test)]
mod tests;
mod timeline;
mod verify;
mod view;
mod writer;

pub use backup::{Backup, PointInTime};
pub use changes::{Change, ChangeReader, PieceChanges};
pub use check::{CheckDepth, Health, health};
pub use copy::{Copied, CopyError, Destination, copy};
pub use directory::TargetServer;
pub use encryption::Encryption;
pub use error::{AbandonedTimeline, Error};
pub use etched_keys::KeyRange;
pub use etched_proto::mvccpb::KeyValue;
pub use follow::ClusterError;
pub use format::{Auth, State};
pub use gaps::{Gap, GapKind, gaps, uncertain_auth_ranges};
pub use names::{Base, Millis, Piece, StateName, TimelineName};
pub use prune::{Pruned, Retention, prune};
pub use repository::Repository;
pub use restore::{
    HistoryRetention, RestoreError, RestoreOptions, Restored, UNKNOWN_TTL, restore,
    restore_snapshot,
};
pub use run::{RunError, Settings, block_on, run};
pub use snapshot::BaseWriter;
pub use timeline::{Span, Timeline};
pub use verify::{Verified, VerifyError, verify, verify_base, verify_timeline};
pub use view::View;
pub use writer::Writer;
