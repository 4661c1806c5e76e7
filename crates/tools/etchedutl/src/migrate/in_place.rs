//! `etchedutl migrate --to RELEASE --in-place`: converts a data directory back to etcd's format, without a second
//! directory.

use std::path::Path;

use etched_command_line::cobra::ParsedArguments;
use etched_command_line::flags;
use etched_datadir::etcd_release::Release;
use etched_datadir::in_place::{InPlaceOutcome, convert};
use serde_json::json;

use super::settings;
use crate::output::Format;
use crate::progress::with_progress_bar;
use crate::{Failure, data_dir, restore};

flags! {
    pub(super) IN_PLACE = "in-place", bool, "",
        "With --to: convert --data-dir in place. Does nothing if the directory contains no etched data";
    pub(super) ALL_STOPPED = "all-stopped", bool, "",
        "With --in-place: confirm that all members are stopped, which allows lowering the cluster version";
}

pub(super) fn run(args: &ParsedArguments, dir: &str, release: Release) -> Result<String, Failure> {
    let format = Format::simple_or_json(args)?;
    let (etched_settings, quota_bytes) = settings::for_rollback(args)?;
    let all_stopped = args.get(&ALL_STOPPED);
    let failed = |reason| Failure::Failed(format!("cannot migrate {dir} to {release}: {reason}"));
    let result =
        with_progress_bar(|progress| convert(release, Path::new(dir), all_stopped, progress));
    match (result.map_err(|error| failed(restore::export_message(&error)))?, format) {
        (InPlaceOutcome::NeedsAllStopped, _) => Err(failed(format!(
            "the cluster version is too high for {release}. Stop ALL members, and then convert each with \
             --all-stopped. Alternatively, specify the cluster's own version in --to, which needs no outage. The \
             directory has not changed"
        ))),
        (result, Format::Json) => {
            let report = json!({"converted": result != InPlaceOutcome::NotNeeded, "etchedOnlySettings": etched_settings});
            Ok(format!("{report}\n"))
        }
        (InPlaceOutcome::NotNeeded, _) if super::is_etcd_data_dir(dir) => {
            Ok(format!("{dir} already is a data directory of etcd; nothing has changed\n"))
        }
        (InPlaceOutcome::NotNeeded, _) => {
            let message = format!("{dir} has no data of etched; nothing has changed");
            Ok(data_dir::with_hint(message, Path::new(dir)) + "\n")
        }
        (InPlaceOutcome::Converted(kept_dirs), _) => {
            let kept_dirs: Vec<_> = kept_dirs.iter().map(|dir| dir.to_string_lossy()).collect();
            let database = std::fs::metadata(etched_datadir::offline::store_file(Path::new(dir)));
            Ok(format!(
                "{dir} now is a data directory of {release}\n{}{}remove {} once etcd is working, and never start a \
                 server from it\n",
                super::quota_advice(database.map_or(0, |file| file.len()), quota_bytes),
                super::advice(release, false, &etched_settings),
                kept_dirs.join(" and ")
            ))
        }
    }
}
