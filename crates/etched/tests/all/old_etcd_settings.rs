//! Tests the settings of older etcd releases, and the ways in which people type etched's own settings.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use etched::command::{Plan, plan};
use etched_server_flags::Settings;

/// Returns the settings that the server would start with, or `None` if it would not start.
fn start(arguments: &[&str], variables: &[(&str, &str)]) -> Option<Settings> {
    let arguments: Vec<String> =
        ["etched"].iter().chain(arguments).map(ToString::to_string).collect();
    let variables = variables.iter().map(|(name, value)| (name.to_string(), value.to_string()));
    match plan(&arguments, &variables.collect()) {
        Plan::Start { settings, .. } => Some(*settings),
        _ => None,
    }
}

fn with_file(text: &str) -> Option<Settings> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    start(&["--config-file", file.path().to_str().unwrap()], &[])
}

#[test]
fn deprecated_setting_acts_like_its_replacement() {
    let no_effect = "--name=default";
    for (name, value, in_file, current) in [
        ("experimental-corrupt-check-time", "2s", "2000000000", "--corrupt-check-time=2s"),
        (
            "experimental-initial-corrupt-check",
            "True",
            "true",
            "--feature-gates=InitialCorruptCheck=true",
        ),
        ("experimental-compaction-batch-limit", "7", "7", "--compaction-batch-limit=7"),
        ("enable-v2", "false", "false", no_effect),
        ("proxy", "off", "off", no_effect),
        ("discovery", "", "", no_effect),
        ("proxy-failure-wait", "5000", "5000", no_effect),
        ("logger", "capnslog", "capnslog", no_effect),
        ("discovery-fallback", "proxy", "proxy", no_effect),
        ("v2-deprecation", "not-yet", "not-yet", no_effect),
    ] {
        let expected = Some(start(&[current], &[]).unwrap());
        let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
        assert_eq!(start(&[&format!("--{name}={value}")], &[]), expected, "{name}");
        assert_eq!(start(&[], &[(&variable, value)]), expected, "{variable}");
        assert_eq!(with_file(&format!("{name}: {in_file}")), expected, "key {name}");
    }
}

#[test]
fn invalid_deprecated_setting_in_the_environment_or_config_file_is_ignored() {
    for (name, value, other) in [
        ("debug", "often", "name=default"),
        ("experimental-corrupt-check-time", "soon", "name=default"),
        ("experimental-compact-hash-check-time", "0", "name=default"),
        ("experimental-enable-lease-checkpoint-persist", "true", "name=default"),
        ("experimental-distributed-tracing-sampling-rate", "-1", "enable-distributed-tracing=true"),
        ("log-output", "/dev/null/log", "name=default"),
        ("log-output", "default,stdout", "logger=capnslog"),
    ] {
        let flag = format!("--{other}");
        let expected = Some(start(&[&flag], &[]).unwrap());
        let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
        assert_eq!(start(&[&flag], &[(&variable, value)]), expected, "{variable}");
        let file = format!("{name}: {value}\n{}", other.replace('=', ": "));
        assert_eq!(with_file(&file), expected, "key {name}");
        assert_eq!(start(&[&flag, &format!("--{name}={value}")], &[]), None, "flag {name}");
    }
}

#[test]
fn interdependent_deprecated_variables_take_effect_together() {
    let both = [
        ("ETCD_EXPERIMENTAL_ENABLE_LEASE_CHECKPOINT_PERSIST", "true"),
        ("ETCD_EXPERIMENTAL_ENABLE_LEASE_CHECKPOINT", "true"),
    ];
    let expected =
        start(&["--feature-gates=LeaseCheckpoint=true,LeaseCheckpointPersist=true"], &[]);
    assert_eq!(start(&[], &both).unwrap(), expected.unwrap());
}

#[test]
fn hold_cluster_version_flag_is_rejected_if_the_config_file_omits_it() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let flags =
        ["--feature-gates=HoldClusterVersion=true", "--config-file", file.path().to_str().unwrap()];
    assert!(start(&flags, &[]).is_none());
    std::fs::write(&file, "feature-gates: HoldClusterVersion=true").unwrap();
    assert!(start(&flags, &[]).is_some());
}

#[test]
fn current_setting_overrides_the_deprecated_one() {
    let current = ["--corrupt-check-time=1s", "--feature-gates=InitialCorruptCheck=false"];
    let old = ["--experimental-initial-corrupt-check", "--experimental-corrupt-check-time", "2s"];
    assert_eq!(start(&[&current[..], &old].concat(), &[]).unwrap(), start(&current, &[]).unwrap());
}

#[test]
fn v2_settings_are_rejected_unless_they_would_have_no_effect() {
    let directory = tempfile::tempdir().unwrap();
    let dir = format!("--data-dir={}", directory.path().display());
    let snap = directory.path().join("member/snap");
    let starts = || {
        let by_flag = ["--enable-v2", "--proxy=on", "--discovery=x"]
            .map(|flag| start(&[&dir, flag], &[]).is_some());
        assert!(
            start(&[&dir], &[("ETCD_ENABLE_V2", "true")]).is_some(),
            "Helm charts set this variable"
        );
        (by_flag, start(&[&dir], &[("ETCD_PROXY", "on")]).is_some())
    };
    assert_eq!(starts(), ([false; 3], false));
    std::fs::create_dir_all(&snap).unwrap();
    for magic in ["bolt", "redb"] {
        std::fs::write(snap.join("db"), magic).unwrap();
        assert_eq!(starts(), ([false, false, true], true));
    }
}

#[test]
fn list_whitespace_and_byte_order_marks_are_stripped() {
    let audit = |outputs, prefixes| {
        start(&["--audit-log-outputs", outputs, "--audit-log-exclude-prefixes", prefixes], &[])
            .unwrap()
            .logging
            .audit
    };
    assert_eq!(audit("\u{feff}stdout\r\n", "\u{feff}/a/\r\n/b/"), audit("stdout", "/a/,/b/"));
    assert_eq!(audit("a.log, stdout, /dev/null", "/b/, /a/, "), audit("a.log,stdout", "/a/,/b/"));
    let file = tempfile::NamedTempFile::new().unwrap();
    for bytes in [&b"\xef\xbb\xbf p\r\n"[..], b"\xff\xfe \0p\0\r\0\n\0"] {
        std::fs::write(&file, bytes).unwrap();
        let settings = start(&[], &[("ETCD_ROOT_PASSWORD_FILE", file.path().to_str().unwrap())]);
        assert_eq!(settings.unwrap().config.root_password, Some(" p".to_owned().into()));
    }
}

#[test]
fn etcd_3_4_log_settings_apply_only_as_flags() {
    let default = Some(start(&[], &[]).unwrap());
    for (flag, variable, key, current) in [
        ("--debug", ("ETCD_DEBUG", "true"), "debug: true", "--log-level=debug"),
        (
            "--log-output=/dev/null",
            ("ETCD_LOG_OUTPUT", "/dev/null"),
            "log-output: [/dev/null]",
            "--log-outputs=/dev/null",
        ),
    ] {
        assert_eq!(start(&[flag], &[]).unwrap(), start(&[current], &[]).unwrap());
        assert_eq!(start(&[], &[variable]), default, "{variable:?}");
        assert_eq!(with_file(key), default, "{key}");
    }
}

#[test]
fn new_member_ignores_v2_variables_that_etcd_would_not_use() {
    let members = "--initial-cluster=default=http://localhost:2380";
    let discovery = ("ETCD_DISCOVERY", "x");
    for variable in [discovery, ("ETCD_PROXY", "http://localhost:3128")] {
        assert_eq!(start(&[members], &[variable]).unwrap(), start(&[members], &[]).unwrap());
    }
    assert_eq!(start(&[], &[discovery]), None);
    assert_eq!(with_file("discovery: x\ninitial-cluster: ''"), None);
    assert_eq!(start(&[members], &[("ETCD_PROXY", "readonly")]), None);
}
