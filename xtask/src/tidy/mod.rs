//! Project rules that the compiler cannot enforce. `cargo xtask tidy` prints violations, and each rule also has a test.
//!
//! ```text
//! cargo metadata, cargo tree ──> crates    allowed dependencies between crates
//!                            ├─> features  whether all tests share one build
//!                            └─> programs  which package has binaries
//! git ls-files               ──> sources   length, module doc, dead files
//!                            ├─> circles   import cycles between modules
//!                            ├─> corpora   fuzz corpora without a target
//!                            ├─> texts     banned words
//!                            ├─> links     dead links in documents
//!                            ├─> compat    rows of docs/compat.tsv, and the document generated from them
//!                            └─> etcd_version  the etcd version that files mention
//! ```
//! A rule is a function that returns a list of violation messages; an empty list is a pass. Rules only read the working
//! tree.

mod circles;
mod corpora;
mod crates;
mod features;
mod links;
mod programs;
mod sources;
mod texts;

use std::path::Path;
use std::process::Command;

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
    all.extend(circles::check(files));
    all.extend(texts::check(files));
    all.extend(links::check(files, &tracked_paths()?));
    all.extend(corpora::check(files, &tracked_paths()?));
    all.extend(crate::compat::check(files));
    all.extend(crate::etcd_version::check(files)?);
    Ok(all)
}

/// A tracked file with UTF-8 contents.
#[derive(Debug)]
pub(crate) struct TextFile {
    /// The path relative to the workspace root, with forward slashes.
    pub(crate) path: String,
    pub(crate) text: String,
}

impl TextFile {
    pub(crate) fn is_rust(&self) -> bool {
        self.path.ends_with(".rs") && !self.path.contains("/generated/")
    }

    fn is_test(&self) -> bool {
        let parts = ["/tests/", "/tests.rs", "/benches/"];
        parts.iter().any(|part| self.path.contains(part)) || self.path.ends_with("_tests.rs")
    }
}

/// Reads the tracked files from the working tree, skipping any that have been deleted.
pub(crate) fn tracked_files() -> Result<Vec<TextFile>, String> {
    let read = |path: String| {
        let text = std::fs::read(crate::root().join(&path)).ok()?;
        Some(TextFile { path, text: String::from_utf8(text).ok()? })
    };
    Ok(tracked_paths()?.into_iter().filter_map(read).collect())
}

/// Lists all tracked files. If git is unavailable or this is not a clone, lists all files in the source tree.
fn tracked_paths() -> Result<Vec<String>, String> {
    let listing = output("git", &["ls-files", "-z"]).unwrap_or_default();
    if listing.is_empty() {
        return source_paths(&crate::root(), "")
            .map_err(|error| format!("cannot list the sources: {error}"));
    }
    Ok(listing.split('\0').filter(|path| !path.is_empty()).map(str::to_owned).collect())
}

/// The files below `root` whose paths start with the directory `prefix`.
fn source_paths(root: &Path, prefix: &str) -> std::io::Result<Vec<String>> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(root.join(prefix))? {
        let entry = entry?;
        let path = format!("{prefix}{}", entry.file_name().display());
        match path.as_str() {
            ".git" | "target" => {}
            _ if entry.file_type()?.is_dir() => {
                paths.extend(source_paths(root, &format!("{path}/"))?)
            }
            _ => paths.push(path),
        }
    }
    paths.sort();
    Ok(paths)
}

/// Runs a command in the workspace root, and returns its standard output.
fn output(program: &str, arguments: &[&str]) -> Result<String, String> {
    let shown = || format!("{program} {}", arguments.join(" "));
    let output = Command::new(program)
        .args(arguments)
        .current_dir(crate::root())
        .output()
        .map_err(|error| format!("{}: {error}", shown()))?;
    if !output.status.success() {
        return Err(format!("{}: {}", shown(), String::from_utf8_lossy(&output.stderr)));
    }
    String::from_utf8(output.stdout).map_err(|error| format!("{}: {error}", shown()))
}

/// Returns the parsed output of `cargo metadata`.
fn metadata(arguments: &[&str]) -> Result<serde_json::Value, String> {
    let text = output("cargo", &[&["metadata", "--format-version", "1"], arguments].concat())?;
    serde_json::from_str(&text).map_err(|error| format!("cargo metadata: {error}"))
}

/// Returns a string field, or an empty string if it is missing.
fn text_of<'a>(value: &'a serde_json::Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or_default()
}

/// Returns the elements of an array field.
fn list_of<'a>(value: &'a serde_json::Value, field: &str) -> &'a [serde_json::Value] {
    value[field].as_array().map_or(&[], Vec::as_slice)
}

/// Builds an in-memory file for a test.
#[cfg(test)]
pub(crate) fn file(path: &str, text: &str) -> TextFile {
    TextFile { path: path.to_owned(), text: text.to_owned() }
}

/// Asserts that a rule found no violations.
#[cfg(test)]
pub(crate) fn nothing_in(failures: &[String]) {
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_git_the_sources_are_all_files_but_those_that_were_built() {
        let root = tempfile::tempdir().unwrap();
        for directory in ["target", ".git", "a/target"] {
            std::fs::create_dir_all(root.path().join(directory)).unwrap();
            std::fs::write(root.path().join(directory).join("file"), "").unwrap();
        }
        assert_eq!(source_paths(root.path(), "").unwrap(), ["a/target/file"]);
    }
}
