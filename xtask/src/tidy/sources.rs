//! Checks Rust source files for excessive length, a missing module comment, and a missing `mod` declaration.

use crate::files::TextFile;

/// A longer file causes a warning.
pub(super) const LINES_WARN: usize = 500;
/// A longer file is an error. It probably covers a second subject, which should move to its own file.
const LINES_MAX: usize = 800;

/// Reports source files that break these rules.
pub(super) fn check(files: &[TextFile]) -> Vec<String> {
    let mut failures = long_files(files, LINES_MAX);
    failures.extend(without_doc(files));
    failures.extend(dead_files(files));
    failures
}

/// Reports files with more than `max` lines, excluding tests and generated files.
pub(super) fn long_files(files: &[TextFile], max: usize) -> Vec<String> {
    let sources = files.iter().filter(|file| file.is_rust() && !file.is_test());
    sources
        .map(|file| (file, lines_before_tests(&file.text)))
        .filter(|(_, lines)| *lines > max)
        .map(|(file, lines)| {
            format!("{}: {lines} lines excluding tests, more than the limit of {max}", file.path)
        })
        .collect()
}

/// Counts a file's lines, excluding an inline `mod tests` at the end.
fn lines_before_tests(text: &str) -> usize {
    let before = text.split("\n#[cfg(test)]\nmod tests {").next();
    before.unwrap_or_default().lines().count()
}

/// Reports files without a module comment, which tells a newcomer what the file is for.
fn without_doc(files: &[TextFile]) -> Vec<String> {
    let sources = files.iter().filter(|file| file.is_rust() && !file.is_test());
    sources
        .filter(|file| !file.text.starts_with("//! "))
        .map(|file| format!("{}: missing module comment", file.path))
        .collect()
}

/// Reports files under a `src` directory that no parent module declares. Such files are never compiled.
fn dead_files(files: &[TextFile]) -> Vec<String> {
    let dead = files.iter().filter(|file| {
        file.is_rust()
            && parents(&file.path).is_some_and(|(module, parents)| {
                !files
                    .iter()
                    .any(|other| parents.contains(&other.path) && declares(&other.text, &module))
            })
    });
    dead.map(|file| format!("{}: no `mod` declaration refers to this file", file.path)).collect()
}

/// Returns a file's module name and the files that could declare it, or `None` for a crate root.
fn parents(path: &str) -> Option<(String, Vec<String>)> {
    let inside = path.split_once("/src/")?.1;
    if ["lib.rs", "main.rs", "build.rs"].contains(&inside) || inside.starts_with("bin/") {
        return None;
    }
    let stem = path.strip_suffix("/mod.rs").or_else(|| path.strip_suffix(".rs"))?;
    let (directory, module) = stem.rsplit_once('/')?;
    let names = ["lib.rs", "main.rs", "mod.rs"].map(|name| format!("{directory}/{name}"));
    Some((module.to_owned(), [names.to_vec(), vec![format!("{directory}.rs")]].concat()))
}

fn declares(text: &str, module: &str) -> bool {
    let declaration = format!("mod {module};");
    text.lines().any(|line| {
        line.trim().strip_suffix(&declaration).is_some_and(|before| {
            before.is_empty() || before.ends_with("pub ") || before.ends_with(") ")
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::{assert_no_failures, file, tracked_files};

    #[test]
    fn source_files_are_short_documented_and_declared() {
        assert_no_failures(&check(&tracked_files().unwrap()));
    }

    #[test]
    fn line_limit_excludes_tests() {
        let code = "//! Doc.\n".repeat(LINES_MAX);
        let tests = format!("{code}\n#[cfg(test)]\nmod tests {{\n{code}}}\n");
        assert!(long_files(&[file("a/src/lib.rs", &tests)], LINES_MAX).is_empty());
        assert!(long_files(&[file("a/src/tests.rs", &code.repeat(2))], LINES_MAX).is_empty());
        assert_eq!(long_files(&[file("a/src/lib.rs", &code.repeat(2))], LINES_MAX).len(), 1);
    }

    #[test]
    fn file_without_module_doc_is_reported() {
        assert_eq!(without_doc(&[file("a/src/lib.rs", "use std::fmt;\n")]).len(), 1);
    }

    #[test]
    fn undeclared_module_file_is_reported() {
        let root = file("a/src/lib.rs", "mod used;\npub(crate) mod folder;\n");
        let used = file("a/src/used.rs", "mod inner;\n");
        let inner = file("a/src/used/inner.rs", "");
        let directory = file("a/src/folder/mod.rs", "");
        let dead = file("a/src/unused.rs", "");
        assert_eq!(dead_files(&[root, used, inner, directory, dead]).len(), 1);
    }
}
