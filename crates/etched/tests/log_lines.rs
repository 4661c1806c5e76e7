//! Tests how events are formatted in the log.

use std::fs;

use etched_logging::{Format, Level, LogSubscriber, Options, Output};
use serde_json::Value;
use tracing::{debug, error, info, warn};

/// Runs `events`, and returns the lines logged at this level and in this format.
fn lines(level: Level, format: Format, events: impl FnOnce()) -> Vec<String> {
    let directory = tempfile::tempdir().expect("a temporary directory is created");
    let path = directory.path().join("log");
    let outputs = vec![Output::File(path.clone())];
    let options = Options { level, format, outputs, rotation: None };
    let log = LogSubscriber::open(&options).expect("the log file opens");
    tracing::subscriber::with_default(log, events);
    let text = fs::read_to_string(path).expect("the log file is readable");
    text.lines().map(str::to_owned).collect()
}

fn json(events: impl FnOnce()) -> Vec<Value> {
    let lines = lines(Level::Debug, Format::Json, events);
    lines.iter().map(|line| serde_json::from_str(line).expect("the line is valid JSON")).collect()
}

#[test]
fn json_line_has_the_etcd_keys_in_order() {
    let lines = lines(Level::Info, Format::Json, || {
        warn!("member-id" = "8e9e05c52164694d", took = ?std::time::Duration::from_millis(5), "slow");
    });
    let keys: Vec<_> = [
        "{\"level\":\"warn\",\"ts\":\"",
        "\"caller\":\"tests/log_lines.rs:",
        "\"msg\":\"slow\",\"member-id\":\"8e9e05c52164694d\",\"took\":\"5ms\"}",
    ]
    .into_iter()
    .map(|part| lines[0].find(part))
    .collect();
    assert!(keys.iter().all(Option::is_some) && keys.is_sorted(), "{}", lines[0]);
    let ts: Value = serde_json::from_str(&lines[0]).unwrap();
    let ts = ts["ts"].as_str().unwrap();
    assert_eq!((ts.len(), &ts[10..11], &ts[19..20], &ts[26..]), (27, "T", ".", "Z"));
}

#[test]
fn field_values_keep_their_json_types() {
    let urls = vec!["http://a:1".to_owned(), "http://b:1 \"x\"".to_owned()];
    let lines = json(|| {
        error!(
            count = 7u64, below = -7, ratio = 0.5, nan = f64::NAN, ok = true, text = "a\"b\n",
            shown = %"[x", urls = ?urls, none = ?Option::<u8>::None, "kinds"
        );
    });
    let line = &lines[0];
    assert_eq!(
        (&line["count"], &line["below"], &line["ratio"]),
        (&7.into(), &(-7).into(), &0.5.into())
    );
    assert_eq!((&line["ok"], &line["nan"]), (&true.into(), &"NaN".into()));
    assert_eq!((&line["text"], &line["shown"]), (&"a\"b\n".into(), &"[x".into()));
    assert_eq!(line["urls"], Value::from(urls));
    assert_eq!(line["none"], "None");
}

#[test]
fn json_fields_are_flattened_into_the_line() {
    let lines = json(|| warn!(before = 1, fields = r#""a":[2],"b":"c""#, "many"));
    assert_eq!(
        (&lines[0]["before"], &lines[0]["a"][0], &lines[0]["b"]),
        (&1.into(), &2.into(), &"c".into())
    );
}

#[test]
fn os_errors_use_go_wording() {
    let lines = json(|| {
        let error = std::io::Error::from_raw_os_error(98);
        warn!(%error, reason = format!("cannot listen: {error}"), "failed");
    });
    assert_eq!(lines[0]["error"], "address already in use");
    assert_eq!(lines[0]["reason"], "cannot listen: address already in use");
}

#[test]
fn explicit_target_becomes_the_logger_field() {
    let lines = json(|| {
        error!(target: "raft", "became leader");
        error!("plain");
    });
    assert_eq!(lines[0]["logger"], "raft");
    assert_eq!(lines[1].get("logger"), None);
}

#[test]
fn error_event_can_have_the_fatal_level() {
    let lines = json(|| error!(level = "fatal", error = "why", "discovery failed"));
    assert_eq!(lines[0]["level"], "fatal");
    assert_eq!(lines[0]["error"], "why");
}

#[test]
fn lines_below_the_log_level_are_dropped() {
    let events = || {
        warn!("warn");
        error!("error");
        error!(level = "fatal", "fatal");
    };
    assert_eq!(lines(Level::Info, Format::Json, events).len(), 3);
    assert_eq!(lines(Level::Error, Format::Json, events).len(), 2);
    assert_eq!(lines(Level::Fatal, Format::Json, events).len(), 1);
}

#[test]
fn third_party_crates_log_only_warnings_and_above() {
    // This test is compiled as a separate crate, so its events are filtered like those of a third-party crate.
    let lines = json(|| {
        debug!("debug");
        info!("info");
        warn!("warn");
        let _ = etched_server_flags::config_file::read("no-such-key: 1");
    });
    assert_eq!(lines.len(), 2);
    assert_eq!(lines[0]["msg"], "warn");
    assert_eq!(lines[1]["keys"], Value::from(vec!["no-such-key"]));
    assert!(lines[1]["caller"].as_str().unwrap().starts_with("server-flags/config_file.rs:"));
}

#[test]
fn console_format_is_tab_separated() {
    let lines = lines(Level::Info, Format::Console, || {
        warn!(target: "raft", count = 1, urls = ?["a", "b"], "with fields");
        warn!("without");
    });
    let parts: Vec<_> = lines[0].split('\t').collect();
    assert_eq!((parts[1], parts[2]), ("warn", "raft"));
    assert!(parts[3].starts_with("tests/log_lines.rs:"));
    assert_eq!(parts[4..], ["with fields", "{\"count\": 1, \"urls\": [\"a\", \"b\"]}"]);
    assert_eq!(lines[1].split('\t').count(), 4);
}

#[test]
fn repeated_messages_are_sampled() {
    let lines = json(|| {
        for number in 0..100_000 {
            warn!(number, "again");
        }
        warn!("something else");
    });
    assert!(lines.len() < 10_000, "{}", lines.len());
    assert!((0..100).all(|number| lines[number]["number"] == number));
    assert_eq!(lines.last().unwrap()["msg"], "something else");
}
