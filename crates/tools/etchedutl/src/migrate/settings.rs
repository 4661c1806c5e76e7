//! The flag `--settings` of `etchedutl migrate`.

use std::path::Path;

use etched_command_line::cobra::ParsedArguments;
use etched_command_line::flags;
use etched_member::start::preflight::check_move;
use etched_server_flags::review::{self, Directory, MoveCheck, Review};

use crate::Failure;

flags! {
    pub(super) FILE = "settings", String, "",
        "With --rehearse, --check or --to: check the member's settings in this config file, environment file, static pod manifest, systemd unit or Compose file";
}

/// Validates the settings file in the same way as a server starting on `directory`. Without the flag, validates the
/// default settings.
pub(super) fn review(
    args: &ParsedArguments,
    directory: Option<&Directory>,
) -> Result<Review, Failure> {
    let path = args.text(&FILE);
    let directory = directory.map(|directory| (directory, check_move as MoveCheck));
    review::review((!path.is_empty()).then(|| Path::new(path)), directory)
        .map_err(|reason| Failure::Failed(format!("cannot read the settings in {path}: {reason}")))
}

/// Returns the etched-only settings and the quota, which is `u64::MAX` if unlimited. Without a valid file, returns all
/// etched-only settings and `None`.
pub(super) fn for_rollback(args: &ParsedArguments) -> Result<(Vec<String>, Option<u64>), Failure> {
    let review = match review(args, None) {
        // The settings file is used only to shorten the advice, so invalid contents must not block a rollback to etcd.
        Err(_) if Path::new(args.text(&FILE)).is_file() => None,
        review => Some(review?),
    };
    Ok(match review {
        Some(Review { etched_only, member: Some(member), .. }) => {
            (etched_only, Some(member.quota_bytes.unwrap_or(u64::MAX)))
        }
        _ => (review::all_etched_only_settings(), None),
    })
}
