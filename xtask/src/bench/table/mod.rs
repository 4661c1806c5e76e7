//! Collects the figures from all rounds, and formats them as JSON or as a table with ratios and targets.

mod many_clients;

use serde_json::{Value, json};

use super::scenarios::{Figure, Scenario, has_many_clients};
use super::target::{Target, TargetOutcome};

/// The two servers, in the order of the table's columns.
pub(super) const SERVERS: [&str; 2] = ["etched", "etcd"];

/// The values of one figure of one scenario, across all rounds.
pub(super) struct Row {
    pub(super) scenario: &'static str,
    pub(super) figure: String,
    unit: &'static str,
    pub(super) target: Option<Target>,
    /// One value per round for each of [`SERVERS`].
    rounds: [Vec<f64>; 2],
}

/// The results collected so far.
#[derive(Default)]
pub(super) struct Table {
    pub(super) rows: Vec<Row>,
    failures: Vec<String>,
    /// A human-readable description of the run.
    pub(super) about: String,
    /// Whether the large store has the full number of keys, which the absolute targets assume.
    pub(super) full: bool,
}

impl Table {
    pub(super) fn new(full: bool, about: String) -> Self {
        Self { full, about, ..Self::default() }
    }

    /// Adds the figures from one round of a scenario. `server` is an index into [`SERVERS`].
    pub(super) fn add(&mut self, scenario: &Scenario, server: usize, figures: Vec<Figure>) {
        for Figure { name, unit, value } in figures {
            let known = self
                .rows
                .iter()
                .position(|row| row.scenario == scenario.name && row.figure == name);
            let row = known.unwrap_or_else(|| {
                let target = scenario.targets.iter().find(|target| target.applies_to(&name));
                let row = Row {
                    scenario: scenario.name,
                    figure: name,
                    unit,
                    target: target.copied(),
                    rounds: [Vec::new(), Vec::new()],
                };
                // If only the second server reports a figure, insert its row next to the other rows of the same
                // scenario.
                let before = self.rows.iter().rposition(|row| row.scenario == scenario.name);
                let at = before.map_or(self.rows.len(), |before| before + 1);
                self.rows.insert(at, row);
                at
            });
            self.rows[row].rounds[server].push(value);
        }
    }

    /// Records that a scenario failed on one server. The failure is shown in the table, and the run continues.
    pub(super) fn fail(&mut self, scenario: &str, server: usize, error: &str) {
        self.failures.push(format!("{scenario} on {}: {error}", SERVERS[server]));
    }

    pub(super) fn failures(&self) -> &[String] {
        &self.failures
    }

    /// Counts the figures of many-clients loads that miss their targets.
    pub(super) fn missed_client_targets(&self) -> usize {
        many_clients::missed(self)
    }

    /// Formats the results. Each row shows the medians, their ratio (etched to etcd), the lowest and highest ratio in
    /// any round, and the target. The failures and a count of the targets follow the rows.
    pub(super) fn text(&self) -> String {
        let regular_rows = self.rows.iter().filter(|row| !has_many_clients(row.scenario));
        let mut lines: Vec<String> = regular_rows.map(|row| row.text(self.full)).collect();
        if !lines.is_empty() {
            let [ours, theirs] = SERVERS;
            let header = format!(
                "{:16} {:44} {ours:>10} {theirs:>10} {:>7}  {:16} {:15}",
                "", "", "ratio", "range of rounds", "target"
            );
            lines.insert(0, header);
        }
        lines.extend(many_clients::lines(self));
        lines.extend(self.failures.iter().map(|failure| format!("FAILED {failure}")));
        let count = |verdict| {
            self.rows.iter().filter(|row| many_clients::verdict(self, row) == Some(verdict)).count()
        };
        let [met, missed, unknown] =
            [TargetOutcome::Met, TargetOutcome::Missed, TargetOutcome::Unknown].map(count);
        lines.push(format!(
            "targets: {met} met, {missed} missed, {unknown} not checked (reduced scale or no result)"
        ));
        lines.join("\n")
    }

    /// Returns all results as JSON, including the value from each round.
    pub(super) fn json(&self) -> Value {
        let rows: Vec<Value> = self.rows.iter().map(|row| row.json(self.full)).collect();
        json!({ "about": self.about, "full": self.full, "figures": rows, "failures": self.failures })
    }

    /// Rebuilds a table from the output of [`Table::json`], skipping scenarios that no longer exist.
    pub(super) fn saved(json: &Value) -> Self {
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut table = Self::new(json["full"].as_bool().unwrap_or_default(), text(&json["about"]));
        for row in list(&json["figures"]) {
            let Some(scenario) = Scenario::named(&text(&row["scenario"])) else { continue };
            for (server, name) in SERVERS.iter().enumerate() {
                let numbers: Vec<f64> = list(&row[name]).iter().filter_map(Value::as_f64).collect();
                // Leaking is fine, because the table lives until the program exits.
                let unit: &'static str = text(&row["unit"]).leak();
                let figure = |value| Figure { name: text(&row["figure"]), unit, value };
                numbers
                    .into_iter()
                    .for_each(|value| table.add(scenario, server, vec![figure(value)]));
            }
        }
        table.failures = list(&json["failures"]).iter().map(text).collect();
        table
    }
}

impl Row {
    pub(super) fn medians(&self) -> [f64; 2] {
        [median(&self.rounds[0]), median(&self.rounds[1])]
    }

    /// Returns the ratio of the medians, or NaN if either server has no result.
    pub(super) fn ratio(&self) -> f64 {
        let [ours, theirs] = self.medians();
        ours / theirs
    }

    /// Returns the ratio of etched to etcd for each round, in ascending order.
    pub(super) fn ratios(&self) -> Vec<f64> {
        let [ours, theirs] = &self.rounds;
        let mut ratios: Vec<f64> =
            ours.iter().zip(theirs).map(|(our, their)| our / their).collect();
        ratios.sort_by(f64::total_cmp);
        ratios
    }

    pub(super) fn verdict(&self, full: bool) -> Option<TargetOutcome> {
        let target = self.target?;
        Some(target.bound.check(self.medians()[0], self.ratio(), full))
    }

    /// Returns the row's cells: scenario, figure, both medians, their ratio, its spread, target and verdict.
    fn cells(&self, full: bool) -> [String; 8] {
        let [ours, theirs] = self.medians();
        let ratios = self.ratios();
        let spread = match (ratios.first(), ratios.last()) {
            (Some(min), Some(max)) if ratios.len() > 1 => {
                format!("{} to {}", format_number(*min), format_number(*max))
            }
            _ => String::new(),
        };
        [
            self.scenario.to_owned(),
            self.title(),
            format_number(ours),
            format_number(theirs),
            format_number(self.ratio()),
            spread,
            self.target.map(|target| target.bound.text()).unwrap_or_default(),
            self.verdict(full).map(TargetOutcome::word).unwrap_or_default().to_owned(),
        ]
    }

    /// The figure's name with its unit, if it has one.
    pub(super) fn title(&self) -> String {
        let Self { figure, unit, .. } = self;
        if unit.is_empty() { figure.clone() } else { format!("{figure}, {unit}") }
    }

    fn text(&self, full: bool) -> String {
        let [scenario, figure, ours, theirs, ratio, spread, target, verdict] = self.cells(full);
        let line = format!(
            "{scenario:16} {figure:44} {ours:>10} {theirs:>10} {ratio:>7}  {spread:16} \
             {target:15} {verdict}"
        );
        line.trim_end().to_owned()
    }

    fn json(&self, full: bool) -> Value {
        let [ours, theirs] = &self.rounds;
        json!({
            "scenario": self.scenario, "figure": self.figure, "unit": self.unit,
            SERVERS[0]: ours, SERVERS[1]: theirs,
            "median_ratio": self.ratio(), "ratios": self.ratios(),
            "target": self.target.map(|target| target.bound.text()),
            "verdict": self.verdict(full).map(TargetOutcome::word),
        })
    }
}

/// Formats a Markdown table.
pub(super) fn markdown(
    header: &[impl AsRef<str>],
    rows: impl Iterator<Item = Vec<String>>,
) -> String {
    let header: Vec<&str> = header.iter().map(AsRef::as_ref).collect();
    let mut text = format!("| {} |\n{}|\n", header.join(" | "), "| --- ".repeat(header.len()));
    text.extend(rows.map(|cells| format!("| {} |\n", cells.join(" | "))));
    text
}

/// Returns the median, which for an even count is the mean of the two middle values.
fn median(numbers: &[f64]) -> f64 {
    let mut sorted = numbers.to_vec();
    sorted.sort_by(f64::total_cmp);
    let half = sorted.len() / 2;
    match sorted.len() {
        0 => f64::NAN,
        even if even % 2 == 0 => f64::midpoint(sorted[half - 1], sorted[half]),
        _ => sorted[half],
    }
}

/// Formats a number with about three significant digits, regardless of its unit.
pub(super) fn format_number(number: f64) -> String {
    match number {
        none if !none.is_finite() => "-".to_owned(),
        large if large >= 100.0 => format!("{large:.0}"),
        medium if medium >= 10.0 => format!("{medium:.1}"),
        tiny if tiny > 0.0 && tiny < 0.05 => format!("{tiny:.4}"),
        small => format!("{small:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::target::Bound;
    use super::*;

    const SCENARIO: Scenario = Scenario {
        name: "put",
        description: "",
        rounds: 3,
        targets: &[Target { figure: "p99", bound: Bound::RatioAtMost(0.5) }],
        run: |_| Ok(()),
    };

    fn table(ours: &[f64], theirs: &[f64]) -> Table {
        let mut table = Table::default();
        for (server, numbers) in [ours, theirs].into_iter().enumerate() {
            for value in numbers {
                let figure = Figure { name: "p99".to_owned(), unit: "ms", value: *value };
                table.add(&SCENARIO, server, vec![figure]);
            }
        }
        table
    }

    #[test]
    fn ratio_uses_medians_and_shows_per_round_spread() {
        let table = table(&[1.0, 3.0, 2.0], &[4.0, 4.0, 8.0]);
        let text = table.text();
        let row = text.lines().nth(1).unwrap();
        assert!(row.contains("p99, ms") && row.contains("0.50"), "{row}");
        assert!(row.contains("0.25 to 0.75") && row.ends_with("met"), "{row}");
        assert_eq!(table.json()["figures"][0]["median_ratio"], 0.5);
    }

    #[test]
    fn failed_server_keeps_other_results_and_gives_no_verdict() {
        let mut table = table(&[1.0], &[]);
        table.fail("put", 1, "gone");
        let text = table.text();
        assert!(text.contains("1.00") && text.contains("FAILED put on etcd: gone"), "{text}");
        assert_eq!(table.rows[0].verdict(true), Some(TargetOutcome::Unknown));
        assert!(table.json()["figures"][0]["median_ratio"].is_null());
    }

    #[test]
    fn table_round_trips_through_json() {
        let scenario = Scenario::named("put-100").unwrap();
        let mut table = Table::new(true, "words".to_owned());
        for value in [26.0, 28.5] {
            let figure =
                Figure { name: "server CPU per op".to_owned(), unit: "us", value: value * 2.0 };
            table.add(scenario, 1, vec![figure]);
            let figure = Figure { name: "server CPU per op".to_owned(), unit: "us", value };
            table.add(scenario, 0, vec![figure]);
        }
        table.fail("put-100", 0, "gone");
        let restored = Table::saved(&table.json());
        assert_eq!(restored.text(), table.text());
        assert_eq!(restored.json(), table.json());
    }

    #[test]
    fn figure_from_one_server_is_grouped_with_its_scenario() {
        let mut table = table(&[1.0], &[4.0]);
        let figure = |name: &str| vec![Figure { name: name.to_owned(), unit: "", value: 1.0 }];
        table.add(Scenario::named("get").unwrap(), 1, figure("p99"));
        table.add(&SCENARIO, 0, figure("own figure"));
        let order: Vec<&str> = table.rows.iter().map(|row| row.scenario).collect();
        assert_eq!(order, ["put", "put", "get"]);
    }

    #[test]
    fn targets_are_counted() {
        let text = table(&[3.0], &[4.0]).text();
        assert!(
            text.ends_with("targets: 0 met, 1 missed, 0 not checked (reduced scale or no result)"),
            "{text}"
        );
    }

    #[test]
    fn median_of_two_values_is_their_mean() {
        assert_eq!(median(&[4.0, 1.0]).to_bits(), 2.5_f64.to_bits());
    }
}
