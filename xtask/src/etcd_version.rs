//! `cargo xtask etcd-version`: updates the etcd version that etched reports, in every file that mentions it.
//!
//! To follow a new patch release, change `ETCD_VERSION` in the sources and run this command. It updates image tags,
//! titles, and the Go modules that build the real etcd for the tests. `tidy` fails if any of them has a different
//! version. Sentences about tests with an older release are left unchanged.

use std::process::Command;

use crate::files::TextFile;

const CONSTANT: &str = "pub const ETCD_VERSION: &str = \"";
/// The prefixes that precede the version number, outside of Go modules.
const PREFIXES: [&str; 6] = [
    "example.com/etcd:",
    "imageTag: ",
    "appVersion: ",
    "speaks etcd ",
    "# Compatibility with etcd ",
    "# Where etched may differ from etcd ",
];
const MODULES: [&str; 3] = ["compat-tests", "compat-tests/long/common", "compat-tests/descriptors"];
/// The modules of etcd's load generator and test suites, which are not available for every release.
const TOOLS: [&str; 2] = ["go.etcd.io/etcd/v3 ", "go.etcd.io/etcd/tests/v3 "];

/// Updates every file that has a different version.
pub(crate) fn run() -> Result<(), String> {
    let files = crate::files::tracked_files()?;
    let version = version(&files)?;
    for file in &files {
        let text = with_version(file, version);
        if text != file.text {
            let path = crate::root().join(&file.path);
            std::fs::write(path, text).map_err(|error| format!("{}: {error}", file.path))?;
            println!("updated {} to {version}", file.path);
        }
    }
    for module in MODULES {
        let mut tidy = Command::new("go");
        let status = tidy.args(["mod", "tidy"]).current_dir(crate::root().join(module)).status();
        if !status.is_ok_and(|status| status.success()) {
            return Err(format!("`go mod tidy` failed in {module}"));
        }
    }
    Ok(())
}

/// Reports files that mention a different etcd version.
pub(crate) fn check(files: &[TextFile]) -> Result<Vec<String>, String> {
    let version = version(files)?;
    let outdated = files.iter().filter(|file| with_version(file, version) != file.text);
    Ok(outdated
        .map(|file| {
            format!(
                "{} mentions an etcd version other than {version}: run `cargo xtask etcd-version`",
                file.path
            )
        })
        .collect())
}

/// Returns the authoritative version, `ETCD_VERSION` in the sources.
fn version(files: &[TextFile]) -> Result<&str, String> {
    let found = files.iter().filter(|file| file.path.starts_with("crates/")).find_map(|file| {
        let (_, rest) = file.text.split_once(CONSTANT)?;
        rest.split('"').next()
    });
    found.ok_or_else(|| "no source file defines ETCD_VERSION".to_owned())
}

fn with_version(file: &TextFile, version: &str) -> String {
    if file.path.starts_with("xtask/") {
        return file.text.clone();
    }
    let is_module = MODULES.iter().any(|module| file.path == format!("{module}/go.mod"));
    let line = |line: &str| {
        let is_tool = TOOLS.iter().any(|tool| line.contains(tool));
        let module = is_module && line.contains("go.etcd.io/etcd/") && !is_tool;
        let prefixes = if module { &[" v"][..] } else { &PREFIXES[..] };
        prefixes
            .iter()
            .fold(line.to_owned(), |line, prefix| replace_versions(&line, prefix, version))
    };
    file.text.split_inclusive('\n').map(line).collect()
}

/// Returns `line` with the version number after each `prefix` replaced by `version`.
fn replace_versions(line: &str, prefix: &str, version: &str) -> String {
    let mut parts = line.split(prefix);
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let version_end =
            part.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(part.len());
        let (old, rest) = part.split_at(version_end);
        let old = old.strip_suffix('.').map_or((old, ""), |old| (old, "."));
        let is_release = old.0.split('.').count() == 3;
        result += prefix;
        result += if is_release { version } else { old.0 };
        result += old.1;
        result += rest;
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewritten(path: &str, text: &str) -> String {
        with_version(&TextFile { path: path.to_owned(), text: text.to_owned() }, "3.7.9")
    }

    #[test]
    fn version_is_updated_in_modules_image_tags_and_docs() {
        let module = "\tgo.etcd.io/etcd/api/v3 v3.7.1 // indirect\n\tgo.etcd.io/etcd/v3 v3.7.1\n\tgo.uber.org/zap v1.27.1\n";
        let expected = module.replacen("v3.7.1", "v3.7.9", 1);
        assert_eq!(rewritten("compat-tests/go.mod", module), expected);
        assert_eq!(rewritten("compat-tests/support/older/v3.5/go.mod", module), module);
        assert_eq!(
            rewritten("docs/a.md", "-t example.com/etcd:3.7.1 ."),
            "-t example.com/etcd:3.7.9 ."
        );
        assert_eq!(rewritten("docs/a.md", "It speaks etcd 3.7.1."), "It speaks etcd 3.7.9.");
    }

    #[test]
    fn historical_version_mentions_are_unchanged() {
        let text =
            "Tried with 3.7.1. It speaks etcd 3.7 to etcd 3.5.21 and `example.com/etcd:latest`.";
        assert_eq!(rewritten("docs/a.md", text), text);
    }
}
