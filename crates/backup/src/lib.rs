//! Backups of a live etcd, from which any of its revisions can be restored.
//!
//! ```text
//! Snapshot ──parts──> BaseWriter ──┐                      ┌──> Backup ──> what there is, which revision was when
//! Watch ────events──> Writer ──────┼──> Repository ───────┤        ├────> changes between two revisions
//! other requests ───> State ───────┘                      └────────┴────> View: all keys at one revision
//! ```
//! A backup has timelines. A timeline contains revisions of one cluster that follow each other. If the cluster itself
//! is restored from an older snapshot, its next revisions belong to a new timeline. Each timeline is a directory:
//!
//! | name | contents |
//! | --- | --- |
//! | `changes/START-END-SINCE-UNTIL.zst` | a piece: the changes from START to before END, seen in this time |
//! | `bases/REVISION-FLOOR-TIME-ID.zst` | a base: the length of a snapshot |
//! | `snapshots/ID/NUMBER.zst` | a part of the snapshot of this base |
//! | `states/REVISION-TIME.zst` | what a watch does not report: members, alarms, users and roles |
//! | `notes/KIND-...zst` | which revisions and timelines must be there, and why others are absent |
//!
//! Invariants:
//! - An object is created whole and never changed. Its name says what it covers, so a list of names shows all gaps.
//! - A base is named only after all parts of its snapshot are stored, and after the snapshot has shown that it has the
//!   revision of that name. A killed writer leaves parts without a base, and no reader looks at them.
//! - A revision has the same changes in each piece of a timeline. So pieces may overlap, and several writers can write
//!   the same timeline at the same time.
//! - Every object has a checksum, which is compared before anything is decompressed. That needs no key.
//! - Every reader gets its data through a [`View`], so all of them can do what a restore can do.
//! - Writing needs memory for one piece, one part, and 24 bytes for each key.
//!
//! `run` follows a live cluster and writes its backup. Everything else works without a cluster; its callers pass in
//! snapshots, events and the time.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

mod backup;
mod changes;
mod check;
mod clock;
mod cloud;
mod difference;
mod directory;
mod encryption;
mod error;
mod fingerprint;
mod format;
mod gaps;
mod leftovers;
mod listing;
mod location;
pub mod locks;
mod merge;
mod names;
mod notes;
mod prune;
mod repository;
mod restore;
mod restore_keys;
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
pub use changes::{Change, ChangeReader, KeyRange, PieceChanges};
pub use check::{CheckDepth, Health, health};
pub use difference::{Difference, differences};
pub use directory::TargetServer;
pub use encryption::Encryption;
pub use error::Error;
pub use etched_proto::mvccpb::KeyValue;
pub use format::{Auth, State};
pub use gaps::{Gap, GapKind, gaps, uncertain_auth_ranges};
pub use names::{Base, Millis, Piece, StateName, TimelineName};
pub use prune::{Pruned, Retention, prune};
pub use repository::Repository;
pub use restore::{
    HistoryRetention, RestoreError, Restored, UNKNOWN_TTL, restore, restore_snapshot,
};
pub use restore_keys::{KeysError, KeysPlan, KeysRestored, restore_keys};
pub use run::cluster::{ClusterError, cluster_id};
pub use run::{RunError, Settings, block_on, run};
pub use snapshot::BaseWriter;
pub use timeline::{Span, Timeline};
pub use verify::{Verified, VerifyError, verify, verify_base, verify_timeline};
pub use view::View;
pub use writer::Writer;
