//! `etchedutl migrate --from`: copies a live etcd over its client API into a new data directory.

use std::path::{Path, PathBuf};

use etched_server::{Copied, CopyError, CopyPlan, TlsInfo};

use crate::Failure;
use crate::output::Format;
use crate::restore;
use etched::cobra::{ArgumentError, Flag, Kind, ParsedArguments};

const fn flag(name: &'static str, kind: Kind, help: &'static str) -> Flag {
    Flag { name, short: None, kind, default: "", help }
}

pub(crate) const FROM: Flag = flag(
    "from",
    Kind::Text,
    "Copy the running etcd at these endpoints into the new data directory --data-dir. Clients may write to the source during the copy. To continue an interrupted copy, run the same command again",
);
pub(crate) const FOLLOW: Flag =
    flag("follow", Kind::Switch, "With --from: continue to copy new writes until you press Ctrl-C");
pub(crate) const CA: Flag =
    flag("cacert", Kind::Text, "With --from: verify the source's certificate using this CA bundle");
pub(crate) const CERT: Flag =
    flag("cert", Kind::Text, "With --from: identify to the source using this TLS certificate file");
pub(crate) const KEY: Flag =
    flag("key", Kind::Text, "With --from: identify to the source using this TLS key file");
pub(crate) const SKIP_VERIFY: Flag = flag(
    "insecure-skip-tls-verify",
    Kind::Switch,
    "With --from: do not check the source's certificate (only for tests)",
);
pub(crate) const USER: Flag =
    flag("user", Kind::Text, "With --from: username[:password], of a user with the role root");
pub(crate) const PASSWORD: Flag = flag(
    "password",
    Kind::Text,
    "With --from: password of --user. Use ETCDCTL_PASSWORD instead, so that other users of this machine cannot see it",
);

/// Variable with the password, etcdctl's.
const PASSWORD_VARIABLE: &str = "ETCDCTL_PASSWORD";

/// Copies, and returns a summary. `usage` is the usage text of the command.
///
/// # Errors
/// [`Failure`].
pub(crate) fn run(given: &ParsedArguments, usage: String) -> Result<String, Failure> {
    let data_dir = given.text(&super::DATA_DIR);
    if data_dir.is_empty() {
        let error = ArgumentError::Required(super::DATA_DIR.name);
        return Err(Failure::Arguments { error, usage });
    }
    let format = Format::simple_or_json(given)?;
    let file = |flag| Some(given.text(flag)).filter(|path| !path.is_empty()).map(PathBuf::from);
    let endpoints = given.text(&FROM).split(',').filter(|endpoint| !endpoint.is_empty());
    let plan = CopyPlan {
        endpoints: endpoints.map(str::to_owned).collect(),
        tls: TlsInfo {
            cert_file: file(&CERT),
            key_file: file(&KEY),
            trusted_ca_file: file(&CA),
            ..TlsInfo::default()
        },
        skip_verify: given.is_on(SKIP_VERIFY.name),
        user: user(given)?,
        follow: given.is_on(FOLLOW.name),
        target: restore::plan(given, Path::new(""), 0, &alone(given))?,
    };
    let copied = etched_server::copy(&plan, &mut |line| eprintln!("{line}"));
    let copied = copied.map_err(|error| {
        let reason = match &error {
            CopyError::Restore(error) => restore::message(error),
            error => error.to_string(),
        };
        Failure::Failed(format!("cannot copy {} to {data_dir}: {reason}", given.text(&FROM)))
    })?;
    Ok(text(data_dir, &copied, format))
}

/// The new cluster. It has one member, which others join: a second copy, made for another member, would be of another
/// revision.
fn alone(given: &ParsedArguments) -> String {
    let name = given.text(&restore::NAME);
    let urls = given.text(&restore::PEER_URLS).split(',').map(|url| format!("{name}={url}"));
    urls.collect::<Vec<_>>().join(",")
}

/// Name and password, as etcdctl takes them.
fn user(given: &ParsedArguments) -> Result<Option<(String, String)>, Failure> {
    let (user, password) = (given.text(&USER), given.text(&PASSWORD));
    let (name, password) = match (user, password) {
        ("", _) => return Ok(None),
        (user, "") => match user.split_once(':') {
            Some((name, password)) => (name, password.to_owned()),
            None => (user, std::env::var(PASSWORD_VARIABLE).unwrap_or_default()),
        },
        (user, password) => (user, password.to_owned()),
    };
    if password.is_empty() {
        let text = format!(
            "--user needs a password: give it as NAME:PASSWORD, in --password or in {PASSWORD_VARIABLE}"
        );
        return Err(Failure::BadArguments(text));
    }
    Ok(Some((name.to_owned(), password)))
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
            "users, roles, authentication, alarms or leases of the source have changed after the copy; these changes are not in the copy\n"
                .to_owned()
        }
        Some(source) if source < revision => format!(
            "the source is now at revision {source}, which is older than the copy; it was probably restored from a backup\n"
        ),
        Some(_) => "the source is still at the same revision: the copy is complete\n".to_owned(),
        None => format!(
            "the source no longer answers; check whether it has newer writes than revision {revision}\n"
        ),
    };
    format!(
        "wrote a data directory for etched: {data_dir}\n\
         it has all data of the source up to revision {revision}\n\
         source and copy have the same hash {} at revision {}\n{after}",
        hash.hash, hash.revision
    )
}
