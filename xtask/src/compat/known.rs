//! Finds the elements of etcd's interface that the sources define. Each element must have a row in the compatibility
//! tables, and each row must match an element.

use std::collections::BTreeSet;

use super::table::Table;
use crate::files::TextFile;

/// Services that are not defined in this repository's `.proto` files.
const EXTERNAL_SERVICES: [&str; 1] = ["grpc.health.v1.Health"];

/// Reports names that have no row, and rows that match nothing in the sources.
pub(super) fn without_row(files: &[TextFile], tables: &[Table]) -> Vec<String> {
    let mut failures = Vec::new();
    let mut compare = |table: &str, expected: BTreeSet<String>| {
        let rows = rows_of(tables, table);
        failures
            .extend(expected.difference(&rows).map(|name| format!("{name} has no row in {table}")));
        failures.extend(
            rows.difference(&expected)
                .map(|name| format!("{table} has a row for {name}, which does not exist")),
        );
    };
    compare("calls", calls(files));
    compare(
        "routes",
        quoted(files, "crates/serving/api/src/gateway/routes.rs", "    (\"/v3/", "/v3/"),
    );
    compare("flags", flags(files, "flag"));
    compare("ignored", flags(files, "flag-ignored"));
    compare("gates", gates(files));
    compare("proxies", proxy_flags(files));
    let rows = rows_of(tables, "metrics");
    let missing = metrics(files).into_iter().filter(|name| !rows.contains(name));
    failures.extend(missing.map(|name| format!("{name} has no row in metrics")));
    failures
}

/// Returns the names in a table's rows. RPC names include their service.
fn rows_of(tables: &[Table], name: &str) -> BTreeSet<String> {
    let Some(table) = tables.iter().find(|table| table.name == name) else {
        return BTreeSet::new();
    };
    let names = table.rows.iter().flat_map(|row| {
        let service = row.cells[0].rsplit('.').next().unwrap_or_default();
        table.names(row).into_iter().map(move |name| match name {
            _ if EXTERNAL_SERVICES.contains(&row.cells[0].as_str()) => String::new(),
            name if table.name == "calls" => format!("{service}.{name}"),
            name => name.to_owned(),
        })
    });
    names.filter(|name| !name.is_empty()).collect()
}

/// Returns the methods defined in the `.proto` files.
fn calls(files: &[TextFile]) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let is_of_etcd = |path: &str| path.ends_with(".proto") && !path.starts_with("proto/etchedpb/");
    for file in files.iter().filter(|file| is_of_etcd(&file.path)) {
        let mut service = "";
        for line in file.text.lines().map(str::trim) {
            let word = |line: &str| line.split([' ', '(', '{']).next().unwrap_or_default().len();
            if let Some(rest) = line.strip_prefix("service ") {
                service = &rest[..word(rest)];
            } else if let Some(rest) = line.strip_prefix("rpc ") {
                found.insert(format!("{service}.{}", &rest[..word(rest)]));
            }
        }
    }
    found
}

/// For each line of `path` that starts with `prefix`, returns the text up to the next quote, prefixed with
/// `added_prefix`.
fn quoted(files: &[TextFile], path: &str, prefix: &str, added_prefix: &str) -> BTreeSet<String> {
    let text = files.iter().find(|file| file.path == path).map_or("", |file| file.text.as_str());
    let values = text.lines().filter_map(|line| line.strip_prefix(prefix)?.split('"').next());
    values.map(|rest| format!("{added_prefix}{rest}")).collect()
}

/// Returns the flags of the given kind from `flag_facts.tsv`, which a test keeps in sync with the real flags.
fn flags(files: &[TextFile], kind: &str) -> BTreeSet<String> {
    let path = "crates/etched/tests/flag_facts.tsv";
    let text = files.iter().find(|file| file.path == path).map_or("", |file| file.text.as_str());
    let lines = text.lines().filter_map(|line| line.strip_prefix(kind)?.strip_prefix('\t'));
    lines.filter_map(|line| line.split('\t').next()).map(str::to_owned).collect()
}

/// Returns the flags of the `gateway` and `grpc-proxy` commands, from their declaration tables.
fn proxy_flags(files: &[TextFile]) -> BTreeSet<String> {
    let sources = files.iter().filter(|file| file.path.starts_with("crates/etched/src/proxies/"));
    let rows =
        sources.flat_map(|file| file.text.lines()).filter_map(|line| line.split_once(" = \""));
    let is_constant = |text: &str| text.trim().chars().all(|c| c.is_ascii_uppercase() || c == '_');
    rows.filter(|(constant, _)| is_constant(constant))
        .filter_map(|(_, rest)| rest.split('"').next())
        .map(str::to_owned)
        .collect()
}

/// Returns the feature gates that etcd also has, from their declaration table.
fn gates(files: &[TextFile]) -> BTreeSet<String> {
    let lines = quoted(files, "crates/support/settings/src/gate.rs", "    ", "");
    let rows =
        lines.iter().filter_map(|row| row.split_once(", Alpha,").or(row.split_once(", Beta,")));
    rows.map(|(name, _)| name).chain(["AllAlpha", "AllBeta"]).map(str::to_owned).collect()
}

/// Returns the metric names in the server's sources. A few names are built at run time and are not found here; a test
/// against both servers covers those.
fn metrics(files: &[TextFile]) -> BTreeSet<String> {
    let directories = [
        "crates/monitoring/member-metrics/src/",
        "crates/monitoring/prometheus/src/",
        "crates/serving/net/src/grpc/metrics.rs",
        "crates/serving/api/src/http/",
    ];
    let sources = files
        .iter()
        .filter(|file| directories.iter().any(|directory| file.path.starts_with(directory)));
    let quoted = sources.flat_map(|file| file.text.split('"').skip(1));
    let prefixes = ["etcd_", "grpc_server_", "process_", "os_fd_", "promhttp_"];
    let is_name_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    quoted
        .filter(|text| {
            prefixes.iter().any(|prefix| text.starts_with(prefix)) && text.chars().all(is_name_char)
        })
        .map(str::to_owned)
        .collect()
}
