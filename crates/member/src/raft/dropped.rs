//! Logs peer messages that the raft thread drops, at most once every ten seconds per reason.

use std::mem::{Discriminant, discriminant};
use std::time::{Duration, Instant};

use etched_consensus::InvalidMessage;

use crate::state::clock;

/// Minimum interval between log messages for the same reason.
const INTERVAL: Duration = Duration::from_secs(10);

/// Why a message is dropped.
#[derive(Debug, thiserror::Error)]
pub(super) enum Reason {
    #[error("dropped entries of the leader: apply or the database disk is behind")]
    StoreIsBehind,
    #[error(
        "dropped proposals of another member: too many are pending; their clients will time out"
    )]
    TooManyHeld,
    #[error("dropped a repeated revocation of an expired lease; its client will time out")]
    DelaysExpiry,
    #[error("dropped proposals of another member: {0}")]
    Proposal(InvalidMessage),
    #[error("ignored a message of another member: {0}")]
    Invalid(InvalidMessage),
}

/// The last line that was logged for one kind of reason.
#[derive(Debug)]
struct LastLine {
    kind: Discriminant<Reason>,
    logged_at: Instant,
    /// The messages that were dropped since then.
    unlogged: u64,
}

/// Limits the rate of log lines, separately for each kind of reason.
#[derive(Debug, Default)]
pub(super) struct DropLogger(Vec<LastLine>);

impl DropLogger {
    /// Counts a dropped message. Returns whether that was logged.
    pub(super) fn count(&mut self, reason: Reason) -> bool {
        let kind = discriminant(&reason);
        let now = clock::now();
        let count = match self.0.iter_mut().find(|last| last.kind == kind) {
            Some(last) if now.duration_since(last.logged_at) < INTERVAL => {
                last.unlogged += 1;
                return false;
            }
            Some(last) => {
                last.logged_at = now;
                std::mem::take(&mut last.unlogged) + 1
            }
            None => {
                self.0.push(LastLine { kind, logged_at: now, unlogged: 0 });
                1
            }
        };
        tracing::warn!(messages = count, "{reason}");
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_drop_reason_is_logged_once_per_interval() {
        let mut dropped = DropLogger::default();
        assert!(dropped.count(Reason::StoreIsBehind) && dropped.count(Reason::TooManyHeld));
        assert!(!dropped.count(Reason::StoreIsBehind));
        tokio::time::advance(INTERVAL).await;
        assert!(dropped.count(Reason::StoreIsBehind));
    }
}
