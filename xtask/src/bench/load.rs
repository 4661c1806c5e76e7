//! Runs our load generator, `compat-tests/bench/load`, and parses its report.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use super::server::Server;

/// One measured phase of a load.
#[derive(Clone, Debug, Default)]
pub(super) struct Part {
    pub(super) name: String,
    pub(super) operations: f64,
    /// The number of losses, if the load counts them. `first_error` is the reason for the first loss.
    pub(super) lost: f64,
    pub(super) first_error: String,
    pub(super) seconds: f64,
    pub(super) per_second: f64,
    pub(super) p50_milliseconds: f64,
    pub(super) p99_milliseconds: f64,
    pub(super) p999_milliseconds: f64,
    pub(super) max_milliseconds: f64,
    /// The CPU time (user and system) of the server and of the load generator.
    pub(super) server_cpu_seconds: f64,
    pub(super) load_cpu_seconds: f64,
    /// The server's resident memory at the start of the phase, and its peak during the phase.
    pub(super) memory_before: f64,
    pub(super) memory_peak: f64,
}

impl Part {
    /// Converts the server's or the generator's total CPU seconds to microseconds per operation.
    pub(super) fn micros_per_op(&self, seconds: f64) -> f64 {
        seconds / self.operations.max(1.0) * 1e6
    }
}

/// A sample taken during a long-running load.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Sample {
    /// The number of requests completed so far.
    pub(super) operations: f64,
    /// The server's resident memory, in bytes.
    pub(super) memory: f64,
    /// The size of the data directory, in bytes.
    pub(super) disk: f64,
}

/// The results of one run of the load generator.
#[derive(Debug, Default)]
pub(super) struct Report {
    parts: Vec<Part>,
    values: BTreeMap<String, f64>,
    pub(super) curve: Vec<Sample>,
    /// Lines of text that describe individual incidents.
    pub(super) notes: Vec<String>,
}

impl Report {
    /// Returns the phase with the given name.
    pub(super) fn part(&self, name: &str) -> Result<&Part, String> {
        let part = self.parts.iter().find(|part| part.name == name);
        part.ok_or_else(|| format!("the load report has no phase {name:?}"))
    }

    /// Returns the last phase.
    pub(super) fn last(&self) -> Result<&Part, String> {
        self.parts.last().ok_or_else(|| "the load report has no phases".to_owned())
    }

    pub(super) fn parts(&self) -> &[Part] {
        &self.parts
    }

    pub(super) fn value(&self, name: &str) -> Result<f64, String> {
        let value = self.values.get(name).copied();
        value.ok_or_else(|| format!("the load report has no value {name:?}"))
    }
}

/// Runs a generator command to completion. A failed request or a wrong response is an error, because it would make the
/// results look better than they are.
pub(super) fn run(program: &Path, server: &Server, arguments: &[String]) -> Result<Report, String> {
    let pids: Vec<String> = server.pids().iter().map(u32::to_string).collect();
    let mut flags = vec![format!("-pid={}", pids.join(","))];
    flags.extend(
        server.certificates().map(|directory| format!("-certificates={}", directory.display())),
    );
    run_at(program, &server.endpoint, &[&flags, arguments].concat())
}

/// Like `run`, for the given endpoints. No process is monitored unless a flag specifies a process ID.
pub(super) fn run_at(
    program: &Path,
    endpoint: &str,
    arguments: &[String],
) -> Result<Report, String> {
    let is_flag = |arg: &&String| arg.starts_with('-');
    let command = arguments.iter().find(|arg| !is_flag(arg));
    let flags = arguments.iter().filter(is_flag);
    let output = Command::new(program)
        .arg(command.ok_or("the load generator needs a command")?)
        .arg(format!("-endpoint={endpoint}"))
        .args(flags)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("{}: {error}", program.display()))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(format!("load {}: {}", arguments.join(" "), stderr.trim()));
    }
    parse(&output.stdout).ok_or_else(|| format!("load {}: invalid report", arguments.join(" ")))
}

fn parse(report: &[u8]) -> Option<Report> {
    let report: Value = serde_json::from_slice(report).ok()?;
    let parts = report["parts"].as_array()?.iter().map(part).collect::<Option<Vec<_>>>()?;
    let values = report["values"].as_object().into_iter().flatten();
    let values = values.filter_map(|(name, value)| Some((name.clone(), value.as_f64()?))).collect();
    let curve = report["curve"].as_array().into_iter().flatten();
    let curve = curve.map(sample).collect::<Option<Vec<_>>>()?;
    let notes = report["notes"].as_array().into_iter().flatten();
    let notes = notes.filter_map(Value::as_str).map(str::to_owned).collect();
    Some(Report { parts, values, curve, notes })
}

fn part(part: &Value) -> Option<Part> {
    let number = |name: &str| part[name].as_f64();
    Some(Part {
        name: part["name"].as_str()?.to_owned(),
        operations: number("operations")?,
        lost: number("lost")?,
        first_error: part["first_error"].as_str().unwrap_or_default().to_owned(),
        seconds: number("seconds")?,
        per_second: number("per_second")?,
        p50_milliseconds: number("p50_ms")?,
        p99_milliseconds: number("p99_ms")?,
        p999_milliseconds: number("p999_ms")?,
        max_milliseconds: number("max_ms")?,
        server_cpu_seconds: number("server_cpu_seconds")?,
        load_cpu_seconds: number("load_cpu_seconds")?,
        memory_before: number("memory_before_bytes")?,
        memory_peak: number("memory_peak_bytes")?,
    })
}

fn sample(sample: &Value) -> Option<Sample> {
    Some(Sample {
        operations: sample["operations"].as_f64()?,
        memory: sample["memory_bytes"].as_f64()?,
        disk: sample["disk_bytes"].as_f64()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPORT: &str = r#"{"command":"churn","parts":[{"name":"puts","operations":200,"errors":0,"lost":0,
        "seconds":2,"per_second":100,"p50_ms":1,"p99_ms":2,"p999_ms":3,"max_ms":4,
        "server_cpu_seconds":0.5,"load_cpu_seconds":0.25,"memory_before_bytes":10,
        "memory_peak_bytes":30}],"values":{"compactions":2},
        "curve":[{"seconds":1,"operations":5,"memory_bytes":6,"disk_bytes":7}]}"#;

    #[test]
    fn report_parses_parts_values_and_curve() {
        let report = parse(REPORT.as_bytes()).unwrap();
        let part = report.part("puts").unwrap();
        let bits = |number: f64| number.to_bits();
        assert_eq!(bits(part.p999_milliseconds), bits(3.0));
        assert_eq!(bits(part.memory_peak - part.memory_before), bits(20.0));
        assert_eq!(bits(report.value("compactions").unwrap()), bits(2.0));
        assert_eq!(report.curve, [Sample { operations: 5.0, memory: 6.0, disk: 7.0 }]);
    }

    #[test]
    fn report_with_missing_field_fails_to_parse() {
        assert!(parse(REPORT.replace("p99_ms", "p98_ms").as_bytes()).is_none());
        assert!(parse(b"").is_none());
    }

    #[test]
    fn error_names_the_missing_part_or_value() {
        let report = parse(REPORT.as_bytes()).unwrap();
        assert!(report.part("during").unwrap_err().contains("during"));
        assert!(report.value("leases").unwrap_err().contains("leases"));
    }
}
