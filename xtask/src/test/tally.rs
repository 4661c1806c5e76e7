//! Parses test runner output to count passed, failed and skipped tests.

/// The test counts of a stage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) passed: u64,
    pub(super) failed: u64,
    pub(super) skipped: u64,
}

impl Totals {
    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            passed: self.passed + other.passed,
            failed: self.failed + other.failed,
            skipped: self.skipped + other.skipped,
        }
    }
}

/// Accumulates results in the formats that runners print: cargo's totals per binary, Go's result per test, or a plain
/// summary line.
#[derive(Debug, Default)]
pub(super) struct Tally {
    sum: Totals,
    /// The last plain summary line. If a command prints several, the last one is their total.
    summary: Option<Totals>,
    /// The number of skips since cargo's last result line. Cargo counts a test that skips itself as passed.
    recent_skips: u64,
    /// Whether cargo or Go has printed the result of a test program.
    has_result: bool,
}

impl Tally {
    pub(super) fn line(&mut self, line: &str) {
        self.has_result |= line.starts_with("test result:") || line.starts_with("ok  \t");
        if let Some(result) = line.strip_prefix("test result:") {
            let counts = result.split_once(". ").map_or(result, |(_, counts)| counts);
            let mut counts = counts_in(counts.split(';'), "ignored").unwrap_or_default();
            counts.passed = counts.passed.saturating_sub(std::mem::take(&mut self.recent_skips));
            self.sum = self.sum.plus(counts);
        } else if let Some(outcome) = line.strip_prefix("--- ") {
            match outcome.split_once(": ") {
                Some(("PASS", _)) => self.sum.passed += 1,
                Some(("FAIL", _)) => self.sum.failed += 1,
                Some(("SKIP", _)) => {
                    self.sum.skipped += 1;
                    self.recent_skips += 1;
                }
                _ => {}
            }
        } else {
            let counts = line.split_once(": ").filter(|(word, _)| !word.contains(' '));
            let counts = counts.map_or(line, |(_, counts)| counts);
            self.summary = counts_in(counts.split(','), "skipped").or(self.summary);
        }
    }

    /// Whether the command was a test runner that found nothing to run.
    pub(super) fn selected_no_test(&self) -> bool {
        (self.has_result || self.summary.is_some()) && self.totals() == Totals::default()
    }

    pub(super) fn totals(&self) -> Totals {
        self.summary.unwrap_or(self.sum)
    }
}

/// Parses counts such as "3 passed" and "0 failed", plus the skip count labelled `skipped_label`. Returns `None` for
/// any other line.
fn counts_in<'a>(parts: impl Iterator<Item = &'a str>, skipped_label: &str) -> Option<Totals> {
    let mut totals = Totals::default();
    let mut seen = 0;
    for part in parts {
        let (number, word) = part.trim().split_once(' ')?;
        let number = number.parse();
        match word {
            "passed" => totals.passed = number.ok()?,
            "failed" => totals.failed = number.ok()?,
            word if word == skipped_label => totals.skipped = number.ok()?,
            _ => continue,
        }
        seen += 1;
    }
    (seen >= 2).then_some(totals)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn totals(lines: &[&str]) -> Totals {
        let mut tally = Tally::default();
        lines.iter().for_each(|line| tally.line(line));
        tally.totals()
    }

    #[test]
    fn results_of_test_binaries_are_summed() {
        let first = "test result: ok. 12 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.01s";
        let second = "test result: FAILED. 3 passed; 2 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.01s";
        let sum = Totals { passed: 15, failed: 2, skipped: 1 };
        assert_eq!(totals(&[first, "running 5 tests", second]), sum);
    }

    #[test]
    fn self_skipping_rust_test_counts_as_skipped() {
        let result = "test result: ok. 2 passed; 0 failed; 0 ignored";
        let sum = Totals { passed: 3, failed: 0, skipped: 1 };
        assert_eq!(totals(&["--- SKIP: a: [needs zsh]", result, result]), sum);
    }

    #[test]
    fn last_plain_summary_line_wins() {
        let sum = Totals { passed: 9, failed: 1, skipped: 4 };
        assert_eq!(totals(&["crash: 3 passed, 0 failed", "9 passed, 1 failed, 4 skipped"]), sum);
    }

    #[test]
    fn go_subtests_are_not_counted() {
        let lines =
            ["=== RUN   TestA", "--- PASS: TestA (0.0s)", "    --- FAIL: TestA/b (0.0s)", "ok"];
        assert_eq!(totals(&lines), Totals { passed: 1, ..Totals::default() });
        assert_eq!(totals(&["--- FAIL: TestC (0.0s)"]), Totals { failed: 1, ..Totals::default() });
    }

    #[test]
    fn unrelated_lines_are_ignored() {
        let lines =
            ["etcd's suite: 3 passed, 1 failed", "2 cases wait, 3 more passed", "passed, failed"];
        assert_eq!(totals(&lines), Totals::default());
    }
}
