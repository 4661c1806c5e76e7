//! Writes the Prometheus text format, for values that are not stored in a Prometheus registry.
//!
//! Every program that serves `/metrics` uses this crate: the server, the gRPC proxy and the continuous backup.

mod process;

use std::fmt::{Display, Write as _};

pub use process::Process;

/// The samples of one metric. The `HELP` and `TYPE` lines are written together with the first sample, so a metric
/// without samples is omitted, as in etcd.
#[derive(Debug)]
pub struct Family<'t> {
    text: &'t mut String,
    name: String,
    head: String,
}

impl<'t> Family<'t> {
    /// Creates a metric whose lines are appended to `text`. `kind` is `counter`, `gauge` or `histogram`.
    pub fn new(text: &'t mut String, name: impl Into<String>, kind: &str, help: &str) -> Self {
        let name = name.into();
        Self { text, head: format!("# HELP {name} {help}\n# TYPE {name} {kind}\n"), name }
    }

    /// Adds a sample. `labels` has the form `a="1",b="2"`, or is empty.
    pub fn sample(&mut self, labels: &str, value: impl Display) {
        self.line("", labels, value);
    }

    /// Adds a histogram of `count` values. Each bucket is a pair of an upper bound and the cumulative number of values
    /// up to that bound.
    pub fn histogram(
        &mut self,
        labels: &str,
        buckets: impl IntoIterator<Item = (f64, u64)>,
        sum: f64,
        count: u64,
    ) {
        let comma = if labels.is_empty() { "" } else { "," };
        for (bound, below) in buckets {
            self.line("_bucket", &format!("{labels}{comma}le=\"{bound}\""), below);
        }
        self.line("_bucket", &format!("{labels}{comma}le=\"+Inf\""), count);
        self.line("_sum", labels, sum);
        self.line("_count", labels, count);
    }

    fn line(&mut self, suffix: &str, labels: &str, value: impl Display) {
        let head = std::mem::take(&mut self.head);
        let name = &self.name;
        let (open, close) = if labels.is_empty() { ("", "") } else { ("{", "}") };
        // Writing to a string cannot fail.
        let _ = writeln!(self.text, "{head}{name}{suffix}{open}{labels}{close} {value}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn family_header_is_written_once_and_only_with_samples() {
        let mut text = String::new();
        Family::new(&mut text, "unused", "gauge", "Nothing.");
        let mut family = Family::new(&mut text, "calls", "counter", "Calls.");
        family.sample("", 1);
        family.sample("to=\"a\"", 2.5);
        assert_eq!(
            text,
            "# HELP calls Calls.\n# TYPE calls counter\ncalls 1\ncalls{to=\"a\"} 2.5\n"
        );
    }

    #[test]
    fn histogram_ends_with_an_inf_bucket() {
        let mut text = String::new();
        Family::new(&mut text, "t", "histogram", "Times.").histogram(
            "to=\"a\"",
            [(0.5, 1)],
            3.0,
            2,
        );
        let lines: Vec<_> = text.lines().skip(2).collect();
        let low = "t_bucket{to=\"a\",le=\"0.5\"} 1";
        let all = "t_bucket{to=\"a\",le=\"+Inf\"} 2";
        assert_eq!(lines, [low, all, "t_sum{to=\"a\"} 3", "t_count{to=\"a\"} 2"]);
    }
}
