//! `etchedutl migrate --from`: copies a live etcd over its client API into a new data directory or snapshot file.

use std::path::Path;

use etched_backup::{Copied, CopyError, Destination, copy};

use super::{DATA_DIR, WAL_DIR};
use crate::Failure;
use crate::access::client_config_for;
use crate::output::Format;
use crate::{restore, sanitize};
use etched_command_line::cobra::{ArgumentError, ParsedArguments};
use etched_command_line::flags;

flags! {
    pub(crate) FROM = "from", String, "",
        "Copy the running etcd at these endpoints into the new --data-dir or --snapshot-file. Clients can keep writing during the copy. To resume an interrupted copy into a directory, run the same command again";
    pub(crate) FOLLOW = "follow", bool, "",
        "With --from: keep copying new writes until you press Ctrl-C";
    pub(crate) SNAPSHOT = "snapshot-file", String, "",
        "With --from: write a new snapshot file in the format of \"etcdctl snapshot save\", instead of a data directory";
}

/// Runs the copy, and returns a summary.
///
/// # Errors
/// [`Failure`].
pub(crate) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    let format = Format::simple_or_json(args)?;
    let destination = destination(args)?;
    let access = client_config_for(args, FROM.name, args.text(&FROM))?;
    let copied = copy(&access, &destination, args.get(&FOLLOW), &mut sanitize::note);
    let copied = copied.map_err(|error| {
        let reason = match &error {
            CopyError::Restore(error) => restore::message(error),
            error => error.to_string(),
        };
        let reason = sanitize::line(&reason);
        let path = destination.path().display();
        Failure::Failed(format!("cannot copy {} to {path}: {reason}", args.text(&FROM)))
    })?;
    Ok(text(&destination, &copied, format))
}

fn destination(args: &ParsedArguments) -> Result<Destination, Failure> {
    let Some(file) = args.path(&SNAPSHOT) else {
        if args.text(&DATA_DIR).is_empty() {
            return Err(ArgumentError::Required(DATA_DIR.name).into());
        }
        let plan = restore::plan(args, Path::new(""), 0, &single_member_cluster(args))?;
        return Ok(Destination::Directory(plan));
    };
    let directory_flags = [DATA_DIR, WAL_DIR, restore::NAME, restore::PEER_URLS, restore::TOKEN];
    match directory_flags.iter().find(|flag| args.overrides(&flag.spec)) {
        Some(flag) => Err(Failure::BadArguments(format!(
            "--{} applies only to a data directory: pass it to the tool that restores the snapshot file",
            flag.name
        ))),
        None => Ok(Destination::SnapshotFile(file)),
    }
}

/// Returns the new cluster's configuration. The cluster starts with a single member, which the other members join
/// later, because a separate copy for each member would end at a different revision.
fn single_member_cluster(args: &ParsedArguments) -> String {
    let name = args.text(&restore::NAME);
    let urls = args.text(&restore::PEER_URLS).split(',').map(|url| format!("{name}={url}"));
    urls.collect::<Vec<_>>().join(",")
}

fn text(destination: &Destination, copied: &Copied, format: Format) -> String {
    let Copied { revision, hash, source_revision, users_changed } = copied;
    let path = destination.path().to_string_lossy();
    let (field, what) = match destination {
        Destination::Directory(_) => ("dataDir", "a data directory for etched"),
        Destination::SnapshotFile(_) => ("snapshotFile", "a snapshot file"),
    };
    if let Format::Json = format {
        let name = serde_json::Value::from(path);
        let source = serde_json::Value::from(*source_revision);
        return format!(
            "{{\"{field}\":{name},\"revision\":{revision},\"hash\":{},\"hashRevision\":{},\"compactRevision\":{},\
             \"sourceRevision\":{source},\"usersChanged\":{users_changed}}}\n",
            hash.hash, hash.revision, hash.compact_revision
        );
    }
    let after = match source_revision {
        Some(source) if source > revision => format!(
            "the source has newer writes, up to revision {source}; they are not in the copy\n"
        ),
        Some(_) if *users_changed => {
            "users, roles, authentication, alarms or leases changed on the source after the copy; these changes are not in the copy\n"
                .to_owned()
        }
        Some(source) if source < revision => format!(
            "the source is now at revision {source}, which is older than the copy; it was probably restored from a backup\n"
        ),
        Some(_) => "the source is still at the same revision: the copy is complete\n".to_owned(),
        None => format!(
            "the source is no longer responding; check whether it has newer writes than revision {revision}\n"
        ),
    };
    format!(
        "wrote {what}: {path}\n\
         it has all data of the source up to revision {revision}\n\
         source and copy have the same hash {} at revision {}\n{after}",
        hash.hash, hash.revision
    )
}
