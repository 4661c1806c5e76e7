//! `etchedutl backup run`.

use etched::cobra::{ArgumentError, Flag, Kind, ParsedArguments};
use etched_backup::Settings;

use super::access::{self, access};
use super::{flag, prune, required};
use crate::Failure;

const TO: Flag =
    flag("to", Kind::Text, "", "Required. Place of the backup: a folder, or s3://, gs:// or az://");
const METRICS: Flag =
    flag("metrics-addr", Kind::Text, "", "Address for /metrics, such as http://127.0.0.1:2390");

const HOURLY: Flag = Flag {
    default: "",
    help: "Remove old data each hour, but keep all changes of this many last hours (48 if only --keep-daily is given). By default, all data is kept",
    ..prune::HOURLY
};
const DAILY: Flag = Flag {
    default: "",
    help: "Remove old data each hour, but keep one moment of each of this many last days (30 if only --keep-hourly is given)",
    ..prune::DAILY
};

pub(super) const FLAGS: [Flag; 11] = [
    access::ENDPOINTS,
    TO,
    METRICS,
    HOURLY,
    DAILY,
    access::CA,
    access::CERT,
    access::KEY,
    access::SKIP_VERIFY,
    access::USER,
    access::PASSWORD,
];

pub(super) fn run(given: &ParsedArguments, usage: String) -> Result<String, Failure> {
    let place = required(given, &TO, usage.clone())?;
    let Some(access) = access(given)? else {
        let error = ArgumentError::Required(access::ENDPOINTS.name);
        return Err(Failure::Arguments { error, usage });
    };
    let metrics = Some(given.text(&METRICS)).filter(|text| !text.is_empty()).map(str::to_owned);
    // Zeros alone keep everything.
    let prunes = [HOURLY, DAILY].iter().any(|flag| !matches!(given.text(flag), "" | "0"));
    let keep = prunes.then(|| prune::keep(given));
    let settings = Settings { access, place: place.to_owned(), metrics, keep };
    super::allocator::keep_no_free_memory();
    etched_backup::run(&settings, &mut |line| eprintln!("{line}"))
        .map_err(|error| Failure::Failed(error.to_string()))?;
    Ok(String::new())
}
