//! Merges small pieces (stored batches of changes) into larger ones.
//!
//! A running backup stores one piece per second, or 86,400 per day. It therefore merges consecutive pieces, by storing
//! the merged piece first and then deleting the originals. A crash in between leaves overlapping pieces, which readers
//! tolerate.

use std::collections::BTreeMap;

use etched_proto::leasepb::Lease;
use prost::Message as _;

use crate::error::Error;
use crate::format::EncodedPiece;
use crate::names::{Piece, TimelineName};
use crate::repository::Repository;

/// Maximum in-memory size of a merged piece's events. A piece that is already larger is left unchanged.
const MERGED_BYTES_MAX: usize = 4 << 20;

/// Merges pieces, which must be in ascending order. Returns the pieces that now contain their changes.
///
/// # Errors
/// Storage errors and [`Error::Damaged`]. No change is lost on failure.
pub(crate) async fn merge(
    repository: &Repository,
    timeline: TimelineName,
    pieces: &[Piece],
) -> Result<Vec<Piece>, Error> {
    let mut merged = Vec::new();
    let mut group = Group::default();
    for &piece in pieces {
        let name = name(timeline, piece);
        let content: EncodedPiece = match repository.read(&name).await {
            // Another writer has merged this piece.
            Err(Error::Missing { .. }) => continue,
            content => content?,
        };
        let bytes = content.memory().map_err(|error| Error::damaged(&name, error))?;
        if !group.can_add(piece, bytes) {
            merged.extend(std::mem::take(&mut group).store(repository, timeline).await?);
        }
        group.add(piece, content, bytes);
    }
    merged.extend(group.store(repository, timeline).await?);
    Ok(merged)
}

fn name(timeline: TimelineName, piece: Piece) -> String {
    format!("{timeline}/changes/{piece}")
}

/// Consecutive pieces that will be merged into one.
#[derive(Default)]
struct Group {
    pieces: Vec<Piece>,
    content: EncodedPiece,
    bytes: usize,
}

impl Group {
    fn can_add(&self, piece: Piece, bytes: usize) -> bool {
        // Do not merge across a period in which the backup was paused. The times of the changes made in that period are
        // unknown, and a merged piece would hide this.
        self.pieces.last().is_none_or(|last| {
            last.end == piece.start
                && last.until == piece.since
                && self.bytes + bytes <= MERGED_BYTES_MAX
        })
    }

    fn add(&mut self, piece: Piece, content: EncodedPiece, bytes: usize) {
        self.pieces.push(piece);
        self.content.batches.extend(content.batches);
        self.content.leases.extend(content.leases);
        self.content.last_change = content.last_change;
        self.content.fingerprint = content.fingerprint;
        self.content.floors.extend(content.floors);
        self.content.floors.dedup();
        self.content.protected.extend(content.protected);
        self.bytes += bytes;
    }

    async fn store(
        mut self,
        repository: &Repository,
        timeline: TimelineName,
    ) -> Result<Option<Piece>, Error> {
        let (Some(&first), Some(&last)) = (self.pieces.first(), self.pieces.last()) else {
            return Ok(None);
        };
        if self.pieces.len() == 1 {
            return Ok(Some(first));
        }
        let mut merged = Piece { end: last.end, until: last.until, checksum: None, ..first };
        let mut ttls = BTreeMap::new();
        for Lease { id, ttl, .. } in self.content.leases {
            // A lease may have expired by the time of a later piece. Keep its earlier TTL.
            let max_ttl: &mut i64 = ttls.entry(id).or_default();
            *max_ttl = ttl.max(*max_ttl);
        }
        let lease = |(id, ttl)| Lease { id, ttl, remaining_ttl: 0 };
        self.content.leases = ttls.into_iter().map(lease).collect();
        let content = self.content.encode_to_vec();
        drop(self.content.batches);
        let fingerprint = self.content.fingerprint.as_ref();
        merged.checksum =
            repository.put(&name(timeline, merged), &content, fingerprint).await?.checksum;
        for piece in self.pieces.into_iter().filter(|piece| *piece != merged) {
            repository.delete(&name(timeline, piece)).await?;
        }
        Ok(Some(merged))
    }
}
