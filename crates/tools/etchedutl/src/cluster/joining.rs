//! Compares the settings of a machine that is about to join with those that the running members report.
//!
//! The running members count, and not their files, because a change in a file may not be in effect yet. A setting is
//! harmful if it is worse than at most members. Any other difference is a warning, so that a cluster can grow in the
//! middle of a rolling change.

use std::time::Duration;

use etched_client::{Client, ClientConfig, Error, Timeouts};
use etched_command_line::go_values::GoDuration;
use etched_proto::etchedpb::{DescribeRequest, Setting};
use etched_status::text::printable;
use etched_tls::TlsInfo;

use super::directory::ClusterDir;
use super::plan::ROOT;
use crate::Failure;

const QUOTA: &str = "quota-backend-bytes";
/// How long a member may take to accept a connection, and to answer.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The settings of a running member.
struct Running {
    name: String,
    settings: Vec<Setting>,
}

/// Returns the warnings about the settings `new` of the member `name`.
///
/// # Errors
/// The settings would harm the cluster, or a member does not answer.
pub(super) fn compare(
    directory: &ClusterDir,
    name: &str,
    new: &[(&str, String)],
) -> Result<String, Failure> {
    let admin = directory.client_dir(ROOT);
    let tls = TlsInfo {
        trusted_ca_file: Some(admin.join("ca.crt")),
        cert_file: Some(admin.join("client.crt")),
        key_file: Some(admin.join("client.key")),
        ..TlsInfo::default()
    };
    let mut others = Vec::new();
    for member in directory.plan.members.iter().filter(|member| member.name != name) {
        let access = ClientConfig {
            endpoints: vec![member.url(directory.plan.client_port)],
            tls: tls.clone(),
            timeouts: Timeouts { dial: TIMEOUT, command: Some(TIMEOUT), ..Timeouts::default() },
            ..ClientConfig::default()
        };
        let failure = |reason: String| {
            Failure::Failed(format!("cannot read the settings of {}: {reason}", member.name))
        };
        let client = Client::new(&access).map_err(|error| failure(error.to_string()))?;
        let settings = etched_backup::block_on(settings_of(&client));
        let settings = settings.map_err(|error| failure(error.to_string()))?;
        let settings = settings.map_err(|error| failure(error.to_string()))?;
        others.push(Running { name: member.name.clone(), settings });
    }
    judge(name, new, &others).map_err(Failure::Failed)
}

async fn settings_of(client: &Client) -> Result<Vec<Setting>, Error> {
    let channel = client.dial(&client.endpoints()[0]).await?;
    let described = channel.with_deadline(channel.member().describe(DescribeRequest {})).await;
    match described.map_err(Error::from) {
        Ok(description) => Ok(description.settings),
        // etcd and older releases lack the method. Their status has the quota, or 0 if they are older still.
        Err(Error::Refused(_)) => {
            let value = match channel.member_status().await?.db_size_quota {
                0 => return Ok(Vec::new()),
                ..0 => "unlimited".to_owned(),
                bytes => bytes.to_string(),
            };
            Ok(vec![Setting { name: QUOTA.to_owned(), value }])
        }
        Err(error) => Err(error),
    }
}

fn judge(name: &str, new: &[(&str, String)], others: &[Running]) -> Result<String, String> {
    let mut harms = String::new();
    let mut warnings = String::new();
    for other in others.iter().filter(|other| other.settings.len() <= 1) {
        let extent =
            if other.settings.is_empty() { "its settings" } else { "settings besides the quota" };
        warnings += &format!(
            "Warning: {} is too old to report {extent}. Compare them yourself.\n",
            other.name
        );
    }
    for (setting, value) in new {
        let values = Vec::from_iter(others.iter().filter_map(|other| {
            let found = other.settings.iter().find(|found| found.name == *setting)?;
            Some((&other.name, &found.value))
        }));
        let different = Vec::from_iter(values.iter().filter(|(_, other)| *other != value));
        let list = different.iter().map(|(name, other)| format!("{} at {name}", printable(other)));
        let text =
            format!("{setting} is {value} at {name}, but {}", Vec::from_iter(list).join(", "));
        let reasons =
            Vec::from_iter(different.iter().filter_map(|(_, old)| harm(setting, value, old)));
        if 2 * reasons.len() > values.len() {
            harms += &format!("\n  {text}. {}.", reasons[0]);
        } else if !different.is_empty() {
            warnings += &format!("Warning: {text}.\n");
        }
    }
    if harms.is_empty() {
        return Ok(warnings);
    }
    Err(format!(
        "the settings of {name} would harm the cluster:{harms}\nPut the cluster's values in settings.env in the cluster \
         directory, and remove any other values from /etc/etched.env on the new machine."
    ))
}

/// Returns the harm that a member does if it has the value `new`, where another has the different value `old`.
fn harm(setting: &str, new: &str, old: &str) -> Option<&'static str> {
    // Only "unlimited" is no number.
    let is_smaller = new.parse().unwrap_or(u64::MAX) < old.parse().unwrap_or(u64::MAX);
    let (is_harmful, reason) = match setting {
        QUOTA => (is_smaller, "Even a learner stops all writes when it reaches its quota"),
        "max-request-bytes" | "max-txn-ops" => {
            (is_smaller, "It would refuse requests that the others accept")
        }
        "auto-compaction-retention" if new == "off" => {
            (true, "While it leads, the history would grow without limit")
        }
        "auto-compaction-retention" => {
            (!keeps_more(new, old), "As the leader, it would discard history that the others keep")
        }
        "CompactNearQuota" => (new == "true", "It would discard history that the others keep"),
        "audit-log-outputs" => {
            (new != "on" && old != "off", "Requests to it would be missing from the audit log")
        }
        "unsafe-no-fsync" => (new == "true", "A power failure could lose acknowledged writes"),
        "auth-token" => (true, "The members would refuse each other's tokens"),
        "max-learners" => (true, "The members could disagree about who is a member"),
        _ => return None,
    };
    is_harmful.then_some(reason)
}

/// Whether both retentions are of the same kind, and `new` is the longer one.
fn keeps_more(new: &str, old: &str) -> bool {
    let time = |text: &str| GoDuration::parse(text).ok().map(|time| time.0);
    let revisions = |text: &str| text.strip_suffix(" revisions")?.parse::<i64>().ok();
    let both = time(new).zip(time(old)).or_else(|| revisions(new).zip(revisions(old)));
    both.is_some_and(|(new, old)| new > old)
}

#[cfg(test)]
mod tests {
    use etched_server_flags::review::{config_of_service, config_of_variables};

    use super::*;

    /// Judges a machine with the lines `new` against members with the lines `others`.
    fn verdict(new: &str, others: &[&str]) -> &'static str {
        let settings = |lines: &str| {
            let lines = lines.split_whitespace().map(|line| format!("ETCD_{line}\n"));
            config_of_variables(&String::from_iter(lines)).unwrap().shared_settings()
        };
        let running = |lines: &&str| {
            let setting = |(name, value): (&str, String)| Setting { name: name.to_owned(), value };
            let settings = settings(lines).into_iter().map(setting).collect();
            Running { name: "old".to_owned(), settings }
        };
        match judge("new", &settings(new), &Vec::from_iter(others.iter().map(running))) {
            Ok(warnings) if warnings.is_empty() => "same",
            Ok(_) => "warning",
            Err(_) => "harm",
        }
    }

    #[test]
    fn only_a_worse_value_is_harmful() {
        let revisions = "AUTO_COMPACTION_MODE=revision AUTO_COMPACTION_RETENTION";
        let audit = "AUDIT_LOG_OUTPUTS=stderr";
        for (worse, better) in [
            ("QUOTA_BACKEND_BYTES=9", "QUOTA_BACKEND_BYTES=10"),
            ("", "QUOTA_BACKEND_BYTES=-1"),
            ("AUTO_COMPACTION_RETENTION=90m", "AUTO_COMPACTION_RETENTION=2"),
            (&format!("{revisions}=9"), &format!("{revisions}=10")),
            ("", audit),
            (&format!("{audit} AUDIT_LOG_EXCLUDE_PREFIXES=/a"), audit),
            ("", "MAX_TXN_OPS=200"),
            ("", "MAX_REQUEST_BYTES=9000000"),
            ("UNSAFE_NO_FSYNC=true", ""),
            ("FEATURE_GATES=CompactNearQuota=true", ""),
        ] {
            assert_eq!(verdict(worse, &[better]), "harm", "{worse}");
            assert_eq!(verdict(better, &[worse]), "warning", "{worse}");
            assert_eq!(verdict(worse, &[worse, better]), "warning", "{worse}");
            assert_eq!(verdict(worse, &[worse, better, better]), "harm", "{worse}");
        }
        for other in ["AUTO_COMPACTION_RETENTION=1", "MAX_LEARNERS=2", "AUTH_TOKEN=jwt"] {
            assert_eq!([verdict("", &[other]), verdict(other, &[""])], ["harm"; 2], "{other}");
        }
        assert_eq!(verdict("ELECTION_TIMEOUT=2000", &[""]), "warning");
    }

    #[test]
    fn other_spellings_and_settings_of_one_member_are_no_difference() {
        let new = "AUTO_COMPACTION_RETENTION=480m QUOTA_BACKEND_BYTES=2147483648 NAME=a \
                   FEATURE_GATES=AvoidLeadership=true AUDIT_LOG_OUTPUTS=stdout";
        assert_eq!(verdict(new, &["AUTO_COMPACTION_RETENTION=8 AUDIT_LOG_OUTPUTS=/a"]), "same");
    }

    #[test]
    fn member_that_reports_only_its_quota_is_compared_by_that_and_named() {
        let settings = vec![Setting { name: QUOTA.to_owned(), value: "10".to_owned() }];
        let others = [Running { name: "old".to_owned(), settings }];
        assert!(judge("new", &[(QUOTA, "9".to_owned())], &others).is_err());
        assert!(judge("new", &[(QUOTA, "10".to_owned())], &others).unwrap().contains("old is too"));
    }

    #[test]
    fn unit_with_its_drop_ins_and_files_gives_the_effective_settings() {
        let service = |drop_in: &str| {
            config_of_service(&format!(
                "[Service]\nEnvironmentFile=-/a\nExecStart=etched\n[Service]\n{drop_in}\n\
                 # ENVIRONMENT FILE /a\nETCD_MAX_TXN_OPS=1\r\n\n# ENVIRONMENT FILE /b\nETCD_MAX_TXN_OPS=2\n"
            ))
        };
        assert_eq!(service("Environment=ETCD_MAX_TXN_OPS=3").unwrap().max_txn_ops, 1);
        assert_eq!(service("EnvironmentFile=/b").unwrap().max_txn_ops, 2);
        assert_eq!(
            service("ExecStart=\nExecStart=etched --max-learners 5").unwrap().max_learners,
            5
        );
        for (drop_in, cause) in [
            ("EnvironmentFile=/c", "/c"),
            ("Environment=ETCD_CONFIG_FILE=/c", "has a config file"),
            ("ExecStart=\nExecStart=etched --max-txn-ops=4", "ETCD_MAX_TXN_OPS is set"),
        ] {
            assert!(service(drop_in).unwrap_err().contains(cause), "{drop_in}");
        }
    }
}
