//! Reads `settings.env`, the settings for all members, and turns it into lines for `/etc/etched.env`.
//!
//! People edit the file, so it may have any line ending, a byte order mark, quotes and comments. Only validated names
//! and quoted values leave this module. The lines mean the same to systemd and to a shell that sources them.

use std::collections::BTreeMap;
use std::path::Path;

use etched_command_line::spelling::nearest;
use etched_server_flags::arguments::hints;
use etched_server_flags::values::{ValueOrigin, Values};
use etched_server_flags::{flags, review};
use etched_status::shell_quote;

use super::files::{self, failure};
use crate::Failure;

pub(super) const FILE: &str = "settings.env";

pub(super) const TEMPLATE: &str = "\
# Settings for all members, as lines of NAME=value. `etched --help` lists the flags: ETCD_MAX_TXN_OPS is --max-txn-ops.
# After a change, run `sh manage.sh restart`.
#
# These lines override the packaged ones in /etc/etched.env. A line that you have changed or added there overrides them.

#ETCD_QUOTA_BACKEND_BYTES=8589934592
#ETCD_AUTO_COMPACTION_RETENTION=8h
#ETCD_AUDIT_LOG_OUTPUTS=/var/log/etched/audit.log
";

/// The lines of the packaged `/etc/etched.env` that the file can override. If a release changes one, keep the old line
/// here too, because an upgrade leaves the machines' files as they are.
pub(super) const PACKAGED: &str = "\
ETCD_LISTEN_METRICS_URLS=http://127.0.0.1:2381
ETCD_QUOTA_BACKEND_BYTES=8589934592
ETCD_AUTO_COMPACTION_RETENTION=8h
";

/// The variables that the server reads, but that have no flag. Secrets are left out, because every user of a machine
/// can read `/etc/etched.env`.
const WITHOUT_FLAG: [&str; 2] = ["GOMEMLIMIT", "GOMAXPROCS"];

/// The beginnings of the flags that would take the members' data or their cluster away.
const DANGEROUS: [&str; 6] =
    ["data-dir", "wal-dir", "config-file", "force-new-cluster", "discovery-", "version"];

/// Returns the lines for a machine. `own` are the lines that the directory generates for one member.
pub(super) fn read(path: &Path, own: &str) -> Result<String, Failure> {
    if !files::exists(path) {
        return Ok(String::new());
    }
    let lines = review::read_text(path).and_then(|text| normalize(&text, own));
    lines.map_err(|reason| failure(path, reason))
}

fn normalize(text: &str, own: &str) -> Result<String, String> {
    let mut variables = BTreeMap::new();
    for (line, number) in text.lines().map(str::trim).zip(1..) {
        if !line.is_empty() && !line.starts_with(['#', ';']) {
            let checked = assignment(line).and_then(|pair| check(pair, own).map(|()| pair));
            variables.extend([checked.map_err(|reason| format!("line {number}: {reason}"))?]);
        }
    }
    let line = |(name, value): (&str, &str)| format!("{name}={}\n", shell_quote(&value));
    let lines: String = variables.into_iter().map(line).collect();
    if !lines.is_empty() {
        review::config_of_variables(&[PACKAGED, &lines, own].concat())
            .map_err(|reason| format!("the members would not start: {reason}"))?;
    }
    Ok(lines)
}

/// Splits a line into its name and its value, without quotes and without a comment.
fn assignment(line: &str) -> Result<(&str, &str), String> {
    let line = line.strip_prefix("export ").unwrap_or(line);
    let (name, rest) = line.split_once('=').ok_or("write NAME=value, or # before a comment")?;
    let value = match rest.trim_start().split_at_checked(1) {
        Some((quote @ ("\"" | "'"), quoted)) => {
            let (value, after) = quoted.split_once(quote).ok_or("the closing quote is missing")?;
            if !after.is_empty() && !after.trim_start().starts_with('#') {
                return Err(
                    "there is text after the closing quote; put a value that contains \" in single quotes"
                        .to_owned(),
                );
            }
            value
        }
        _ => {
            let comment = [" #", "\t#"].into_iter().filter_map(|start| rest.find(start)).min();
            rest[..comment.unwrap_or(rest.len())].trim()
        }
    };
    // systemd and a shell read these differently, or an editor has put them there.
    let is_unsafe = |c: char| c.is_control() || "'\\\u{fffd}“”‘’„".contains(c);
    match value.chars().find(|c| is_unsafe(*c)) {
        Some(char::REPLACEMENT_CHARACTER) => Err("the value is not valid UTF-8".to_owned()),
        Some(character) => Err(format!("a value cannot contain {character:?}")),
        None => Ok((name.trim(), value)),
    }
}

fn check((name, value): (&str, &str), own: &str) -> Result<(), String> {
    if WITHOUT_FLAG.contains(&name) {
        return Ok(());
    }
    let Some(flag) = flags::all().find(|flag| flag.variable() == name) else {
        let word = name.trim_start_matches('-').trim_start_matches("ETCD_");
        let similar = nearest(word, flags::all().map(|flag| flag.name)).and_then(flags::find);
        let hint = similar.map(|flag| format!("; did you mean {}?", flag.variable()));
        return Err(format!("{name:?} is not a setting for this file{}", hint.unwrap_or_default()));
    };
    if own.lines().any(|line| line.split('=').next() == Some(name))
        || DANGEROUS.iter().any(|start| flag.name.starts_with(start))
    {
        return Err(format!("{name} belongs to a single member; set it in its /etc/etched.env"));
    }
    // The server treats an empty variable as unset.
    if !value.is_empty()
        && let Err(reason) = Values::default().set(flag, value, ValueOrigin::Given)
    {
        let hint = hints::for_value(flag, value).unwrap_or_else(|| reason.to_string());
        return Err(format!("invalid value {value:?} for {name}: {hint}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "ETCD_NAME=a\n";

    fn lines(bytes: &[u8]) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        read(file.path(), OWN).map_err(|error| error.to_string())
    }

    #[test]
    fn line_endings_encodings_quotes_and_comments_give_the_same_lines() {
        let plain = "ETCD_AUTO_COMPACTION_RETENTION=1h\nETCD_MAX_TXN_OPS=200\n";
        for text in [
            plain,
            "\u{feff}ETCD_MAX_TXN_OPS=200\r\n\r\nETCD_AUTO_COMPACTION_RETENTION=1h",
            "ETCD_MAX_TXN_OPS='200'\rETCD_AUTO_COMPACTION_RETENTION=\"1h\" # it's \"short\"\r",
            "# a \\\n export ETCD_MAX_TXN_OPS = 200\t# b\n; c\nETCD_AUTO_COMPACTION_RETENTION=1h #",
            "ETCD_MAX_TXN_OPS=100\nETCD_MAX_TXN_OPS=200\nETCD_AUTO_COMPACTION_RETENTION=1h\n",
        ] {
            assert_eq!(lines(text.as_bytes()).as_deref(), Ok(plain), "{text:?}");
        }
        let utf16 = ['\u{feff}' as u16].into_iter().chain(plain.encode_utf16());
        assert_eq!(lines(&Vec::from_iter(utf16.flat_map(u16::to_le_bytes))).as_deref(), Ok(plain));
        assert_eq!(lines(TEMPLATE.as_bytes()).as_deref(), Ok(""));
        assert!(lines(TEMPLATE.replace("#ETCD", "ETCD").as_bytes()).is_ok());
    }

    #[test]
    fn shell_syntax_in_a_value_is_quoted() {
        let text = lines(b"ETCD_LOG_OUTPUTS=/a#b $(c) `d`;\"e\"\nETCD_MAX_TXN_OPS= # none");
        assert_eq!(text.unwrap(), "ETCD_LOG_OUTPUTS='/a#b $(c) `d`;\"e\"'\nETCD_MAX_TXN_OPS=''\n");
    }

    #[test]
    fn mistake_is_reported_with_its_cause() {
        for (text, cause) in [
            ("\n\nreboot", "line 3: write NAME=value"),
            ("reboot; A=1", "is not a setting"),
            ("LD_PRELOAD=/a", "is not a setting"),
            ("ETCD_ROOT_PASSWORD=a", "is not a setting"),
            ("ETCD_QUOTA_BACKEND_BYTE=1", "did you mean ETCD_QUOTA_BACKEND_BYTES?"),
            ("--max-txn-ops=1", "did you mean ETCD_MAX_TXN_OPS?"),
            ("ETCD_QUOTA_BACKEND_BYTES=8GiB", "without a unit: 8589934592"),
            ("ETCD_MAX_TXN_OPS=\"1", "closing quote is missing"),
            ("ETCD_MAX_TXN_OPS=\"1\"2", "after the closing quote"),
            ("ETCD_LOG_OUTPUTS=“a”", "cannot contain '“'"),
            ("ETCD_LOG_OUTPUTS=a'; reboot; '", "cannot contain"),
            ("ETCD_LOG_OUTPUTS=a,\\\nb", "cannot contain"),
            ("ETCD_NAME=b", "a single member"),
            ("ETCD_FORCE_NEW_CLUSTER=true", "a single member"),
            ("ETCD_AUTO_COMPACTION_RETENTION=8 hours", "would not start"),
            ("ETCD_ELECTION_TIMEOUT=100", "would not start"),
        ] {
            let error = lines(text.as_bytes()).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
        assert!(lines(b"ETCD_LOG_OUTPUTS=/\xe9").unwrap_err().contains("not valid UTF-8"));
    }

    #[test]
    fn every_packaged_line_that_the_file_can_override_is_known() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../packaging/etched.env");
        let own = ["NAME", "LISTEN_CLIENT_URLS", "ADVERTISE_CLIENT_URLS", "LISTEN_PEER_URLS"];
        for line in std::fs::read_to_string(path).unwrap().lines() {
            let Some((name, _)) = line.strip_prefix("ETCD_").and_then(|rest| rest.split_once('='))
            else {
                continue;
            };
            assert!(own.contains(&name) || PACKAGED.lines().any(|known| known == line), "{line}");
        }
    }
}
