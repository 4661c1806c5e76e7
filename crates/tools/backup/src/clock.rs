//! Detects system clock steps while writing, and finds the resulting ambiguous times while reading.
//!
//! A writer always uses its system clock, even after the clock was set back. A later revision can therefore have an
//! earlier timestamp, and there is no way to tell which of the two is wrong.

use std::time::Instant;

use crate::names::{Millis, Piece, now};

/// The minimum drift between the system clock and the monotonic clock that counts as a clock step.
pub(crate) const STEP_MIN: Millis = 2000;

/// Compares the system clock with the monotonic clock.
pub(crate) struct ClockStepDetector {
    system: Millis,
    monotonic: Instant,
}

impl ClockStepDetector {
    pub(crate) fn new() -> Self {
        Self { system: now(), monotonic: Instant::now() }
    }

    /// Returns how far the system clock has stepped forward since the last call, if it has stepped.
    pub(crate) fn detect_step(&mut self) -> Option<Millis> {
        let before = Instant::now();
        let next = Self::new();
        // The process may have been paused between the two readings.
        if before.elapsed().as_millis() > 100 {
            return None;
        }
        let elapsed =
            Millis::try_from((next.monotonic - self.monotonic).as_millis()).unwrap_or(Millis::MAX);
        let step = next.system - self.system - elapsed;
        *self = next;
        (step.abs() > STEP_MIN).then_some(step)
    }
}

/// A timeline's pieces in revision order, used to find timestamps that are out of order.
pub(crate) struct PieceOrder {
    /// The pieces in ascending order. Each is paired with the earliest end time among itself and all later pieces.
    pieces: Vec<(Piece, Millis)>,
}

impl PieceOrder {
    /// `pieces` must be in ascending order.
    pub(crate) fn new(pieces: &[Piece]) -> Self {
        // Skip pieces written while a watch was catching up, since their timestamps do not advance.
        let timed_pieces = pieces.iter().filter(|piece| piece.since < piece.until);
        let mut pieces: Vec<_> = timed_pieces.map(|piece| (*piece, piece.until)).collect();
        for at in (1..pieces.len()).rev() {
            pieces[at - 1].1 = pieces[at - 1].1.min(pieces[at].1);
        }
        Self { pieces }
    }

    /// Detects whether the clock was set back after `piece`. If so, returns the earliest timestamp of the later pieces.
    pub(crate) fn set_back_after(&self, piece: Piece) -> Option<Millis> {
        let later = self.pieces.partition_point(|(other, _)| !follows(*other, piece));
        let (_, earliest) = self.pieces.get(later)?;
        (earliest.saturating_add(STEP_MIN) < piece.until).then_some(*earliest)
    }

    /// Counts the pieces whose timestamps contradict this piece's.
    pub(crate) fn contradictions(&self, piece: Piece) -> usize {
        let is_before = |left: Piece, right: Piece| {
            follows(right, left) && right.until.saturating_add(STEP_MIN) < left.until
        };
        self.pieces
            .iter()
            .filter(|(other, _)| is_before(*other, piece) || is_before(piece, *other))
            .count()
    }
}

/// Whether `later` comes after `piece` in revision order. Two empty pieces at the same revision are unordered.
fn follows(later: Piece, piece: Piece) -> bool {
    later.start >= piece.end && later.end > piece.start
}
