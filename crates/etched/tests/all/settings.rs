//! Tests how flag values become settings.

use std::path::PathBuf;
use std::time::Duration;

use etched_command_line::urls::join;
use etched_logging::{Format, Level, Output};
use etched_server::{AutoCompaction, ClusterState};
use etched_server_flags::Settings;
use etched_server_flags::arguments;
use etched_server_flags::bootstrap::initial_cluster;
use etched_server_flags::flags;
use etched_server_flags::settings::{SettingsError, logging};
use etched_server_flags::values::Values;

fn try_settings(arguments: &[&str]) -> Result<Settings, SettingsError> {
    let arguments: Vec<String> = arguments.iter().map(ToString::to_string).collect();
    let mut values = Values::default();
    arguments::parse(&arguments, &mut values).expect("the arguments parse");
    Settings::new(&values, logging(&values)?)
}

fn settings(arguments: &[&str]) -> Settings {
    try_settings(arguments).expect("the settings are valid")
}

#[test]
fn defaults_match_etcd() {
    let Settings { config, urls, initial_cluster, logging, .. } = settings(&[]);
    assert_eq!(config.name, "default");
    assert_eq!(config.data_dir, PathBuf::from("default.etcd"));
    assert_eq!(config.paths().wal, PathBuf::from("default.etcd/member/wal"));
    assert_eq!(join(&urls.listen_client), "http://localhost:2379");
    assert_eq!(join(&urls.listen_peer), "http://localhost:2380");
    assert_eq!(config.election_ticks(), 10);
    assert_eq!(config.quota_bytes, Some(2 << 30));
    assert_eq!(config.max_request_bytes, 3 << 19);
    assert_eq!(config.max_concurrent_streams, u32::MAX);
    assert_eq!(config.keepalive_interval, Some(Duration::from_secs(7200)));
    assert_eq!(join(&urls.advertise_client), "http://localhost:2379");
    assert_eq!(initial_cluster, "default=http://localhost:2380");
    assert_eq!(config.initial_cluster_state, ClusterState::New);
    assert_eq!(config.auto_compaction, AutoCompaction::Off);
    assert_eq!((config.cors, config.host_whitelist), (None, None));
    assert!(!config.extensive_metrics);
    assert_eq!(config.compaction_batch, 1000);
    assert_eq!(config.compaction_pause, Duration::from_millis(10));
    assert_eq!(config.watch_progress_interval, Duration::from_secs(600));
    assert_eq!(config.warning_request, Duration::from_millis(300));
    assert!(!config.unsafe_no_fsync);
    assert_eq!((logging.level, logging.format), (Level::Info, None));
    assert_eq!(logging.outputs, [Output::Stderr]);
}

#[test]
fn name_sets_the_default_data_dir_and_initial_cluster() {
    let settings = settings(&["--name=a", "--initial-advertise-peer-urls=http://h:2,http://h:1"]);
    assert_eq!(settings.config.data_dir, PathBuf::from("a.etcd"));
    assert_eq!(settings.initial_cluster, "a=http://h:1,a=http://h:2");
    assert!(initial_cluster(&settings).is_ok());
}

#[test]
fn zero_and_negative_values_are_interpreted_as_in_etcd() {
    let quota =
        |value: &str| settings(&[&format!("--quota-backend-bytes={value}")]).config.quota_bytes;
    assert_eq!((quota("0"), quota("-1"), quota("0x10")), (Some(2 << 30), None, Some(16)));
    let progress = |value: &str| {
        let flag = format!("--watch-progress-notify-interval={value}");
        settings(&[&flag]).config.watch_progress_interval
    };
    assert_eq!(progress("0"), Duration::from_secs(600));
    assert_eq!(progress("5ms"), Duration::from_millis(100));
    assert_eq!(progress("-1s"), Duration::from_millis(100));
    let batch = |value: &str| {
        settings(&[&format!("--compaction-batch-limit={value}")]).config.compaction_batch
    };
    assert_eq!((batch("0"), batch("7")), (1000, 7));
    let pause = settings(&["--compaction-sleep-interval=7ms"]).config.compaction_pause;
    assert_eq!(pause, Duration::from_millis(7));
    assert_eq!(settings(&["--raft-read-timeout=1s"]).config.raft_read_timeout.as_secs(), 5);
    assert_eq!(settings(&["--grpc-keepalive-interval=-1s"]).config.keepalive_interval, None);
}

#[test]
fn compaction_retention_accepts_hours_durations_or_revisions() {
    let compaction = |mode: &str, retention: &str| {
        let mode = format!("--auto-compaction-mode={mode}");
        let retention = format!("--auto-compaction-retention={retention}");
        settings(&[&mode, &retention]).config.auto_compaction
    };
    let minutes = |count: u64| AutoCompaction::Periodic(Duration::from_secs(count * 60));
    assert_eq!(compaction("periodic", "1"), minutes(60));
    assert_eq!(compaction("periodic", "5m"), minutes(5));
    assert_eq!(compaction("revision", "1000"), AutoCompaction::Revision(1000));
    assert_eq!(compaction("revision", "0"), AutoCompaction::Off);
    assert_eq!(compaction("periodic", "0"), AutoCompaction::Off);
}

#[test]
fn empty_url_list_keeps_the_default() {
    let settings = settings(&["--listen-client-urls=", "--advertise-client-urls=http://a:1"]);
    assert_eq!(join(&settings.urls.listen_client), "http://localhost:2379");
    assert_eq!(join(&settings.urls.advertise_client), "http://a:1");
}

#[test]
fn host_whitelist_and_cors_are_unrestricted_unless_listed() {
    let security = |arguments: &[&str]| settings(arguments).config;
    assert_eq!(security(&["--host-whitelist="]).host_whitelist, None);
    assert_eq!(security(&["--cors=*"]).cors.unwrap(), ["*"]);
    let restricted = security(&["--host-whitelist=a,b", "--cors=http://a:1"]);
    assert_eq!(restricted.host_whitelist.unwrap(), ["a", "b"]);
    assert_eq!(restricted.cors.unwrap(), ["http://a:1"]);
}

#[test]
fn no_op_flags_are_accepted() {
    let with_flags = settings(&[
        "--snapshot-count=5",
        "--max-wals=0",
        "--max-snapshots=1",
        "--backend-batch-interval=1s",
        "--backend-batch-limit=5",
        "--backend-bbolt-freelist-type=array",
        "--v2-deprecation=gone",
        "--force=x",
        "-vv",
    ]);
    assert_eq!(with_flags, settings(&[]));
}

#[test]
fn every_flag_accepts_its_default_value() {
    let at_default: Vec<String> = flags::all()
        .filter(|flag| flag.group != flags::Group::General && !flag.default.is_empty())
        .map(|flag| format!("--{}={}", flag.name, flag.default))
        .collect();
    assert!(at_default.len() > 60);
    let arguments: Vec<&str> = at_default.iter().map(String::as_str).collect();
    assert!(try_settings(&arguments).is_ok());
}

#[test]
fn log_outputs_level_and_format_are_parsed() {
    let logging = |arguments: &[&str]| settings(arguments).logging;
    let outputs = logging(&["--log-outputs=b.log,stdout,b.log,stderr"]).outputs;
    assert_eq!(outputs, [Output::Stderr, Output::Stdout, Output::File("b.log".into())]);
    assert_eq!(logging(&["--log-outputs=stdout,/dev/null"]).outputs, []);
    assert_eq!(logging(&["--log-level=WARNING"]).level, Level::Warn);
    assert_eq!(logging(&["--log-format=console"]).format, Some(Format::Console));
}

#[test]
fn invalid_initial_cluster_is_rejected_with_etcd_messages() {
    let error_for = |arguments: &[&str]| {
        initial_cluster(&settings(arguments))
            .expect_err("the initial cluster is invalid")
            .to_string()
    };
    assert_eq!(
        error_for(&["--initial-cluster=a=http://localhost:2380"]),
        "couldn't find local name \"default\" in the initial cluster configuration"
    );
    assert_eq!(
        error_for(&["--initial-cluster="]),
        "couldn't find local name \"default\" in the initial cluster configuration"
    );
    assert_eq!(
        error_for(&["--initial-cluster=default"]),
        "error setting up initial cluster: URL scheme must be http, https, unix, or unixs: "
    );
    assert_eq!(
        error_for(&["--initial-cluster=default=http://localhost:2381"]),
        "--initial-cluster has default=http://localhost:2381 but missing from \
         --initial-advertise-peer-urls=http://localhost:2380 (resolved urls: \
         \"http://localhost:2380\" != \"http://localhost:2381\")"
    );
    assert_eq!(
        error_for(&[
            "--name=x",
            "--initial-cluster=x=http://localhost:2380,y=http://localhost:2380"
        ]),
        "initial cluster x=http://localhost:2380,y=http://localhost:2380 has duplicate url"
    );
    let several = "--initial-cluster=default=http://localhost:2380,b=http://b:1";
    let cluster_for = |arguments: &[&str]| initial_cluster(&settings(arguments));
    assert_eq!(
        cluster_for(&[several]).expect("a cluster of two members is valid").members.len(),
        2
    );
    // A joining member has already registered its URLs, so they are checked only for duplicates.
    let existing = "--initial-cluster-state=existing";
    assert!(
        cluster_for(&[existing, "--initial-cluster=default=http://localhost:1,b=http://b:1"])
            .is_ok()
    );
    assert!(error_for(&[existing, "--initial-cluster=b=http://b:1"]).starts_with("couldn't find"));
    assert!(
        error_for(&[existing, "--initial-cluster=default=http://b:1,b=http://b:1"])
            .ends_with("has duplicate url")
    );
    let same = settings(&["--initial-cluster=default=http://127.0.0.1:2380"]);
    assert!(initial_cluster(&same).is_ok(), "localhost is 127.0.0.1");
}

#[test]
fn banner_shows_the_client_url_and_data_dir() {
    let plain = etched::banner::text(&settings(&[]));
    assert!(plain.contains("http://localhost:2379"));
    assert!(
        plain.contains(&format!(
            "{}",
            std::env::current_dir().unwrap().join("default.etcd").display()
        ))
    );
    let url = "http://127.0.0.1:23790";
    let custom = settings(&[
        &format!("--listen-client-urls={url}"),
        &format!("--advertise-client-urls={url}"),
        "--unsafe-no-fsync",
    ]);
    let custom = etched::banner::text(&custom);
    assert!(custom.contains("etcdctl --endpoints=http://127.0.0.1:23790 put"));
    assert!(custom.contains("UNSAFE"));
}
