//! Formats the many-clients loads, one per line. They all report the same few figures, each with a target.

use super::{Row, SERVERS, Table, format_number};
use crate::bench::scenarios::has_many_clients;
use crate::bench::target::{PART_SEPARATOR, TargetOutcome};

const LOST: &str = "lost";

/// The columns: figures, with their units.
const FIGURES: [(&str, &str); 5] = [
    ("time", "s"),
    ("longest wait", "ms"),
    (LOST, ""),
    ("server CPU", "s"),
    ("peak memory", "MiB"),
];

/// Marks a figure that misses its target.
const MISSED_MARKER: &str = " **(!)**";

/// Returns a Markdown table with aligned columns, or no lines if no many-clients load ran.
pub(super) fn lines(table: &Table) -> Vec<String> {
    let mut rows: Vec<Vec<String>> = Vec::new();
    for row in rows_with_many_clients(table) {
        let (figure, part) = row.figure.split_once(PART_SEPARATOR).unwrap_or((&row.figure, ""));
        let Some(column) = FIGURES.iter().position(|(name, _)| *name == figure) else { continue };
        let load = format!("{} {part}", row.scenario).trim_end().to_owned();
        if rows.last().is_none_or(|last| last[0] != load) {
            rows.push(vec![load]);
            rows.last_mut()
                .expect("a row was just pushed")
                .resize(FIGURES.len() + 1, String::new());
        }
        rows.last_mut().expect("this load has a row")[column + 1] = cell(table, row);
    }
    if rows.is_empty() {
        return Vec::new();
    }
    let [ours, theirs] = SERVERS;
    let mut header = vec![format!("{ours} / {theirs} = ratio")];
    header.extend(
        FIGURES.map(|(name, unit)| format!("{name}, {unit}").trim_end_matches(", ").to_owned()),
    );
    rows.insert(0, header);
    aligned(&rows)
}

/// Returns the row's verdict. Draws no conclusion if etcd dropped part of the load, because etcd then did less work.
pub(super) fn verdict(table: &Table, row: &Row) -> Option<TargetOutcome> {
    let verdict = row.verdict(table.full)?;
    let (figure, part) = row.figure.split_once(PART_SEPARATOR).unwrap_or((&row.figure, ""));
    let is_lost = |other: &&Row| {
        let rest =
            other.figure.strip_prefix(LOST).map(|rest| rest.trim_start_matches(PART_SEPARATOR));
        other.scenario == row.scenario && rest == Some(part)
    };
    let etcd_lost =
        rows_with_many_clients(table).find(is_lost).is_some_and(|lost| lost.medians()[1] > 0.0);
    Some(if figure != LOST && etcd_lost { TargetOutcome::Unknown } else { verdict })
}

/// Counts the figures that miss their targets.
pub(super) fn missed(table: &Table) -> usize {
    rows_with_many_clients(table)
        .filter(|row| verdict(table, row) == Some(TargetOutcome::Missed))
        .count()
}

fn rows_with_many_clients(table: &Table) -> impl Iterator<Item = &Row> {
    table.rows.iter().filter(|row| has_many_clients(row.scenario))
}

fn cell(table: &Table, row: &Row) -> String {
    let [ours, theirs] = row.medians();
    let marker =
        if verdict(table, row) == Some(TargetOutcome::Missed) { MISSED_MARKER } else { "" };
    let both = format!("{} / {}", format_number(ours), format_number(theirs));
    match row.ratio() {
        ratio if ratio.is_finite() => format!("{both} = {}{marker}", format_number(ratio)),
        _ => format!("{both}{marker}"),
    }
}

fn aligned(rows: &[Vec<String>]) -> Vec<String> {
    let widths: Vec<usize> = (0..=FIGURES.len())
        .map(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or_default())
        .collect();
    let line = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
        format!("| {} |", cells.collect::<Vec<_>>().join(" | "))
    };
    let separator = widths.iter().map(|width| "-".repeat(*width)).collect();
    let mut lines: Vec<String> = rows.iter().map(line).collect();
    lines.insert(1, line(&separator));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::scenarios::{Figure, Scenario};

    fn table(figures: &[(&str, f64, f64)]) -> Table {
        let mut table = Table::default();
        let scenario = Scenario::named("permissions").unwrap();
        for (name, ours, theirs) in figures {
            for (server, value) in [*ours, *theirs].into_iter().enumerate() {
                table.add(
                    scenario,
                    server,
                    vec![Figure { name: (*name).to_owned(), unit: "", value }],
                );
            }
        }
        table
    }

    #[test]
    fn each_load_part_has_one_line_with_both_servers() {
        let table = table(&[
            ("time of grants", 2.0, 4.0),
            ("time of checks", 1.0, 4.0),
            ("lost of checks", 0.0, 0.0),
        ]);
        let lines = lines(&table);
        assert_eq!(lines.len(), 4, "{lines:#?}");
        assert!(
            lines[2].contains("permissions grants") && lines[2].contains("2.00 / 4.00 = 0.50"),
            "{lines:#?}"
        );
        assert!(
            lines[3].contains("permissions checks") && lines[3].contains("0.00 / 0.00 "),
            "{lines:#?}"
        );
        assert_eq!(missed(&table), 0);
    }

    #[test]
    fn lost_events_and_slow_times_are_marked_and_counted() {
        let table = table(&[("time", 9.0, 4.0), ("lost", 1.0, 0.0)]);
        assert_eq!(missed(&table), 2);
        assert_eq!(lines(&table)[2].matches(MISSED_MARKER.trim()).count(), 2);
    }

    #[test]
    fn time_is_not_compared_when_etcd_lost_operations() {
        let lost = [
            ("time of checks", 9.0, 1.0),
            ("lost of checks", 0.0, 7.0),
            ("time of grants", 9.0, 1.0),
        ];
        assert_eq!(missed(&table(&lost)), 1, "only the time of the grants counts");
        assert_eq!(
            missed(&table(&[("time", 9.0, 1.0), ("lost", 1.0, 7.0)])),
            1,
            "only etched's losses count"
        );
    }
}
