//! `etchedutl backup verify`.

use etched::cobra::{Flag, Kind, ParsedArguments};
use etched_backup::{Verified, verify};
use serde_json::json;

use super::access::{self, access};
use super::{FROM, TIMELINE, flag, is_json, with_backup};
use crate::Failure;

const REVISION: Flag =
    flag("revision", Kind::Number, "0", "Revision to restore; 0 is the last one of the backup");
pub(super) const FLAGS: [Flag; 10] = [
    FROM,
    TIMELINE,
    REVISION,
    access::ENDPOINTS,
    access::CA,
    access::CERT,
    access::KEY,
    access::SKIP_VERIFY,
    access::USER,
    access::PASSWORD,
];

pub(super) fn run(given: &ParsedArguments, usage: String) -> Result<String, Failure> {
    let is_json = is_json(given)?;
    let access = access(given)?;
    let revision = given.text(&REVISION).parse().ok().filter(|revision| *revision > 0);
    let verified =
        with_backup(given, usage, async |backup| verify(&backup, revision, access.as_ref()).await)?;
    let Verified { timeline, hash, is_compared } = verified;
    if is_json {
        let verified = json!({
            "timeline": timeline.to_string(),
            "hash": hash.hash,
            "hashRevision": hash.revision,
            "compactRevision": hash.compact_revision,
            "isCompared": is_compared,
        });
        return Ok(format!("{verified}\n"));
    }
    let compared = match is_compared {
        true => "the cluster has the same hash",
        false => "it was not compared with a cluster, because there is no --endpoints",
    };
    Ok(format!(
        "revision {} can be restored; its hash is {}\n{compared}\n",
        hash.revision, hash.hash
    ))
}
