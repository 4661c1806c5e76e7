//! `etchedutl du`: prints which prefixes and keys use the space. An etched member computes the sizes from its key index.

use bytes::Bytes;
use etched_client::{Channel, Client, Error};
use etched_command_line::cobra::{Flag, FlagSpec, ParsedArguments};
use etched_proto::etchedpb::{Size, UsageRequest, UsageResponse};
use etched_proto::keys;
use etched_system::binary_size_text;
use serde_json::{Value, json};

use crate::output::Format;
use crate::usage::concat_flags;
use crate::{Failure, access, columns};

const LIMIT: Flag<u64> = Flag::new("limit", "20", "Number of entries to list, up to 10000");

pub(crate) const FLAGS: [FlagSpec; 15] = concat_flags(&[&[LIMIT.spec], &access::FLAGS]);

/// The sizes, and the database of the member that has measured them.
struct Report {
    usage: UsageResponse,
    file_bytes: u64,
    in_use_bytes: u64,
}

pub(crate) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    let prefix = match args.positionals.as_slice() {
        [] => Bytes::new(),
        [prefix] => prefix.clone().into(),
        _ => return Err(Failure::Positionals),
    };
    let format = Format::simple_or_json(args)?;
    let limit = u32::try_from(args.get(&LIMIT)).unwrap_or(u32::MAX);
    let request = UsageRequest { prefix, limit, serializable: false };
    let report = access::with_cluster(args, async |client, login| {
        measure(client, login, &request).await.map_err(|error| match error {
            Error::PermissionDenied(_) => {
                Failure::Failed(format!("{error}: name a prefix whose keys you may all read"))
            }
            error => error.into(),
        })
    })?;
    Ok(if format == Format::Json { as_json(&report).to_string() + "\n" } else { render(&report) })
}

async fn measure(
    client: &Client,
    login: &Channel,
    request: &UsageRequest,
) -> Result<Report, Error> {
    let Some((usage, channel)) = etched_activity::space::usage(client, login, request).await?
    else {
        let text = "no reachable member reports sizes, which etcd and etched before 0.2.0 cannot do; \
                    etchedutl console estimates them";
        return Err(Error::Refused(text.to_owned()));
    };
    let status = channel.member_status().await?;
    let file_bytes = status.db_size.unsigned_abs();
    Ok(Report { usage, file_bytes, in_use_bytes: status.db_size_in_use.unsigned_abs() })
}

/// A size as JSON. `quota list` uses the same fields.
pub(crate) fn size_as_json(size: &Size) -> Value {
    json!({
        "name": keys::display(&size.name),
        "isPrefix": size.is_prefix,
        "keys": size.keys,
        "currentBytes": size.current_bytes,
        "historyBytes": size.history_bytes,
    })
}

fn as_json(Report { usage, file_bytes, in_use_bytes }: &Report) -> Value {
    json!({
        "revision": usage.header.unwrap_or_default().revision,
        "total": usage.total.as_ref().map(size_as_json),
        "entries": usage.entries.iter().map(size_as_json).collect::<Value>(),
        "omitted": usage.omitted,
        "largest": usage.largest.iter().map(size_as_json).collect::<Value>(),
        "dbSize": file_bytes,
        "dbSizeInUse": in_use_bytes,
    })
}

fn row(size: &Size, name: String) -> Vec<String> {
    let Size { keys, current_bytes, history_bytes, .. } = *size;
    let bytes = [current_bytes + history_bytes, current_bytes, history_bytes];
    bytes.map(binary_size_text).into_iter().chain([keys.to_string(), name]).collect()
}

fn render(Report { usage, file_bytes, in_use_bytes }: &Report) -> String {
    let total = usage.total.clone().unwrap_or_default();
    let heads = ["SIZE", "CURRENT", "HISTORY", "KEYS", "PREFIX OR KEY"];
    let mut rows = vec![heads.map(str::to_owned).to_vec()];
    let mut rest = total.clone();
    for entry in &usage.entries {
        rows.push(row(entry, keys::display(&entry.name)));
        rest.keys = rest.keys.saturating_sub(entry.keys);
        rest.current_bytes = rest.current_bytes.saturating_sub(entry.current_bytes);
        rest.history_bytes = rest.history_bytes.saturating_sub(entry.history_bytes);
    }
    rows.extend((usage.omitted > 0).then(|| row(&rest, format!("({} more)", usage.omitted))));
    rows.push(row(&total, "(total)".to_owned()));
    let mut text = columns::render(&rows, &[0, 1, 2, 3]) + "\n";
    if let [outer, .., inner] = &usage.largest[..] {
        text += &format!(
            "Most of {} is {}.\n",
            keys::display(&outer.name),
            keys::describe(inner, binary_size_text)
        );
    }
    let scope = if total.name.is_empty() { "" } else { " for all keys" };
    text + &format!(
        "The sizes are those of uncompressed keys and values. The database uses {}{scope}, in a file of {}.\n\
         It compresses large values, and adds about 50 bytes to each version of a key.\n",
        binary_size_text(*in_use_bytes),
        binary_size_text(*file_bytes),
    )
}
