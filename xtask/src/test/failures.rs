//! Collects failure reports, so that they can be repeated at the end of the output. A long log may be truncated, so its
//! end must show what failed.

use std::collections::VecDeque;

/// The maximum number of lines of a failure report that are printed immediately.
const MAX_PRINTED_PER_REPORT: usize = 60;
/// The maximum number of lines kept from each report, including its first line.
const MAX_KEPT_PER_REPORT: usize = 12;
/// The maximum number of lines kept for one stage.
const MAX_KEPT_PER_STAGE: usize = 100;

/// The failure reports from one stage's commands.
#[derive(Debug, Default)]
pub(super) struct Failures {
    kept: Vec<String>,
    /// The number of lines since the current report began.
    since_report: Option<usize>,
    last_lines: VecDeque<String>,
}

impl Failures {
    /// Returns whether the line belongs to a report.
    pub(super) fn line(&mut self, line: &str) -> bool {
        let continued = self.since_report.filter(|_| !is_progress(line)).map(|lines| lines + 1);
        self.since_report = if starts_report(line) { Some(0) } else { continued };
        let is_within = |max| self.since_report.is_some_and(|lines| lines < max);
        let is_kept = is_within(MAX_KEPT_PER_REPORT);
        let is_shown = is_within(MAX_PRINTED_PER_REPORT);
        if is_kept {
            self.keep(line);
        }
        if is_shown {
            self.last_lines.clear();
        } else {
            if self.last_lines.len() == MAX_PRINTED_PER_REPORT {
                self.last_lines.pop_front();
            }
            self.last_lines.push_back(line.to_owned());
        }
        is_shown
    }

    /// Saves text for the summary.
    pub(super) fn keep(&mut self, text: &str) {
        if self.kept.len() < MAX_KEPT_PER_STAGE {
            self.kept.push(text.to_owned());
        }
    }

    /// Ends the current report, and returns the command's last lines that were not shown. Those lines are the only
    /// evidence if the command fails without a report.
    pub(super) fn end_command(&mut self) -> String {
        self.since_report = None;
        Vec::from(std::mem::take(&mut self.last_lines)).join("\n")
    }

    pub(super) fn lines(&self) -> &[String] {
        &self.kept
    }
}

/// Whether the line starts a failure report from Go, cargo or a program in compat-tests.
fn starts_report(line: &str) -> bool {
    let line = line.trim_start();
    let is_cargo_report = line.starts_with("---- ") && line.ends_with(" stdout ----");
    is_cargo_report
        || ["FAIL ", "fail  ", "--- FAIL: ", "error"].iter().any(|start| line.starts_with(start))
}

/// Whether the line shows that the runner has moved on to other tests.
fn is_progress(line: &str) -> bool {
    let starts = ["-- ", "--- PASS: ", "=== RUN ", "ok  ", "pass ", "test result: "];
    starts.iter().any(|start| line.starts_with(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(lines: &[&str]) -> Vec<String> {
        let mut failures = Failures::default();
        lines.iter().for_each(|line| _ = failures.line(line));
        failures.lines().to_vec()
    }

    #[test]
    fn failure_is_kept_with_following_lines() {
        for report in ["FAIL TestA", "    --- FAIL: TestA/b (0.0s)", "---- a::b stdout ----"] {
            let lines = ["pass TestB", report, "    got 1, want 2"];
            assert_eq!(kept(&lines), lines[1..]);
        }
        assert!(kept(&["--- PASS: TestFAIL (0.0s)", "0 failed"]).is_empty());
    }

    #[test]
    fn failure_report_ends_at_command_end_or_next_test() {
        let mut failures = Failures::default();
        assert_eq!(["built", "error: a", "b"].map(|line| failures.line(line)), [false, true, true]);
        assert_eq!(failures.end_command(), "");
        assert!(!failures.line("the next command"));
        assert_eq!(kept(&["FAIL seed 1", "why", "ok   seed 2", "more"]), ["FAIL seed 1", "why"]);
    }

    #[test]
    fn kept_failure_lines_are_bounded() {
        assert_eq!(kept(&["FAIL TestA"; 1000]).len(), MAX_KEPT_PER_STAGE);
    }
}
