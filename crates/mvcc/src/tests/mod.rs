//! Compares the store with a model that keeps every revision.

mod checks;
mod edges;
mod fake;
mod fuzz;
mod hashes;
mod issues;
mod keys_only;
mod model;
mod partial_reads;
mod replay;
mod requests;
mod saved;
mod specs;
mod transcripts;
