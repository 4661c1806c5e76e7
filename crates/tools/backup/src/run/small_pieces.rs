//! Queues small pieces (stored batches of changes) until they are merged.

use std::time::Duration;

use crate::names::{Millis, Piece};
use crate::timeline::Timeline;

/// Number of pieces merged into one: first a minute's worth, then an hour's worth.
const MERGE_FAN_IN: usize = 60;
const LEVELS: usize = 2;
/// Pieces left by an earlier run are merged if they cover less time than this.
const SMALL_PIECE_DURATION: Millis = Duration::from_secs(60).as_millis() as Millis;

/// Pieces awaiting a merge, grouped by how many times they have been merged, and sorted within each level.
#[derive(Debug, Default)]
pub(super) struct SmallPieces {
    levels: [Vec<Piece>; LEVELS],
    is_merging: bool,
}

impl SmallPieces {
    /// Collects the small pieces that an earlier run has left.
    pub(super) fn from_timeline(timeline: &Timeline) -> Self {
        let mut small = Self::default();
        let short_pieces =
            timeline.pieces.iter().filter(|piece| piece.until - piece.since < SMALL_PIECE_DURATION);
        // Skip encrypted pieces, because only the writer that created them had a key to decrypt them.
        let short_pieces = short_pieces.filter(|piece| piece.checksum.is_none());
        small.levels[0].extend(short_pieces);
        small
    }

    pub(super) fn add(&mut self, piece: Piece) {
        self.levels[0].push(piece);
    }

    /// Removes and returns the next pieces to merge, together with their level.
    pub(super) fn start_merge(&mut self) -> Option<(usize, Vec<Piece>)> {
        if self.is_merging {
            return None;
        }
        let level = self.levels.iter().position(|pieces| pieces.len() >= MERGE_FAN_IN)?;
        self.is_merging = true;
        Some((level, std::mem::take(&mut self.levels[level])))
    }

    /// Queues the output of a merge at the next level. After an error `merged` is empty, and the next run of the backup
    /// retries.
    pub(super) fn finish_merge(&mut self, level: usize, merged: Vec<Piece>) {
        self.is_merging = false;
        if let Some(next) = self.levels.get_mut(level + 1) {
            next.extend(merged);
        }
    }
}
