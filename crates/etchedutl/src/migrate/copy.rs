//! `etchedutl migrate --from`: copies a live etcd over its client API into a new data directory.

use std::path::Path;

use etched_migrate::copy_from;
use etched_migrate::plan::{Copied, CopyError};

use crate::Failure;
use crate::access::client_config_for;
use crate::output::Format;
use crate::{restore, sanitize};
use etched_cli::cobra::{ArgumentError, ParsedArguments};
use etched_cli::flags;

flags! {
    pub(crate) FROM = "from", String, "",
        "Copy the running etcd at these endpoints into the new data directory --data-dir. Clients can keep writing during the copy. To resume an interrupted copy, run the same command again";
    pub(crate) FOLLOW = "follow", bool, "",
        "With --from: keep copying new writes until you press Ctrl-C";
}

/// Runs the copy, and returns a summary.
///
/// # Errors
/// [`Failure`].
pub(crate) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    let data_dir = args.text(&super::DATA_DIR);
    if data_dir.is_empty() {
        return Err(ArgumentError::Required(super::DATA_DIR.name).into());
    }
    let format = Format::simple_or_json(args)?;
    let access = client_config_for(args, FROM.name, args.text(&FROM))?;
    let target = restore::plan(args, Path::new(""), 0, &single_member_cluster(args))?;
    let follow = args.get(&FOLLOW);
    let copied = copy_from(&access, &target, follow, &mut sanitize::note);
    let copied = copied.map_err(|error| {
        let reason = match &error {
            CopyError::Restore(error) => restore::message(error),
            error => error.to_string(),
        };
        let reason = sanitize::line(&reason);
        Failure::Failed(format!("cannot copy {} to {data_dir}: {reason}", args.text(&FROM)))
    })?;
    Ok(text(data_dir, &copied, format))
}

/// Returns the new cluster's configuration. The cluster starts with a single member, which the other members join
/// later, because a separate copy for each member would end at a different revision.
fn single_member_cluster(args: &ParsedArguments) -> String {
    let name = args.text(&restore::NAME);
    let urls = args.text(&restore::PEER_URLS).split(',').map(|url| format!("{name}={url}"));
    urls.collect::<Vec<_>>().join(",")
}

fn text(data_dir: &str, copied: &Copied, format: Format) -> String {
    let Copied { revision, hash, source_revision, users_changed } = copied;
    if let Format::Json = format {
        let name = serde_json::Value::from(data_dir);
        let source = serde_json::Value::from(*source_revision);
        return format!(
            "{{\"dataDir\":{name},\"revision\":{revision},\"hash\":{},\"hashRevision\":{},\"compactRevision\":{},\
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
        "wrote a data directory for etched: {data_dir}\n\
         it has all data of the source up to revision {revision}\n\
         source and copy have the same hash {} at revision {}\n{after}",
        hash.hash, hash.revision
    )
}
