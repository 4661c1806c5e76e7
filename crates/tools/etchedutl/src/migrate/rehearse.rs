//! `etchedutl migrate --rehearse`: rehearses a migration, and prints the report as text or as JSON.
//!
//! The report always goes to standard output. The command succeeds only if etched's data matches etcd's and nothing
//! blocks the migration.

use std::io::{IsTerminal as _, Write as _};
use std::path::PathBuf;

use etched_command_line::cobra::ParsedArguments;
use etched_command_line::flags;
use etched_datadir::etcd_release::Release;
use etched_recover::rehearsal::{Differences, Inconclusive, Rehearsal, RehearsalReport, rehearse};
use etched_server_flags::review::{Directory, MemberSettings, Review};
use etched_system::shell_quote;
use serde_json::{Value, json};

use super::settings;
use crate::output::Format;
use crate::progress::with_progress_bar;
use crate::{Failure, data_dir, sanitize};

flags! {
    pub(super) SNAPSHOT = "rehearse", String, "",
        "Rehearse the migration with this etcd snapshot and a later copy of the member's data directory in --data-dir. Neither is modified";
    pub(super) WORK_DIR = "work-dir", String, "",
        "With --rehearse: directory for temporary files, which need twice the size of the database (default: the system's temporary directory)";
}

/// The default quota of both etcd and etched.
const QUOTA_BYTES: u64 = 2 << 30;

pub(super) fn run(
    args: &ParsedArguments,
    data_dir: PathBuf,
    wal_dir: Option<PathBuf>,
) -> Result<String, Failure> {
    let format = Format::simple_or_json(args)?;
    let copy = Directory { data_dir: data_dir.clone(), wal_dir: wal_dir.clone(), is_copy: true };
    let mut review = settings::review(args, Some(&copy))?;
    review.notes.extend(data_dir::hint(&data_dir));
    let work_dir = match args.text(&WORK_DIR) {
        "" => std::env::temp_dir(),
        dir => dir.into(),
    };
    let timing = review.member.as_ref().map(|member| member.timing);
    let plan =
        Rehearsal { snapshot: args.text(&SNAPSHOT).into(), data_dir, wal_dir, work_dir, timing };
    // On a terminal, the line overwrites the progress bar.
    let clear_line = if std::io::stderr().is_terminal() { "\r\x1b[K" } else { "" };
    let result = with_progress_bar(|progress| {
        rehearse(&plan, progress, &mut |step| eprintln!("{clear_line}{step}"))
    });
    let report = Report { result, review, settings: args.text(&settings::FILE).to_owned() };
    let text = match format {
        Format::Json => format!("{}\n", report.json()),
        _ => report.text(),
    };
    let Some(first) = report.obstacles().into_iter().next() else { return Ok(text) };
    // An error only means that the reader has closed the pipe.
    let _ = std::io::stdout().write_all(sanitize::lines(&text).as_bytes());
    Err(Failure::Failed(format!("the rehearsal has failed: {}", sanitize::line(&first))))
}

struct Report {
    result: Result<RehearsalReport, Inconclusive>,
    review: Review,
    /// The value of `--settings`.
    settings: String,
}

impl Report {
    fn verdict(&self) -> &'static str {
        match &self.result {
            Ok(report) if report.applied.count + report.rollback.count == 0 => "equal",
            Ok(_) => "different",
            Err(_) => "inconclusive",
        }
    }

    fn member(&self) -> Option<&MemberSettings> {
        self.review.member.as_ref()
    }

    fn quota(&self) -> Option<u64> {
        self.member().map_or(Some(QUOTA_BYTES), |member| member.quota_bytes)
    }

    /// Returns everything that blocks the migration.
    fn obstacles(&self) -> Vec<String> {
        let mut found = Vec::new();
        match &self.result {
            Err(reason) => found.push(reason.to_string()),
            Ok(report) => {
                found.extend(report.applied.named.iter().cloned());
                let new = report
                    .rollback
                    .named
                    .iter()
                    .filter(|line| !report.applied.named.contains(line));
                found.extend(new.map(|line| format!("after converting back, {line}")));
                if report.members > 1 && self.member().is_some_and(|member| member.serves_v2) {
                    found.push("etched members would skip v2 API writes: first turn off enable-v2 on all members".to_owned());
                }
                if self.member().is_some()
                    && self.quota().is_some_and(|quota| report.store_bytes >= quota)
                {
                    found.push(
                        "the database would exceed its quota: raise --quota-backend-bytes"
                            .to_owned(),
                    );
                }
            }
        }
        let refused = self.review.refused.iter();
        found.extend(refused.map(|reason| format!("etched would not start: {reason}")));
        found.extend_from_slice(&self.review.lockouts);
        found
    }

    fn warnings(&self) -> Vec<String> {
        let mut found = self.review.notes.clone();
        found.extend(self.review.condition.clone());
        let Ok(report) = &self.result else { return found };
        if self.quota().is_some_and(|quota| report.store_bytes >= quota / 5 * 4) {
            found.push("the database needs more than 80 % of the quota".to_owned());
        }
        if !["put", "delete", "transaction"].iter().any(|kind| report.entries.contains_key(kind)) {
            found.push(
                "no key was written after the snapshot: leave more time between the snapshot and the copy"
                    .to_owned(),
            );
        }
        if self.verdict() == "different" {
            found.push("a copy of a running member can be inconsistent: if the member was running, repeat with a copy of a stopped member".to_owned());
        }
        found
    }

    fn not_shown(&self) -> Vec<String> {
        let is_etcd_3_4 =
            self.result.as_ref().is_ok_and(|report| report.release == Release::OLDEST);
        let uncompared = |report: &RehearsalReport| {
            (report.directory.index + report.directory.waiting).saturating_sub(report.indexes.1)
        };
        let later = self.result.as_ref().map_or(0, uncompared);
        let rest = match later {
            1 => "the last entry of the log, which is".to_owned(),
            _ => format!("the last {later} entries of the log, which are"),
        } + " not in the database of the copy yet";
        let lines = [
            (later > 0, rest.as_str()),
            (true, "reads, watches and lease renewals, because they are not in the log"),
            (
                true,
                "responses to clients, speed, failover, and the certificates that clients present",
            ),
            (true, "revisions that etcd had compacted before the copy"),
            (
                is_etcd_3_4,
                "passwords, because etcd 3.4 hashes them with a random salt on each member",
            ),
            (self.settings.is_empty(), "settings, certificates and your own quota: add --settings"),
        ];
        lines.into_iter().filter(|(applies, _)| *applies).map(|(_, line)| line.to_owned()).collect()
    }

    fn next_steps(&self) -> Vec<String> {
        let Some(report) = self.result.as_ref().ok().filter(|_| self.obstacles().is_empty()) else {
            return Vec::new();
        };
        let dir = self.member().and_then(|member| member.data_dir.as_ref());
        let dir = dir.map_or_else(|| "DATA_DIR".to_owned(), shell_quote);
        let dir = match self.member().and_then(|member| member.wal_dir.as_ref()) {
            Some(wal) => format!("{dir} --wal-dir {}", shell_quote(wal)),
            None => dir,
        };
        let to = report.release;
        let (stop, gates) = match report.members {
            1 => ("etcd", ""),
            _ if to == Release::OLDEST => ("all members", ""),
            _ if self.review.condition.is_some() => {
                ("all members (see the warnings)", "HoldClusterVersion=true")
            }
            _ => (
                "one member that is not the leader",
                "HoldClusterVersion=true,AvoidLeadership=true",
            ),
        };
        let start = match self.member().is_some_and(|member| member.has_config_file) {
            _ if gates.is_empty() => "etched SETTINGS_OF_ETCD".to_owned(),
            true => {
                format!("etched --config-file FILE    # first add to FILE: feature-gates: {gates}")
            }
            false if self.member().is_some_and(|member| member.has_gates_variable) => {
                format!("ETCHED_FEATURE_GATES={gates} etched SETTINGS_OF_ETCD")
            }
            false => format!("etched --feature-gates={gates} SETTINGS_OF_ETCD"),
        };
        let rollback_command = match to {
            Release::OLDEST => {
                format!("snapshot restore NEW_SNAPSHOT --to {to} --data-dir NEW_DIR")
            }
            _ => format!("migrate --to {to} --data-dir {dir} --out-dir NEW_DIR"),
        };
        let settings = match self.settings.as_str() {
            "" => String::new(),
            file => format!(" --settings {}", shell_quote(&file)),
        };
        vec![
            format!(
                "ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl snapshot save before.db    # then stop {stop}"
            ),
            format!("etchedutl migrate{settings} --check --data-dir {dir}"),
            start,
            format!("etchedutl {rollback_command}    # only to go back"),
        ]
    }

    fn json(&self) -> Value {
        let mut report = json!({
            "verdict": self.verdict(), "obstacles": self.obstacles(), "warnings": self.warnings(),
            "notShown": self.not_shown(), "next": self.next_steps(),
        });
        if let Ok(rehearsal) = &self.result {
            let [revisions, leases, users, roles] = rehearsal.counts;
            report["compared"] = json!({
                "release": rehearsal.release.to_string(), "firstIndex": rehearsal.indexes.0, "lastIndex": rehearsal.indexes.1,
                "entries": rehearsal.entries, "revisions": revisions, "leases": leases, "users": users, "roles": roles,
                "differences": rehearsal.applied.count, "differencesAfterWayBack": rehearsal.rollback.count,
            });
            report["move"] = json!({
                "databaseBytes": rehearsal.directory.database_bytes, "storeBytes": rehearsal.store_bytes, "quotaBytes": self.quota(),
                "seconds": rehearsal.conversion.as_secs_f64(), "memoryBytes": rehearsal.memory_bytes, "diskBytes": disk_bytes(rehearsal),
                "wayBackBytes": rehearsal.rollback_bytes,
            });
        }
        report
    }

    fn text(&self) -> String {
        let report = self.result.as_ref().ok();
        let mut text = format!("Result: {}\n", self.verdict());
        for (title, lines) in [
            ("Obstacles", self.obstacles()),
            ("Compared", report.map(comparison_lines).unwrap_or_default()),
            ("The move", report.map(|report| cost_lines(report, self.quota())).unwrap_or_default()),
            ("Warnings", self.warnings()),
            ("Not shown", self.not_shown()),
            ("Next", self.next_steps()),
        ] {
            if !lines.is_empty() {
                let lines: Vec<String> = lines.iter().map(|line| sanitize::line(line)).collect();
                text += &format!("\n{title}:\n  {}\n", lines.join("\n  "));
            }
        }
        text
    }
}

fn comparison_lines(report: &RehearsalReport) -> Vec<String> {
    let (first, last) = report.indexes;
    let [revisions, leases, users, roles] = report.counts;
    let kinds: Vec<String> =
        report.entries.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
    let Differences { count: applied, .. } = &report.applied;
    let Differences { count: rollback_count, .. } = &report.rollback;
    let entries = match last - first + 1 {
        1 => format!("1 entry, at index {first}"),
        count => format!("{count} entries, from index {first} to {last}"),
    };
    vec![
        format!("{entries}: {}", kinds.join(", ")),
        format!("revisions of keys {revisions}, leases {leases}, users {users}, roles {roles}"),
        format!(
            "differences: {applied} after etched has applied the log, {rollback_count} after converting back to {}",
            report.release
        ),
    ]
}

/// Returns the free space that a conversion needs: the new database plus the startup margin.
const fn disk_bytes(report: &RehearsalReport) -> u64 {
    report.store_bytes + super::MARGIN_BYTES
}

fn cost_lines(report: &RehearsalReport, quota: Option<u64>) -> Vec<String> {
    let size = |bytes: u64| format!("{:.1} MB", bytes as f64 / 1e6);
    let quota = quota.map_or("there is no quota".to_owned(), |quota| {
        format!("that is {} % of the quota of {}", report.store_bytes * 100 / quota, size(quota))
    });
    let memory = report
        .memory_bytes
        .map(|bytes| format!(" and {} of memory", size(bytes)))
        .unwrap_or_default();
    vec![
        format!(
            "size: {} in etcd, {} in etched; {quota}",
            size(report.directory.database_bytes),
            size(report.store_bytes)
        ),
        format!(
            "conversion of the snapshot on this machine: {:.1} s{memory}",
            report.conversion.as_secs_f64()
        ),
        format!(
            "free disk space: {} for the migration, {} for converting back",
            size(disk_bytes(report)),
            size(report.rollback_bytes + super::MARGIN_BYTES)
        ),
    ]
}
