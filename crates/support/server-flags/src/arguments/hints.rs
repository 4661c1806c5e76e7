//! Hints for common configuration mistakes. A hint is appended to etcd's error message, which is left unchanged.

use etched_command_line::spelling::nearest;

use crate::flags::{self, Flag, Group, Kind};
use etched_command_line::go_values::GoDuration;

/// Returns a hint for an unknown flag.
pub fn for_flag(unknown: &str) -> Option<String> {
    let documented = flags::all().filter(|flag| flag.group != Group::Ignored);
    nearest(unknown, documented.map(|flag| flag.name)).map(|name| format!("did you mean --{name}?"))
}

/// Returns a hint for an invalid flag value.
pub fn for_value(flag: &Flag, value: &str) -> Option<String> {
    match flag.kind {
        Kind::Urls => {
            let without_scheme =
                value.split(',').find(|url| !url.is_empty() && !url.contains(":/"))?;
            let host = if without_scheme.starts_with(':') { "0.0.0.0" } else { "" };
            let port = if without_scheme.contains(':') { "" } else { ":PORT" };
            Some(format!(
                "a URL needs a scheme: write http://{host}{without_scheme}{port}, or https:// for TLS"
            ))
        }
        Kind::Duration if value.parse::<u64>().is_ok() => {
            Some(format!("a duration needs a unit, as in {value}s, {value}m or {value}h"))
        }
        _ if matches!(flag.name, "heartbeat-interval" | "election-timeout") => {
            let milliseconds = GoDuration::parse(value).ok()?.0 / 1_000_000;
            (milliseconds > 0).then(|| format!("write milliseconds without a unit: {milliseconds}"))
        }
        _ if flag.name.ends_with("-bytes") => {
            let bytes = parse_size(value)?;
            Some(format!("write bytes without a unit: {bytes}"))
        }
        _ => None,
    }
}

/// Parses a size such as `8GB` or `1.5 Mi` into bytes. Units are powers of 1024, as in etcd's limits.
fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|letter: char| letter.is_ascii_alphabetic())?);
    let unit = unit.to_ascii_lowercase();
    let unit = unit.trim_end_matches('b').trim_end_matches('i');
    let power = ["", "k", "m", "g", "t"].iter().position(|prefix| *prefix == unit)?;
    let bytes = number.trim().parse::<f64>().ok()? * (1_u64 << (10 * power)) as f64;
    (1.0..1e18).contains(&bytes).then_some(bytes as u64)
}

/// Returns a hint for an unexpected positional argument.
pub fn for_positional(word: &str) -> Option<String> {
    Some(match word {
        "help" | "version" => format!("use etched --{word}"),
        "true" | "false" => format!("write the value of a switch after =, as in --pre-vote={word}"),
        "backup" | "console" | "migrate" | "recover" | "hashkv" => format!("use etchedutl {word}"),
        "snapshot" | "defrag" => {
            format!("use etcdctl {word} for a running server, and etchedutl {word} for files")
        }
        "put" | "get" | "del" | "watch" | "lease" | "member" | "endpoint" => {
            format!("use etcdctl {word}")
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_flag_gets_a_suggestion_only_if_one_is_close() {
        for (unknown, expected) in [
            ("data-dri", "data-dir"),
            ("data_dir", "data-dir"),
            ("listen-client-url", "listen-client-urls"),
            ("Name", "name"),
        ] {
            assert_eq!(for_flag(unknown), Some(format!("did you mean --{expected}?")));
        }
        assert_eq!(["nosuch", "x", ""].map(for_flag), [None, None, None]);
    }

    #[test]
    fn invalid_value_gets_a_hint_with_the_expected_format() {
        for (flag, value, expected_end) in [
            ("quota-backend-bytes", "8GB", Some(": 8589934592")),
            ("max-request-bytes", "1.5Mi", Some(": 1572864")),
            ("quota-backend-bytes", "lots", None),
            ("election-timeout", "2s", Some(": 2000")),
            ("corrupt-check-time", "5", Some("5s, 5m or 5h")),
            ("listen-peer-urls", "http://a:1,b:2", Some("http://b:2, or https:// for TLS")),
            ("listen-peer-urls", ":2", Some("http://0.0.0.0:2, or https:// for TLS")),
            ("listen-peer-urls", "ftp://a:1", None),
        ] {
            let hint = for_value(flags::find(flag).unwrap(), value);
            assert_eq!(hint.is_some(), expected_end.is_some(), "{value}");
            assert!(
                hint.unwrap_or_default().ends_with(expected_end.unwrap_or_default()),
                "{value}"
            );
        }
    }
}
