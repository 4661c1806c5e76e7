//! Finds what is wrong with a running cluster of etched or etcd, for `etchedutl status` and for the console.
//!
//! ```text
//! observer ──> prober, one for each endpoint ──> Probe ──> Cluster ──> state of each member ──> rules ──> Report
//! ```
//! Invariants:
//! - It sends only `Status`, `MemberList`, `GET /metrics`, and a login if a member demands one.
//! - An observation ends at its deadline, with whatever has arrived. What is missing never counts as healthy.
//! - A rule uses the present value of a gauge, or the growth of a counter during the observation. So a finding ends
//!   with its cause.
//! - A finding names a cause only if it was observed. Otherwise it says what was seen, and what to check.
//! - The texts of a report have no control characters. Its commands take only numbers, checked host names and quoted URLs
//!   from the cluster, and reach that cluster or fail.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

mod cluster;
#[cfg(test)]
mod evidence_tests;
mod observer;
mod probe;
mod prober;
mod report;
mod rules;
mod scrape;
mod shell;
mod state;
#[cfg(test)]
mod tests;
pub mod text;

pub use cluster::{Cluster, Member};
pub use observer::Observer;
pub use report::{Finding, Health, Report, Row, Severity, Unseen};
pub use rules::diagnose;
pub use scrape::{Sample, Scrape};
pub use shell::Shell;
