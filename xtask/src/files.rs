//! Lists and reads the files of the repository, for the commands that check or update them.

use std::path::Path;

use crate::tools;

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

    pub(crate) fn is_test(&self) -> bool {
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
pub(crate) fn tracked_paths() -> Result<Vec<String>, String> {
    let listing = tools::output("git", &["ls-files", "-z"]).unwrap_or_default();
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

/// Builds an in-memory file for a test.
#[cfg(test)]
pub(crate) fn file(path: &str, text: &str) -> TextFile {
    TextFile { path: path.to_owned(), text: text.to_owned() }
}

/// Asserts that a rule found no violations.
#[cfg(test)]
pub(crate) fn assert_no_failures(failures: &[String]) {
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_paths_without_git_exclude_build_output() {
        let root = tempfile::tempdir().unwrap();
        for directory in ["target", ".git", "a/target"] {
            std::fs::create_dir_all(root.path().join(directory)).unwrap();
            std::fs::write(root.path().join(directory).join("file"), "").unwrap();
        }
        assert_eq!(source_paths(root.path(), "").unwrap(), ["a/target/file"]);
    }
}
