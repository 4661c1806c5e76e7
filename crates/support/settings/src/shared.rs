//! The settings that all members of a cluster should share, in the form in which members report them.
//!
//! Any user may read the values, so they contain no secret, path or key name. Members of different releases are
//! compared during an upgrade, so the text of a value must never change.

use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use etched_authentication::TokenKind;

use crate::{AuditLog, AutoCompaction, Config, Gate};

/// The gates that change what the whole cluster does with its data, as soon as one member has them or leads.
const GATES: [Gate; 3] =
    [Gate::CompactNearQuota, Gate::LeaseCheckpoint, Gate::LeaseCheckpointPersist];

impl Config {
    /// Returns the settings that should agree in a cluster, each with the name of its flag or gate.
    pub fn shared_settings(&self) -> Vec<(&'static str, String)> {
        let retention = match self.auto_compaction {
            AutoCompaction::Off => "off".to_owned(),
            AutoCompaction::Periodic(time) => duration(time),
            AutoCompaction::Revision(count) => format!("{count} revisions"),
        };
        let token = match &self.auth.token {
            TokenKind::Off => "off",
            TokenKind::Simple => "simple",
            TokenKind::Jwt(_) => "jwt",
        };
        let quota = self.quota_bytes.map_or("unlimited".to_owned(), |bytes| bytes.to_string());
        let flags = [
            ("quota-backend-bytes", quota),
            ("auto-compaction-retention", retention),
            ("audit-log-outputs", self.audit.as_ref().map_or("off".to_owned(), audit)),
            ("auth-token", token.to_owned()),
            ("max-learners", self.max_learners.to_string()),
            ("max-request-bytes", self.max_request_bytes.to_string()),
            ("max-txn-ops", self.max_txn_ops.to_string()),
            ("heartbeat-interval", self.heartbeat_interval.as_millis().to_string()),
            ("election-timeout", self.election_timeout.as_millis().to_string()),
            ("unsafe-no-fsync", self.unsafe_no_fsync.to_string()),
        ];
        let gates = GATES.map(|gate| (gate.name(), self.has(gate).to_string()));
        flags.into_iter().chain(gates).collect()
    }
}

/// Writes a time in Go's syntax, in the largest unit that keeps it exact.
fn duration(time: Duration) -> String {
    const SECOND: u128 = 1_000_000_000;
    let nanos = time.as_nanos();
    let units = [(3600 * SECOND, "h"), (60 * SECOND, "m"), (SECOND, "s"), (SECOND / 1000, "ms")];
    let exact = units.into_iter().find(|(length, _)| nanos.is_multiple_of(*length));
    let (length, unit) = exact.unwrap_or((1, "ns"));
    format!("{}{unit}", nanos / length)
}

/// A short digest stands for the excluded prefixes, which are names of keys.
fn audit(log: &AuditLog) -> String {
    let excluded = std::collections::BTreeSet::from_iter(log.excluded());
    if excluded.is_empty() {
        return "on".to_owned();
    }
    let mut digest = Context::new(&SHA256);
    for prefix in excluded {
        digest.update(prefix);
        digest.update(b",");
    }
    let digest = digest.finish();
    format!("on, with exclusions {:02x}{:02x}", digest.as_ref()[0], digest.as_ref()[1])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_exclusions_are_compared_as_a_set_and_not_shown() {
        let text = |prefixes: &[&str]| {
            let log = AuditLog::new(std::io::sink());
            audit(&prefixes.iter().copied().fold(log, AuditLog::exclude))
        };
        assert_eq!(text(&[]), "on");
        assert_eq!(text(&["/a/", "/b/"]), text(&["/b/", "/a/", "/b/"]));
        assert_ne!(text(&["/a/"]), text(&["/b/"]));
        assert!(!text(&["/a/"]).contains('/'));
    }
}
