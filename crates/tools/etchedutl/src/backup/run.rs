//! `etchedutl backup run`.

use std::time::Duration;

use etched_backup::{Encryption, Settings};
use etched_command_line::cobra::{Flag, FlagSpec, ParsedArguments};
use etched_command_line::flags;
use etched_command_line::go_values::GoDuration;

use super::{key_file, prune, required};
use crate::Failure;
use crate::access::{self, client_config};
use crate::usage::concat_flags;

const HOURLY: Flag<u32> = prune::HOURLY.without_default(
    "Prune every hour, keeping every change for this many hours (48 if only --keep-daily is set). By default, nothing is pruned",
);
const DAILY: Flag<u32> = prune::DAILY.without_default(
    "Prune every hour, keeping one restore point per day for this many days (30 if only --keep-hourly is set)",
);

flags! {
    const OWN_FLAGS;

    TO = "to", String, "",
        "Required. Location of the backup: a directory, or an s3://, gs:// or az:// URL";
    METRICS = "metrics-addr", String, "",
        "URL at which to serve /metrics, such as http://127.0.0.1:2390";
    HOURLY;
    DAILY;
    INTERVAL = "piece-interval", GoDuration, "1s",
        "How often new changes are stored, at least 1s. A longer interval needs fewer storage requests, but loses more data if the backup and the cluster fail together";
    RECIPIENT = "recipient", Vec<String>, "",
        "Encrypt the backup to this age public key, which starts with age1. Can be repeated";
    RECIPIENTS_FILE = "recipients-file", Vec<String>, "",
        "Encrypt the backup to the public keys in this file, one per line";
}

pub(super) const FLAGS: [FlagSpec; 21] = concat_flags(&[&OWN_FLAGS, &access::FLAGS]);

pub(super) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    let location = required(args, &TO)?;
    let access = client_config(args)?;
    let encryption = encryption(args)?;
    let interval = interval(args)?;
    let metrics = Some(args.text(&METRICS)).filter(|text| !text.is_empty()).map(str::to_owned);
    // Pruning is disabled if both flags are zero or unset.
    let prunes = [HOURLY, DAILY].iter().any(|flag| args.get(flag) > 0);
    let keep = prunes.then(|| prune::retention(args));
    let settings = Settings {
        access,
        repository: location.to_owned(),
        encryption,
        interval,
        metrics,
        retention: keep,
    };
    // Return freed memory at once. A running backup frees many large buffers, and a delay doubles its memory.
    mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, 0);
    etched_backup::run(&settings, &mut crate::sanitize::note)
        .map_err(|error| Failure::Failed(error.to_string()))?;
    Ok(String::new())
}

/// Rejects an empty flag, so that an unset shell variable cannot disable encryption.
fn encryption(args: &ParsedArguments) -> Result<Encryption, Failure> {
    let Some(flag) = [RECIPIENT, RECIPIENTS_FILE].into_iter().find(|flag| args.has(flag)) else {
        return Ok(Encryption::default());
    };
    let mut keys = args.get(&RECIPIENT);
    for path in args.get(&RECIPIENTS_FILE) {
        let text = key_file(&RECIPIENTS_FILE, &path)?;
        let flag_failure =
            |reason| Failure::BadArguments(format!("--{}: {reason}", RECIPIENTS_FILE.name));
        Encryption::for_recipients(&text).map_err(flag_failure)?;
        keys.push(text);
    }
    let flag_failure = |reason| Failure::BadArguments(format!("--{}: {reason}", flag.name));
    Encryption::for_recipients(&keys.join("\n")).map_err(flag_failure)
}

fn interval(args: &ParsedArguments) -> Result<Duration, Failure> {
    let interval =
        Some(args.get(&INTERVAL).to_duration()).filter(|interval| interval.as_secs() >= 1);
    interval.ok_or_else(|| Failure::BadArguments("--piece-interval must be at least 1s".to_owned()))
}
