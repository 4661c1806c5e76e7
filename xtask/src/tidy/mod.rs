//! Project rules that the compiler cannot enforce. `cargo xtask tidy` prints violations, and each rule also has a test.
//!
//! ```text
//! cargo metadata, cargo tree ──> crates    allowed dependencies between crates
//!                            ├─> features  whether all tests share one build
//!                            └─> programs  which package has binaries
//! git ls-files               ──> sources   length, module doc, dead files
//!                            ├─> cycles    import cycles between modules
//!                            ├─> corpora   fuzz corpora without a target
//!                            ├─> texts     banned words
//!                            ├─> links     dead links in documents
//!                            ├─> compat    rows of docs/compat.tsv, and the document generated from them
//!                            └─> etcd_version  the etcd version that files mention
//! ```
//! A rule is a function that returns a list of violation messages; an empty list is a pass. Rules only read the working
//! tree.

mod corpora;
mod crates;
mod cycles;
mod features;
mod links;
mod programs;
mod sources;
mod texts;

use crate::files::{TextFile, tracked_files, tracked_paths};
use crate::tools;

/// Prints warnings for reviewers, and fails if any rule is violated.
pub(crate) fn run() -> Result<(), String> {
    let files = tracked_files()?;
    for warning in sources::long_files(&files, sources::LINES_WARN) {
        println!("warning: {warning}");
    }
    let failures = failures(&files)?;
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

fn failures(files: &[TextFile]) -> Result<Vec<String>, String> {
    let mut all = crates::check()?;
    all.extend(programs::check()?);
    all.extend(features::check()?);
    all.extend(sources::check(files));
    all.extend(cycles::check(files));
    all.extend(texts::check(files));
    all.extend(links::check(files, &tracked_paths()?));
    all.extend(corpora::check(files, &tracked_paths()?));
    all.extend(crate::compat::check(files));
    all.extend(crate::etcd_version::check(files)?);
    Ok(all)
}

/// Returns the parsed output of `cargo metadata`.
fn metadata(arguments: &[&str]) -> Result<serde_json::Value, String> {
    let text =
        tools::output("cargo", &[&["metadata", "--format-version", "1"], arguments].concat())?;
    serde_json::from_str(&text).map_err(|error| format!("cargo metadata: {error}"))
}

/// Returns a string field, or an empty string if it is missing.
fn string_field<'a>(value: &'a serde_json::Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or_default()
}

/// Returns the elements of an array field.
fn array_field<'a>(value: &'a serde_json::Value, field: &str) -> &'a [serde_json::Value] {
    value[field].as_array().map_or(&[], Vec::as_slice)
}
