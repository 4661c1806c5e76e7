//! Checks that each corpus directory belongs to a fuzz target. Otherwise its inputs would never run.

use std::collections::BTreeSet;

use crate::files::TextFile;

/// Reports corpus directories that no target reads.
pub(super) fn check(files: &[TextFile], paths: &[String]) -> Vec<String> {
    let directory = |path: &String| {
        let (crate_path, rest) = path.split_once("/corpus/")?;
        Some((crate_path.to_owned(), rest.split('/').next()?.to_owned()))
    };
    let directories: BTreeSet<_> = paths.iter().filter_map(directory).collect();
    let unused =
        directories.into_iter().filter(|(crate_path, name)| !is_target(files, crate_path, name));
    unused
        .map(|(crate_path, name)| {
            format!("{crate_path}/corpus/{name}: {crate_path} has no fuzz target with this name")
        })
        .collect()
}

/// Whether a fuzz target has this name. Looks for the quoted name anywhere in a file that creates a target, since the
/// name is not always in the `Target::new` call.
fn is_target(files: &[TextFile], crate_path: &str, name: &str) -> bool {
    let quoted = format!("\"{name}\"");
    let mut crate_files = files.iter().filter(|file| {
        file.is_rust()
            && file.path.strip_prefix(crate_path).is_some_and(|rest| rest.starts_with('/'))
    });
    crate_files.any(|file| file.text.contains("Target::new(") && file.text.contains(&quoted))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::file;

    #[test]
    fn every_corpus_belongs_to_a_fuzz_target() {
        let files = crate::files::tracked_files();
        let paths = crate::files::tracked_paths();
        crate::files::assert_no_failures(&check(&files.unwrap(), &paths.unwrap()));
    }

    #[test]
    fn corpus_without_fuzz_target_is_reported() {
        let test = "Target::new(FOLDER, \"rows\").run(|input| 1);\n";
        let files = [
            file("crates/a/tests/fuzz.rs", test),
            file("crates/a/src/lib.rs", "const NAME: &str = \"states\";\n"),
        ];
        let paths =
            ["crates/a/corpus/rows/1", "crates/a/corpus/states/1", "crates/b/corpus/rows/1"];
        let failures = check(&files, &paths.map(str::to_owned));
        assert_eq!(failures.len(), 2, "{failures:?}");
        assert!(failures[0].starts_with("crates/a/corpus/states:"), "{failures:?}");
    }
}
