//! Compares the store with a model that keeps every revision.

mod changes;
mod checks;
mod edge_cases;
pub(crate) mod fake;
mod fuzz;
mod hashes;
mod keys_only;
mod model;
mod partial_reads;
mod regressions;
mod replay;
mod requests;
mod saved;
mod specs;
mod transcripts;
