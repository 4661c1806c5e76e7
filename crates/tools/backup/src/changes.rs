//! Reads a timeline's changes in revision order from its pieces, which are the stored batches of changes.

use std::collections::VecDeque;

use etched_keys::KeyRange;
use etched_mvcc::Revision;
use etched_proto::leasepb::Lease;
use etched_proto::mvccpb::event::EventType;
use etched_proto::mvccpb::{Event, KeyValue};

use crate::error::Error;
use crate::format::{Batch, PieceContent, Revisions};
use crate::names::{Millis, Piece, TimelineName};
use crate::repository::Repository;
use crate::timeline::Timeline;

/// One change of a key.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    pub revision: Revision,
    /// When the backup received the change. Changes read from a snapshot carry the snapshot's time.
    pub time: Millis,
    pub event: Event,
}

impl Change {
    /// Returns the new key-value pair, or `None` for a deletion.
    pub fn into_value(self) -> Option<KeyValue> {
        let exists = self.event.r#type() == EventType::Put;
        self.event.kv.filter(|_| exists)
    }
}

/// The changes in one piece, and the leases that the changed keys are attached to. A TTL of 0 means that the lease had
/// already ended when the backup queried it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PieceChanges {
    pub changes: Vec<Change>,
    pub leases: Vec<Lease>,
    /// Revisions at which the cluster was compacted.
    pub floors: Vec<i64>,
    /// Revisions that may have been written while authentication was enabled.
    pub(crate) protected: Vec<Revisions>,
}

impl PieceChanges {
    /// Returns the ID and TTL of each lease whose TTL is known. Expired leases are omitted, so that they do not
    /// overwrite a TTL from an earlier piece or from the base.
    pub(crate) fn ttls(&self) -> impl Iterator<Item = (i64, i64)> {
        self.leases.iter().filter(|lease| lease.ttl > 0).map(|lease| (lease.id, lease.ttl))
    }
}

/// Reads changes, holding one piece in memory at a time.
#[derive(Debug)]
pub struct ChangeReader {
    repository: Repository,
    timeline: TimelineName,
    pieces: VecDeque<Piece>,
    /// The position of the next change.
    next: Revision,
    /// The last revision to read.
    last: i64,
    keys: KeyRange,
}

impl ChangeReader {
    pub(crate) fn new(
        repository: Repository,
        timeline: TimelineName,
        pieces: Vec<Piece>,
        revisions: std::ops::RangeInclusive<i64>,
        keys: KeyRange,
    ) -> Self {
        let next = Revision::start_of(*revisions.start());
        let last = *revisions.end();
        Self { repository, timeline, pieces: pieces.into(), next, last, keys }
    }

    /// Returns the next batch of changes, or `None` at the end. A batch is empty if none of its changes affect the key
    /// range.
    ///
    /// # Errors
    /// [`Error::Missing`], [`Error::Damaged`], [`Error::Storage`].
    pub async fn next(&mut self) -> Result<Option<PieceChanges>, Error> {
        if self.next.main > self.last {
            return Ok(None);
        }
        let Some(mut piece) = self.pieces.pop_front() else { return Ok(None) };
        let mut content = read(&self.repository, self.timeline, piece).await;
        if matches!(content, Err(Error::Missing { .. })) {
            // A running backup may have merged this piece with others after the repository was listed.
            let timeline = Timeline::list(&self.repository, self.timeline).await?;
            let chain = timeline.chain(self.next);
            if chain.last().is_some_and(|piece| piece.end.main > self.last) {
                self.pieces = chain.into();
                piece = self.pieces.pop_front().unwrap_or(piece);
                content = read(&self.repository, self.timeline, piece).await;
            }
        }
        let mut part = content?;
        let is_requested = |change: &Change| {
            let key = change.event.kv.as_ref().map_or(&b""[..], |kv| &kv.key);
            change.revision >= self.next
                && change.revision.main <= self.last
                && self.keys.contains(key)
        };
        part.changes.retain(is_requested);
        self.next = piece.end;
        Ok(Some(part))
    }
}

/// Reads a piece and checks that its changes match its name.
pub(crate) async fn read(
    repository: &Repository,
    timeline: TimelineName,
    piece: Piece,
) -> Result<PieceChanges, Error> {
    let name = format!("{timeline}/changes/{piece}");
    let PieceContent { batches, leases, floors, protected, .. } = repository.read(&name).await?;
    let changes =
        assign_revisions(piece, batches).map_err(|reason| Error::damaged(&name, reason))?;
    Ok(PieceChanges { changes, leases, floors, protected })
}

/// Assigns each event of a piece its main and sub revision.
///
/// # Errors
/// Returns a description of the mismatch if the events disagree with the revision range in the piece's name.
pub(crate) fn assign_revisions(piece: Piece, batches: Vec<Batch>) -> Result<Vec<Change>, String> {
    let mut changes = Vec::new();
    let mut next = piece.start;
    for batch in batches {
        for event in batch.events {
            let main = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            let revision = next_position(next, main)
                .ok_or_else(|| format!("revision {main} is out of sequence"))?;
            next = Revision { sub: revision.sub + 1, ..revision };
            changes.push(Change { revision, time: batch.time, event });
        }
    }
    if next != piece.end && Revision::start_of(next.main + 1) != piece.end {
        return Err(format!("it ends at revision {}", next.main));
    }
    Ok(changes)
}

/// Returns the position (main and sub revision) of the next change, given that its main revision is `main`. `next` is
/// the position after the previous change. The new change can continue that revision or, if that revision already has a
/// change, start the following revision. Returns `None` for any other value of `main`.
pub(crate) fn next_position(next: Revision, main: i64) -> Option<Revision> {
    if main == next.main {
        return Some(next);
    }
    (next.sub > 0 && main == next.main + 1).then_some(Revision::start_of(main))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_revision_increments_sub_revision_and_rejects_gaps() {
        let next = Revision { main: 7, sub: 3 };
        assert_eq!(next_position(next, 7), Some(next));
        assert_eq!(next_position(next, 8), Some(Revision::start_of(8)));
        assert_eq!(next_position(next, 6), None);
        assert_eq!(next_position(next, 9), None);
        assert_eq!(next_position(Revision::start_of(7), 8), None);
    }
}
