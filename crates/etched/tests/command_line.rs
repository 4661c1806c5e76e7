//! Black-box tests of the `etched` binary: its output, log and exit code.
//!
//! Expected texts and exit codes were taken from etcd 3.7.1, except where a comment says otherwise.

use std::process::{Command, Output};

use etched::help::ETCD_VERSION;
use serde_json::Value;

fn run(arguments: &[&str], environment: &[(&str, &str)]) -> Output {
    let directory = tempfile::tempdir().expect("a temporary directory is created");
    Command::new(env!("CARGO_BIN_EXE_etched"))
        .args(arguments)
        .current_dir(directory.path())
        .env_clear()
        .envs(environment.iter().copied())
        .output()
        .expect("the binary runs")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("the text is valid UTF-8")
}

/// The lines of the log.
fn log(output: &Output) -> Vec<Value> {
    let lines = text(&output.stderr);
    lines.lines().map(|line| serde_json::from_str(line).expect("the line is valid JSON")).collect()
}

#[test]
fn unknown_flag_prints_the_usage_and_exits_with_2() {
    let output = run(&["--nosuch"], &[]);
    assert_eq!(output.status.code(), Some(2));
    let stderr = text(&output.stderr);
    assert!(stderr.starts_with("flag provided but not defined: -nosuch\nUsage:"), "{stderr}");
    assert!(output.stdout.is_empty());
}

#[test]
fn version_output_has_the_same_fields_as_etcd() {
    let output = run(&["--version"], &[]);
    assert_eq!(output.status.code(), Some(0));
    let lines = text(&output.stdout);
    let names: Vec<_> = lines.lines().map(|line| line.split(": ").next().unwrap()).collect();
    assert_eq!(lines.lines().next(), Some(&*format!("etcd Version: {ETCD_VERSION}")));
    assert_eq!(
        names,
        ["etcd Version", "Git SHA", "Go Version", "Go OS/Arch", "etched Version"],
        "etcd has the first four"
    );
    assert!(output.stderr.is_empty());
}

#[test]
fn help_goes_to_stdout_and_the_usage_to_stderr() {
    for argument in ["-h", "--help"] {
        let output = run(&[argument], &[]);
        assert_eq!(output.status.code(), Some(0));
        assert!(text(&output.stderr).starts_with("Usage:"));
        assert!(text(&output.stdout).contains("\nMember:\n  --name 'default'\n"));
    }
}

#[test]
fn negative_compaction_retention_is_rejected() {
    // In this case, etcd crashes with a nil pointer dereference.
    let output = run(&["--auto-compaction-retention=-5m"], &[]);
    assert_eq!(output.status.code(), Some(1));
    let log = log(&output);
    let last = log.last().expect("the log is not empty");
    assert_eq!(last["msg"], "failed to verify flags");
    assert_eq!(last["error"], "--auto-compaction-retention must not be negative (set to -5m)");
}

#[test]
fn flags_and_variables_override_container_image_defaults() {
    let default = ("ETCHED_DEFAULT_ELECTION_TIMEOUT", "1");
    let cases: [(&[_], &[_], _); 3] = [
        (&[], &[default], "--election-timeout[1ms]"),
        (&["--election-timeout=2"], &[default], "--election-timeout[2ms]"),
        (&[], &[default, ("ETCD_ELECTION_TIMEOUT", "3")], "--election-timeout[3ms]"),
    ];
    for (arguments, environment, expected) in cases {
        let output = run(arguments, environment);
        let log = log(&output);
        let error = log.last().unwrap()["error"].as_str().unwrap();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn environment_sets_flags_and_unknown_variables_are_logged_without_values() {
    let variables = [
        ("ETCD_ELECTION_TIMEOUT", "1"),
        ("ETCD_SECRET", "hidden"),
        ("ETCD_WAL_DIR", ""),
        ("ETCD_VERSION", "3"),
        ("HOME", "/"),
    ];
    let output = run(&[], &variables);
    let log = log(&output);
    let lines_with = |msg: &str| log.iter().filter(|line| line["msg"] == msg).collect::<Vec<_>>();
    assert_eq!(lines_with("cannot set special environment variable")[0]["key"], "ETCD_VERSION");
    let used = lines_with("recognized and used environment variable");
    assert_eq!(used.len(), 1);
    assert_eq!(used[0]["variable-name"], "ETCD_ELECTION_TIMEOUT");
    assert_eq!(used[0]["variable-value"], "1");
    let unknown = lines_with("unrecognized environment variable");
    let names: Vec<_> = unknown.iter().map(|line| &line["environment-variable"]).collect();
    // An empty variable is treated as unset, and so is reported as unused. etcd also logs the value.
    assert_eq!(names, ["ETCD_SECRET", "ETCD_WAL_DIR"]);
    assert!(!text(&output.stderr).contains("hidden"));
    assert!(log.last().unwrap()["error"].as_str().unwrap().starts_with("--election-timeout[1ms]"));
}

#[test]
fn missing_root_password_file_is_named_in_the_error() {
    let output = run(&[], &[("ETCD_ROOT_PASSWORD_FILE", "no/such/file")]);
    assert_eq!(output.status.code(), Some(1));
    let reason =
        "cannot read no/such/file, which ETCD_ROOT_PASSWORD_FILE names: no such file or directory";
    assert!(text(&output.stderr).contains(reason), "{}", text(&output.stderr));
}

#[test]
fn secret_arguments_are_redacted_in_the_log() {
    let output = run(
        &["--discovery-password=hidden", "--discovery-user", "root:hidden", "--election-timeout=1"],
        &[],
    );
    let log = log(&output);
    let running = log.iter().find(|line| line["msg"] == "Running: ").unwrap();
    assert_eq!(running["args"][1], "--discovery-password=***");
    assert_eq!(running["args"][2], "--discovery-user");
    assert_eq!(running["args"][3], "***");
    assert!(!text(&output.stderr).contains("hidden"));
}

#[test]
fn start_is_rejected_after_an_unfinished_restore() {
    let directory = tempfile::tempdir().expect("a temporary directory is created");
    let unfinished = directory.path().join("member.restore");
    std::fs::create_dir(&unfinished).expect("a temporary directory is created");
    let data_dir = directory.path().to_str().expect("the text is valid UTF-8");
    let output = run(
        &[
            "--data-dir",
            data_dir,
            "--listen-client-urls=http://127.0.0.1:0",
            "--advertise-client-urls=http://127.0.0.1:0",
            "--listen-peer-urls=http://127.0.0.1:0",
        ],
        &[],
    );
    assert_eq!(output.status.code(), Some(1));
    let log = log(&output);
    let error = log.last().expect("the log is not empty")["error"]
        .as_str()
        .expect("the line has an error field")
        .to_owned();
    assert!(error.starts_with("a restore into this data directory has not ended"), "{error}");
    assert!(error.ends_with("member.restore") && unfinished.exists(), "{error}");
    assert!(!directory.path().join("member").exists());
}
