//! Generates `docs/FLAGS.md` from the flag table, and checks that the committed page is current.
//!
//! ```text
//! ETCHED_RECORD_FLAGS=1 cargo test -p etched flag_reference
//! ```

use std::path::Path;

use etched_server::Gate;
use etched_server_flags::flags::{Flag, FlagSupport, GROUPS, Kind};

const INTRODUCTION: &str = "\
<!-- Do not edit this page. To regenerate it, run `ETCHED_RECORD_FLAGS=1 cargo test -p etched flag_reference`. -->

# Flags

This page lists every flag that `etched --help` shows, with its environment variable and its key in a configuration
file. A dot in a key separates nested sections. [Operations](OPERATIONS.md#settings) explains how to configure the
server, and lists the [variables that have no flag](OPERATIONS.md#variables-without-a-flag).
";

#[test]
fn flag_reference_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/FLAGS.md");
    let generated = page();
    if std::env::var_os("ETCHED_RECORD_FLAGS").is_some() {
        std::fs::write(&path, &generated).unwrap();
    }
    assert!(
        std::fs::read_to_string(&path).unwrap() == generated,
        "docs/FLAGS.md is out of date: run `ETCHED_RECORD_FLAGS=1 cargo test -p etched flag_reference`"
    );
}

fn page() -> String {
    let help = etched::help::flags();
    // The help has one unindented title for each group, except for the last group, whose flags it omits.
    let titles: Vec<&str> = help
        .lines()
        .filter(|line| !line.starts_with(' '))
        .filter_map(|line| line.strip_suffix(':'))
        .collect();
    assert_eq!(titles.len(), GROUPS.len() - 1, "{titles:?}");

    let mut page = INTRODUCTION.to_owned();
    for (title, (_, flags)) in titles.into_iter().zip(GROUPS) {
        page += &format!("\n## {title}\n");
        page.extend(flags.iter().map(section));
    }
    page
}

fn section(flag: &Flag) -> String {
    let mut text = format!("\n### `--{}`\n\n{}\n\n", flag.name, flag.help);
    if flag.kind == Kind::Gates {
        text += "| Gate | Default | Effect |\n| --- | --- | --- |\n";
        text.extend(Gate::ALL.iter().map(|gate| {
            format!("| `{}` | `{}` | {} |\n", gate.name(), gate.is_on_by_default(), gate.help())
        }));
        text += "\n";
    }
    if let FlagSupport::NoEffect(reason) = flag.support {
        text += &format!("**No effect in etched:** {reason}.\n\n");
    }
    // The server derives this default after it has parsed the flags.
    let default = if flag.name == "data-dir" { "${name}.etcd" } else { flag.default };
    if !default.is_empty() {
        text += &format!("- Default: `{default}`\n");
    }
    // The server ignores ETCD_VERSION, as etcd does.
    if flag.name != "version" {
        text += &format!("- Variable: `{}`\n", flag.variable());
    }
    match flag.yaml {
        Some(key) => text += &format!("- File key: `{key}`\n"),
        None => text += "- File key: none\n",
    }
    text
}
