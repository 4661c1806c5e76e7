//! `cargo xtask bench page`: one run that fills all tables of `docs/PERFORMANCE.md`.
//!
//! ```text
//! LISTS, GRIDS ──> which scenarios run ──> Table ──> text between the markers `<!-- table NAME -->` of the page
//! ```
//! To show another figure, add it here; the run then measures it.

use std::process::Command;

use super::scenarios::{Scale, Scenario};
use super::store::Programs;
use super::table::{SERVERS, Table, format_number, markdown};

pub(super) const DOCUMENT: &str = "docs/PERFORMANCE.md";

/// These groups are quick, so they run in every round. All other groups run only in the first round.
const REPEATED: [&str; 3] = [HEADLINE, "start", "small"];

/// The name of the page's first table, and of the scenario that fills it.
pub(super) const HEADLINE: &str = "kubernetes";
/// The request rates in the first table. `HEADLINE_FIGURES` lists the title and figure name of each result.
const HEADLINE_RATES: [&str; 3] = ["100", "500", "2,000"];
const HEADLINE_FIGURES: [(&str, &str); 4] = [
    ("CPU per write, us", "CPU per write"),
    ("p99, ms", "p99"),
    ("completed writes per second", "throughput"),
    ("peak memory, MiB", "peak memory"),
];

/// One figure of one load.
struct Line {
    load: &'static str,
    /// The name of the figure on the page, with its unit.
    title: &'static str,
    scenario: &'static str,
    figure: &'static str,
}

const fn line(
    load: &'static str,
    title: &'static str,
    scenario: &'static str,
    figure: &'static str,
) -> Line {
    Line { load, title, scenario, figure }
}

/// A table of several loads that report the same figures.
struct Grid {
    name: &'static str,
    /// Pairs of column title and figure name.
    columns: &'static [(&'static str, &'static str)],
    /// Pairs of row title and scenario name.
    rows: &'static [(&'static str, &'static str)],
}

const MILLION: &str = "one million keys";
const FILE: &str = "file size after overwrites, MB";
const QUOTA: &str = "268 MB quota";
const MOVING: &str = "2 GB";

/// Tables with one row per figure.
const LISTS: [(&str, &[Line]); 5] = [
    (
        "keys",
        &[
            line("empty database", "startup time, ms", "start", "ready after"),
            line("empty database", "memory, MiB", "start", "resident memory"),
            line(MILLION, "memory, MiB", "keys", "memory when loaded"),
            line(MILLION, "disk usage, MiB", "keys", "on disk"),
            line(MILLION, "restart after SIGTERM, s", "keys", "SIGTERM, start to ready"),
            line(
                MILLION,
                "memory after that restart, MiB",
                "keys",
                "memory after SIGTERM and start",
            ),
            line(MILLION, "restart after `kill -9`, s", "keys", "kill -9, start to ready"),
            line(MILLION, "memory after that restart, MiB", "keys", "memory after kill and start"),
        ],
    ),
    (
        "rest",
        &[
            line("no requests", "CPU, ms per second", "rest", "CPU when idle"),
            line("10 Puts per second", "CPU, ms per second", "rest", "CPU at 10/s"),
            line("10 Puts per second", "disk writes, KB per second", "rest", "written at 10/s"),
        ],
    ),
    (
        "upkeep",
        &[
            line(FILE, "100-byte values", "file-100", "file"),
            line(FILE, "4 KB values", "file-4k", "file"),
            line(FILE, "1 MB values", "file-1m", "file"),
            line(QUOTA, "file size, MB", "quota", "file"),
            line(
                QUOTA,
                "time until writes succeed after deleting all keys, s",
                "quota",
                "a write works",
            ),
            line(QUOTA, "time until the file shrinks, s", "quota", "the file is small"),
            line("Puts of 256 KB, 200 clients", "requests per second", "put-large", "throughput"),
        ],
    ),
    (
        "failures",
        &[
            line(
                "a new member joins",
                "time to receive one million keys, s",
                "new-member",
                "new member",
            ),
            line("a member rejoins", "time to catch up, s", "catch-up", "start to all keys"),
            line(
                "the leader's disk hangs",
                "longest pause in writes, s",
                "hang",
                "longest without a write",
            ),
            line(
                "the leader's disk hangs",
                "time until a new leader takes over, s",
                "hang",
                "until another leads",
            ),
        ],
    ),
    (
        "moving",
        &[
            line(MOVING, "`migrate --check`, s", "moving", "look"),
            line(MOVING, "first start on etcd's data directory, s", "moving", "start to ready"),
            line(MOVING, "`snapshot save`, s", "moving", "save"),
            line(MOVING, "`snapshot restore`, s", "moving", "restore"),
            line(
                MOVING,
                "peak memory during the restore, MiB",
                "moving",
                "peak memory of the restore",
            ),
            line(MOVING, "`migrate --to etcd`, s", "moving", "way back"),
        ],
    ),
];

const REQUESTS: &[(&str, &str)] = &[
    ("requests per second", "throughput"),
    ("median, ms", "p50"),
    ("p99, ms", "p99"),
    ("server CPU, us", "server CPU per op"),
    ("p99 at 70 %, ms", "p99 at 70 %"),
    ("server CPU at 70 %, us", "server CPU per op at 70 %"),
];

/// Tables with one row per load.
const GRIDS: [Grid; 7] = [
    Grid {
        name: "failover",
        columns: &[
            ("killed: errors", "errors of a kill"),
            ("longest wait, s", "longest wait of a kill"),
            ("frozen: errors", "errors of a freeze"),
            ("longest wait, s", "longest wait of a freeze"),
            ("SIGTERM: errors", "errors of a stop"),
            ("longest wait, s", "longest wait of a stop"),
        ],
        rows: &[("three members, election timeout 1 s", "failover")],
    },
    Grid {
        name: "floods",
        columns: &[
            ("p99 of the quiet client, ms", "quiet p99"),
            ("flood requests per second", "rate of the flood"),
            ("failed requests", "lost"),
        ],
        rows: &[
            ("2,000 small Puts in flight", "flood-small"),
            ("200 Puts of 256 KB", "flood-large"),
            ("20 lists of 40 MB", "flood-lists"),
            ("200 transactions that compare 40 MB", "flood-compares"),
        ],
    },
    Grid {
        name: "each",
        columns: &[
            ("memory per item, bytes", "memory of each"),
            ("server CPU per item, us", "CPU of each"),
            ("CPU per item, relative to one tenth the size", "growth of CPU"),
            ("lost", "lost"),
        ],
        rows: &[
            ("100,000 watchers, with one Put per watched key", "each-watcher"),
            ("100,000 leases, kept alive for 16 s", "each-lease"),
            ("10,000 connections, with two Gets each", "each-connection"),
        ],
    },
    Grid {
        name: "small",
        columns: REQUESTS,
        rows: &[
            ("Put, 1 client", "put-1"),
            ("Put, 100 clients", "put-100"),
            ("Get, 100 clients", "get"),
            ("transaction, 100 clients", "txn"),
            ("lease renewal, 100 clients", "keepalive"),
            ("events on one key, 1,000 watchers", "watch-one"),
            ("events on 10,000 keys, one watcher each", "watch-many"),
        ],
    },
    Grid {
        name: "reads",
        columns: &[
            ("median, ms", "p50"),
            ("server CPU, us", "server CPU per op"),
            ("memory growth, MiB", "memory growth"),
        ],
        rows: &[("all keys in one Range", "all"), ("count only", "count-only")],
    },
    Grid {
        name: "background",
        columns: &[
            ("Put p99 before, ms", "p99 before"),
            ("Put p99 during, ms", "p99 during"),
            ("duration, s", "until done"),
        ],
        rows: &[
            ("leases expire in the same second", "expire"),
            ("50 leases with 1,000 keys each expire under a `prev_kv` watch", "expire-keys"),
            ("100 watchers start at an old revision", "resume"),
            ("compaction", "compact"),
            ("defragmentation", "defrag"),
        ],
    },
    Grid {
        name: "members",
        columns: REQUESTS,
        rows: &[
            ("three members: Put, 100 clients", "cluster-put-100"),
            ("three members: Get, 100 clients", "cluster-get"),
        ],
    },
];

/// Whether the page uses results from this scenario, and the scenario runs in this round.
pub(super) fn is_needed(group: &str, scenario: &Scenario, round: u64) -> bool {
    let runs = round == 0 || REPEATED.contains(&group) && round < scenario.rounds;
    let grids = GRIDS.iter().flat_map(|grid| grid.rows).map(|(_, name)| *name);
    let lists = LISTS.iter().flat_map(|(_, lines)| *lines).map(|line| line.scenario);
    runs && grids.chain(lists).chain([HEADLINE]).any(|name| name == scenario.name)
}

/// Describes the run for the performance page.
pub(super) fn describe_run(programs: &Programs, scale: &Scale) -> Result<String, String> {
    let [etched, etcd] = [("etched", 0), ("etcd", 1)].map(|(name, server)| {
        let output = Command::new(&programs.servers[server]).arg("--version").output();
        let output = output.map_err(|error| format!("{name} --version: {error}"))?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let version = text.lines().find_map(|line| line.strip_prefix(&format!("{name} Version: ")));
        version
            .map(|version| format!("{name} {version}"))
            .ok_or(format!("{name} --version printed no version"))
    });
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Ok(format!(
        "The tables compare {} with {} on {cores} CPU cores. Both values in a cell come from the same run.\n\
         A run sends {} requests for each small-request workload, compacts {} revisions, and lets {} leases\n\
         expire in the same second.",
        etched?,
        etcd?,
        grouped(scale.requests),
        grouped(scale.old_versions),
        grouped(scale.leases),
    ))
}

/// Returns the page updated with this run's figures. Rows that were not measured are left unchanged.
pub(super) fn fill(page: &str, table: &Table) -> Result<String, String> {
    let mut text = page.to_owned();
    for ((name, new), (_, blank)) in tables(table).zip(tables(&Table::new(true, String::new()))) {
        let old = page.split_once(&format!("<!-- table {name} -->\n")).map_or("", |(_, rest)| rest);
        let mut old = old.lines().take_while(|line| !line.starts_with("<!--"));
        let mut blank = blank.lines();
        let lines = new.lines().map(|line| match (old.next(), blank.next()) {
            (Some(old), Some(blank)) if line == blank => format!("{old}\n"),
            _ => format!("{line}\n"),
        });
        text = crate::compat::replace_table(&text, name, &lines.collect::<String>())
            .map_err(|error| format!("{DOCUMENT}: {error}"))?;
    }
    Ok(text)
}

/// Returns the name and rendered text of each table.
fn tables(table: &Table) -> impl Iterator<Item = (&'static str, String)> {
    let lists = LISTS.iter().map(|(name, lines)| (*name, list(table, lines)));
    let grids = GRIDS.iter().map(|layout| (layout.name, grid(table, layout)));
    let others = [(HEADLINE, headline(table)), ("run", table.about.clone())];
    lists.chain(grids).chain(others)
}

fn headline(table: &Table) -> String {
    let rows = HEADLINE_RATES.iter().map(|rate| {
        let rate_cell = |(_, figure): &(&str, &str)| {
            cell(numbers(table, HEADLINE, &format!("{figure} at {rate}/s")))
        };
        std::iter::once(format!("{rate} writes per second"))
            .chain(HEADLINE_FIGURES.iter().map(rate_cell))
            .collect()
    });
    let [ours, theirs] = SERVERS;
    let both = format!("{ours} / {theirs} = ratio");
    let header: Vec<&str> =
        std::iter::once(&*both).chain(HEADLINE_FIGURES.map(|(title, _)| title)).collect();
    markdown(&header, rows)
}

fn list(table: &Table, lines: &[Line]) -> String {
    let [ours, theirs] = SERVERS;
    let mut last = "";
    let rows = lines.iter().map(|line| {
        let load = if line.load == last { "" } else { line.load };
        last = line.load;
        let numbers = numbers(table, line.scenario, line.figure).map(readable);
        [&[load.to_owned(), line.title.to_owned()], &numbers[..]].concat()
    });
    markdown(&["workload", "metric", ours, theirs, "ratio"], rows)
}

fn grid(table: &Table, grid: &Grid) -> String {
    let [ours, theirs] = SERVERS;
    let has_etcd_results = grid.rows.iter().any(|(_, scenario)| {
        grid.columns.iter().any(|(_, figure)| !numbers(table, scenario, figure)[1].is_nan())
    });
    let mut header = vec![if has_etcd_results {
        format!("{ours} / {theirs} = ratio")
    } else {
        "workload".to_owned()
    }];
    header.extend(grid.columns.iter().map(|(title, _)| (*title).to_owned()));
    let rows = grid.rows.iter().map(|(load, scenario)| {
        let cells = grid.columns.iter().map(|(_, figure)| cell(numbers(table, scenario, figure)));
        std::iter::once((*load).to_owned()).chain(cells).collect()
    });
    markdown(&header, rows)
}

fn cell([ours, theirs, ratio]: [f64; 3]) -> String {
    match (ours.is_nan(), ratio.is_finite()) {
        (true, _) => String::new(),
        // A count of failures needs no ratio.
        (false, _) if ours == 0.0 && theirs.fract() == 0.0 => {
            format!("0 / {}", grouped(theirs as u64))
        }
        (false, true) => {
            format!("{} / {} = {}", readable(ours), readable(theirs), readable(ratio))
        }
        (false, false) if theirs.is_nan() => readable(ours),
        (false, false) => format!("{} / {}", readable(ours), readable(theirs)),
    }
}

/// Formats a number with two or three significant digits, or with thousands separators if it is large.
fn readable(number: f64) -> String {
    match number {
        0.0 => "0".to_owned(),
        large if large >= 1000.0 => grouped(large.round() as u64),
        tiny if tiny > 0.0 && tiny < 0.05 => {
            let zeros = -tiny.log10().floor() as usize;
            format!("{tiny:.zeros$}")
        }
        other => format_number(other),
    }
}

fn grouped(number: u64) -> String {
    let rest = number / 1000;
    let last = number % 1000;
    if rest == 0 { last.to_string() } else { format!("{},{last:03}", grouped(rest)) }
}

/// Returns both medians and their ratio, or NaN if they are missing.
fn numbers(table: &Table, scenario: &str, figure: &str) -> [f64; 3] {
    let is_match = |row: &&super::table::Row| row.scenario == scenario && row.figure == figure;
    table.rows.iter().find(is_match).map_or([f64::NAN; 3], |row| {
        let [ours, theirs] = row.medians();
        [ours, theirs, row.ratio()]
    })
}

#[cfg(test)]
mod tests {
    use super::super::scenarios::Figure;
    use super::*;

    fn page() -> String {
        std::fs::read_to_string(crate::root().join(DOCUMENT)).unwrap()
    }

    fn measured(scenario: &str, figure: &str, values: [f64; 2]) -> Table {
        let mut table = Table::new(true, "words".to_owned());
        for (server, value) in values.into_iter().enumerate() {
            let figure = Figure { name: figure.to_owned(), unit: "us", value };
            table.add(Scenario::named(scenario).unwrap(), server, vec![figure]);
        }
        table
    }

    #[test]
    fn page_has_all_tables_and_references_only_existing_scenarios() {
        let table = measured("keys", "memory when loaded", [30.0, 60.0]);
        let filled = fill(&page(), &table).unwrap();
        assert!(
            filled.contains("| one million keys | memory, MiB | 30.0 | 60.0 | 0.50 |"),
            "{filled}"
        );
        assert!(filled.contains("\nwords\n"), "{filled}");
        let grids = GRIDS.iter().flat_map(|grid| grid.rows).map(|(_, scenario)| *scenario);
        let lists = LISTS.iter().flat_map(|(_, lines)| *lines).map(|line| line.scenario);
        for name in grids.chain(lists) {
            assert!(Scenario::named(name).is_some(), "{name}");
        }
    }

    #[test]
    fn fill_updates_only_measured_rows() {
        let table = measured(HEADLINE, "CPU per write at 2,000/s", [300.0, 1000.0]);
        let page = page();
        let filled = fill(&page, &table).unwrap();
        let new: Vec<_> =
            filled.lines().filter(|line| !page.lines().any(|old| old == *line)).collect();
        assert_eq!(new, ["words", "| 2,000 writes per second | 300 / 1,000 = 0.30 |  |  |  |"]);
    }
}
