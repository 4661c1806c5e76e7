//! Compares the flag table with the flags of etcd 3.7.1.
//!
//! `flag_facts.tsv` has one line per flag: line kind, name, type, default, variable and config file key. It was
//! recorded from the real binary, not generated from the table.

use std::collections::BTreeSet;

use etched_server_flags::flags::{self, Flag, Group, Kind};

struct EtcdFlag {
    ignored: bool,
    name: &'static str,
    value_type: &'static str,
    default: &'static str,
    variable: &'static str,
    key: &'static str,
}

fn etcd_flags() -> Vec<EtcdFlag> {
    let lines = include_str!("flag_facts.tsv").lines();
    lines
        .map(|line| {
            let columns: Vec<_> = line.split('\t').collect();
            let [kind, name, value_type, default, variable, key] = columns[..] else {
                panic!("not six columns: {line}");
            };
            EtcdFlag { ignored: kind == "flag-ignored", name, value_type, default, variable, key }
        })
        .collect()
}

fn kind_of(flag: &Flag) -> String {
    match flag.kind {
        Kind::Text => "string".into(),
        Kind::Bool => "bool".into(),
        Kind::Unsigned if flag.name == "snapshot-count" => "uint64".into(),
        Kind::Unsigned if flag.name == "snapshot-catchup-entries" => "uint64".into(),
        Kind::Unsigned => "uint".into(),
        Kind::Unsigned32 => "uint32".into(),
        Kind::Signed if flag.name == "quota-backend-bytes" => "int64".into(),
        Kind::Signed => "int".into(),
        Kind::Duration => "duration".into(),
        Kind::Urls | Kind::Origins => "url-list".into(),
        Kind::TextSet => "string-set".into(),
        Kind::TextList => "string-list".into(),
        Kind::Choice(words) => format!("enum({})", words.join(",")),
        Kind::V2Deprecation => {
            "enum(write-only,write-only-skip-check,write-only-drop-data,gone)".into()
        }
        Kind::Gates => "gate-list".into(),
        Kind::Ignored => "bool-like".into(),
    }
}

#[test]
fn flag_table_has_exactly_the_etcd_and_audit_log_flags() {
    let shared_flags = || flags::all().filter(|flag| flag.group != Group::Audit);
    let ours: BTreeSet<_> = shared_flags().map(|flag| flag.name).collect();
    let theirs: BTreeSet<_> = etcd_flags().iter().map(|expected| expected.name).collect();
    assert_eq!(ours, theirs);
    assert_eq!(shared_flags().count(), ours.len(), "flag names are unique");
}

#[test]
fn flag_types_defaults_and_config_keys_match_etcd() {
    for expected in etcd_flags() {
        let flag = flags::find(expected.name).unwrap();
        assert_eq!(kind_of(flag), expected.value_type, "{}", expected.name);
        assert_eq!(flag.default, expected.default, "{}", expected.name);
        assert_eq!(flag.yaml.unwrap_or("(none)"), expected.key, "{}", expected.name);
        assert_eq!(flag.group == Group::Ignored, expected.ignored, "{}", expected.name);
    }
}

#[test]
fn flag_environment_variables_match_etcd() {
    // The naming rule gives `--version` a variable too, but that variable is removed from the environment. Dots in flag
    // names are preserved.
    for expected in etcd_flags().iter().filter(|expected| expected.variable.starts_with("ETCD_")) {
        assert_eq!(flags::find(expected.name).unwrap().variable(), expected.variable);
    }
}

#[test]
fn every_flag_has_a_description_in_the_help() {
    let help = etched::help::flags();
    for flag in flags::all().filter(|flag| flag.group != Group::Ignored) {
        assert!(help.contains(&format!("  --{}", flag.name)), "{}", flag.name);
        assert!(flag.help.ends_with(['.', ':']), "{}", flag.name);
    }
}
