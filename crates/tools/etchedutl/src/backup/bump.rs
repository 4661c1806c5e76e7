//! Chooses how far `backup restore` raises the revision of a new data directory.
//!
//! Clients remember the revisions that they have seen. If the restored cluster used them again, a resumed watch would
//! skip events without an error.

use etched_backup::Backup;
use etched_command_line::cobra::{Flag, ParsedArguments};

use crate::Failure;
use crate::restore as directory;

pub(super) const BUMP: Flag<u64> = directory::BUMP.without_default(
    "Amount to add to the restored revision; 0 keeps the revision and the history. By default, a single member starts 1000000000 above the backup's highest revision. Required for several members",
);
pub(super) const COMPACTED: Flag<bool> = directory::COMPACTED.without_default(
    "Treat all revisions before the new one as compacted. Every bump of the revision does that",
);

/// The distance from the backup's highest revision. It exceeds any realistic number of writes that the backup missed.
const MARGIN: u64 = 1_000_000_000;

/// Returns the bump that the flags specify, if any.
pub(super) fn requested(args: &ParsedArguments) -> Result<Option<u64>, Failure> {
    let bump = args.explicit(&BUMP);
    if args.has(&COMPACTED) {
        directory::check_bump(args, bump.unwrap_or(MARGIN))?;
    }
    Ok(bump)
}

/// Returns the bump for restoring `revision` to one of a cluster's `members`.
///
/// Several members must be given their bump, because the backup's highest revision can rise between their restores.
pub(super) fn choose(
    requested: Option<u64>,
    backup: &Backup,
    revision: i64,
    members: usize,
) -> Result<u64, String> {
    let highest = backup.highest_revision.max(revision);
    let default = highest.abs_diff(revision) + MARGIN;
    match requested {
        None if members > 1 => Err(format!(
            "to restore several members, pass each the same --bump-revision {default}: the cluster then starts \
             {MARGIN} above the backup's highest revision, so that no watch misses events. A bump of 0 keeps the revision"
        )),
        None => Ok(default),
        Some(bump) if !(1..=highest.abs_diff(revision)).contains(&bump) => Ok(bump),
        Some(bump)
            if members > 1 && has_started_at(backup, revision.saturating_add_unsigned(bump)) =>
        {
            eprintln!(
                "warning: a cluster has already started with this revision and bump. That is right for a member that \
                 is restored late. If you restore all members again, use --bump-revision {default}"
            );
            Ok(bump)
        }
        Some(_) => Err(format!(
            "the backup has revision {highest}, so watches would miss events after this restore: pass each member \
             --bump-revision {default}. A bump of 0 keeps the revision"
        )),
    }
}

/// Whether the backup has seen a cluster that a restore has raised to `revision`.
fn has_started_at(backup: &Backup, revision: i64) -> bool {
    backup.compact_revisions.contains(&revision)
}
