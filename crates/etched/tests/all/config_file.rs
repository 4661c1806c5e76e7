//! Tests settings from a config file, using etcd's keys and value types.

use std::time::Duration;

use etched_command_line::urls::join;
use etched_server::AutoCompaction;
use etched_server_flags::Settings;
use etched_server_flags::config_file::{ConfigFileError, load, read};
use etched_server_flags::settings::{SettingsError, logging};

fn try_settings(text: &str) -> Result<Settings, SettingsError> {
    let values = read(text).expect("the config file is valid");
    Settings::new(&values, logging(&values)?)
}

fn read_error(text: &str) -> String {
    read(text).expect_err("the config file is invalid").to_string()
}

#[test]
fn etcd_config_keys_are_parsed() {
    let settings = try_settings(
        "\
name: s1
data-dir: /var/lib/etched
listen-client-urls: http://127.0.0.1:2379,http://127.0.0.1:4001
listen-metrics-urls: http://127.0.0.1:2381
heartbeat-interval: 200
election-timeout: 2000
quota-backend-bytes: 8589934592
auto-compaction-mode: revision
auto-compaction-retention: \"1000\"
watch-progress-notify-interval: 5000000000
socket-options:
  reuse-port: yes
host-whitelist: a,b
cors: http://a:1
log-outputs: [stderr]
log-level: warn
client-transport-security:
  client-cert-auth: false
unsafe-no-fsync: true
initial-cluster-token: token
",
    )
    .unwrap();
    assert_eq!(settings.config.name, "s1");
    assert_eq!(join(&settings.urls.listen_client), "http://127.0.0.1:2379,http://127.0.0.1:4001");
    assert_eq!(join(&settings.urls.listen_metrics), "http://127.0.0.1:2381");
    assert_eq!(settings.config.heartbeat_interval, Duration::from_millis(200));
    assert_eq!(settings.config.quota_bytes, Some(8 << 30));
    assert_eq!(settings.config.auto_compaction, AutoCompaction::Revision(1000));
    assert_eq!(settings.config.watch_progress_interval, Duration::from_secs(5));
    assert!(settings.config.reuse_port);
    assert!(settings.config.host_whitelist.unwrap().contains(&"a".to_owned()));
    assert_ne!(settings.config.cors, None);
    assert!(settings.config.unsafe_no_fsync);
    assert_eq!(settings.initial_cluster, "s1=http://localhost:2380");
    assert_eq!(
        join(&settings.urls.advertise_client),
        "http://localhost:2379",
        "unlike on the command line, advertised URLs keep their default"
    );
}

#[test]
fn json_null_values_and_empty_files_are_accepted() {
    assert_eq!(try_settings(r#"{"name": "j", "data-dir": null}"#).unwrap().config.name, "j");
    assert_eq!(try_settings("").unwrap().config.name, "default");
    assert_eq!(try_settings("# nothing\n").unwrap().config.name, "default");
}

#[test]
fn empty_string_keeps_the_default_of_a_list_or_enum_setting() {
    let settings = try_settings(
        "listen-client-urls: ''\ncors: ''\nhost-whitelist: ''\ninitial-cluster-state: ''\n",
    )
    .unwrap();
    assert_eq!(join(&settings.urls.listen_client), "http://localhost:2379");
    assert_eq!(settings.config.cors, None);
}

#[test]
fn wrong_value_types_are_rejected_with_the_expected_type() {
    for (text, expected) in [
        (
            "watch-progress-notify-interval: 10m",
            "config file: watch-progress-notify-interval takes a whole number of nanoseconds \
             (600000000000 for ten minutes), not the text \"10m\"",
        ),
        (
            "auto-compaction-retention: 5",
            "config file: auto-compaction-retention takes text (in quotes when it looks like \
             something else), not 5",
        ),
        ("pre-vote: \"yes\"", "config file: pre-vote takes true or false, not the text \"yes\""),
        ("max-wals: -1", "config file: max-wals takes a number from 0 on, not -1"),
        ("max-wals: 1.5", "config file: max-wals takes a number from 0 on, not 1.5"),
        ("max-wals: \"5\"", "config file: max-wals takes a number from 0 on, not the text \"5\""),
        (
            "log-outputs: stderr",
            "config file: log-outputs takes a list of texts, not the text \"stderr\"",
        ),
        ("socket-options: 3", "config file: socket-options takes a map, not 3"),
        (
            "socket-options: {reuse-port: 3}",
            "config file: socket-options.reuse-port takes true or false, not 3",
        ),
        (
            "max-concurrent-streams: 4294967296",
            "config file: max-concurrent-streams takes a number from 0 to 4294967295, not \
             4294967296",
        ),
        (
            "listen-client-urls: foo",
            "unexpected error setting up listen-client-urls: URL scheme must be http, https, \
             unix, or unixs: foo",
        ),
        ("feature-gates: Foo=true", "unrecognized feature gate: Foo"),
        ("initial-cluster-state: foo", "unexpected clusterState \"foo\""),
    ] {
        assert_eq!(read_error(text), expected, "{text}");
    }
}

#[test]
fn non_map_invalid_or_missing_config_file_is_rejected() {
    assert!(read_error("- a\n").contains("a list instead of settings"));
    assert!(read_error("a: [\n").contains("is not YAML"));
    assert!(matches!(load("no/such/file"), Err(ConfigFileError::Read { .. })));
}

#[test]
fn malformed_yaml_does_not_panic() {
    for text in
        ["\u{0}", "&a *a", "? - a\n: b", "a: *b", "!!binary x", "%YAML 9.9\n---\n", "{", "\t"]
    {
        // Any result is fine, as long as parsing returns.
        let _ = read(text);
    }
}

#[test]
fn audit_log_settings_are_read_from_the_config_file() {
    let text = "audit-log-outputs: [stdout]\naudit-log-exclude-prefixes: ['/a,b', /c]\n";
    let values = read(text).unwrap();
    let audit = logging(&values).unwrap().audit.unwrap();
    assert_eq!(audit.outputs, [etched_logging::Output::Stdout]);
    assert_eq!(audit.excluded, ["/a,b", "/c"]);
}
