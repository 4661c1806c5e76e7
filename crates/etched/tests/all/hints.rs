//! Tests the hints for common mistakes and for commands that belong to another tool.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use std::process::Command;

fn stderr(arguments: &[&str], variables: &[(&str, &str)]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_etched"));
    let output = command.args(arguments).env_clear().envs(variables.iter().copied()).output();
    String::from_utf8(output.unwrap().stderr).unwrap()
}

#[test]
fn flag_errors_are_followed_by_a_hint() {
    for (argument, lines) in [
        ("--data-dri=x", "flag provided but not defined: -data-dri\ndid you mean --data-dir?\n"),
        ("--quota-backend-bytes=8GB", "parse error\nwrite bytes without a unit: 8589934592\n"),
        (
            "--listen-client-urls=127.0.0.1:1",
            "colon\na URL needs a scheme: write http://127.0.0.1:1,",
        ),
        ("console", r#""error":"\"console\" is not a valid flag","hint":"use etchedutl console""#),
    ] {
        let output = stderr(&[argument], &[]);
        assert!(output.contains(lines), "{output}");
    }
    let output = stderr(&[], &[("ETCD_QUOTA_BACKEND_BYTES", "8GB")]);
    assert!(output.contains(r#""hint":"write bytes without a unit: 8589934592""#), "{output}");
}

#[test]
fn help_lists_the_other_commands() {
    let output = stderr(&["--help"], &[]);
    for command in
        ["etched gateway", "etched grpc-proxy", "etched completion", "etched man", "etchedutl"]
    {
        assert!(output.contains(&format!("\n  {command}")), "{command}: {output}");
    }
}

/// Returns the server's log for this config file. An invalid key is appended to prevent startup.
fn log_with(config: &str) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("{config}\nauto-compaction-mode: never\n")).unwrap();
    let output = stderr(&["--config-file", file.path().to_str().unwrap()], &[]);
    assert!(output.contains("loaded server configuration") && output.contains("never"), "{output}");
    output
}

#[test]
fn harmless_misplaced_config_key_gets_a_hint_with_the_right_section() {
    for (config, hint) in [
        ("cert-file: ''", "write cert-file in the section client-transport-security"),
        ("peer-key-file: ''", "write key-file in the section peer-transport-security"),
        (
            "peer-transport-security: {peer-key-file: ''}",
            "write key-file in the section peer-transport-security",
        ),
        (
            "client-transport-security: {tls-min-version: x}",
            "write tls-min-version at the top level",
        ),
        ("client-transport-security: {cert-fiel: ''}", "did you mean cert-file?"),
        ("data-dri: x", "did you mean data-dir?"),
    ] {
        let output = log_with(config);
        assert!(output.contains(hint), "{output}");
    }
}

#[test]
fn sample_config_has_no_unknown_or_ignored_keys() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/etched.yaml");
    let sample = std::fs::read_to_string(path).unwrap();
    // A real comment has exactly one space after the `#`.
    let is_comment =
        |line: &&str| *line == "#" || line.starts_with("# ") && !line.starts_with("#  ");
    let keys = sample.lines().filter(|line| !is_comment(line));
    let all = keys.map(|line| line.trim_start_matches('#')).collect::<Vec<_>>().join("\n");
    assert!(all.contains("\n  cert-file: "));
    for config in [sample.as_str(), &all] {
        let output = log_with(config);
        assert!(!output.contains("unknown keys") && !output.contains("no effect"), "{output}");
    }
}
