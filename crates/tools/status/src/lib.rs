//! Diagnoses a running etched or etcd cluster, for `etchedutl status` and the console.
//!
//! ```text
//! observer ──> prober, one for each endpoint ──> Probe ──> Cluster ──> state of each member ──> rules ──> Report
//! ```
//! Invariants:
//! - This crate sends only `Status`, `MemberList`, `GET /metrics`, the read-only calls of `etchedpb`, and a login if a
//!   member demands one.
//! - An observation stops at its deadline and uses the responses received so far. Missing data never counts as healthy.
//! - A rule uses the present value of a gauge, or the growth of a counter during the observation. A finding therefore
//!   disappears when its cause does. Only those about crashes, leader changes and repairs last for a fixed time.
//! - A finding states a cause only if that cause was observed. Otherwise it describes the symptom and what to check.
//! - Report text contains no control characters. Suggested commands include no data from the cluster except numbers,
//!   validated host names and quoted URLs, and they either reach that cluster or fail.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

mod cluster;
#[cfg(test)]
mod condition_tests;
#[cfg(test)]
mod detail_tests;
mod details;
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
pub use etched_system::shell_quote;
pub use observer::Observer;
pub use report::{Finding, Health, Report, Row, Severity, Unseen};
pub use rules::diagnose;
pub use scrape::{Sample, Scrape};
pub use shell::Shell;
