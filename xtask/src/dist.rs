//! `cargo xtask dist`: builds the release artifacts, and installs them on clean systems.
//!
//! `packaging/dist` does the work, because Python's standard library can write tar files, zip files and images. Its
//! `__main__.py` describes the artifacts, and `--help` lists the options.

use std::process::Command;

use crate::tools;

/// Runs `packaging/dist` with the given arguments.
pub(crate) fn run(arguments: &[String]) -> Result<(), String> {
    tools::require(&[&tools::PYTHON])?;
    let mut program = program();
    program.args(arguments);
    tools::run(program)
}

/// Builds the command without arguments, and stops Python from writing bytecode files to the repository.
pub(crate) fn program() -> Command {
    let mut program = tools::command(".", "python3", &["packaging/dist"]);
    program.env("PYTHONDONTWRITEBYTECODE", "1");
    program
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// Whether Python is available. If it is not, reports the test as skipped.
    fn has_python(test: &str) -> bool {
        let is_available = tools::require(&[&tools::PYTHON]).is_ok();
        if !is_available {
            // Write to stdout directly, because the test harness captures the output of `println!`.
            let report = format!("\n--- SKIP: {test}: [needs python3]\n");
            std::io::stdout().write_all(report.as_bytes()).expect("stdout is writable");
        }
        is_available
    }

    /// Returns the error message with which the program rejects these arguments.
    fn error_message(arguments: &[&str]) -> String {
        let output = program().args(arguments).output().expect("Python runs");
        assert!(!output.status.success(), "{arguments:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    #[test]
    fn missing_binary_error_names_its_path() {
        if !has_python("missing_binary_error_names_its_path") {
            return;
        }
        assert_eq!(error_message(&["--programs", "docs"]), "dist: docs/etched is not there\n");
    }

    #[test]
    fn binaries_for_other_architecture_are_rejected() {
        if !has_python("binaries_for_other_architecture_are_rejected") {
            return;
        }
        let test_binary = std::env::current_exe().expect("the test binary has a path");
        let directory = test_binary.with_extension("programs");
        std::fs::create_dir_all(&directory).expect("the directory can be created");
        for program in ["etched", "etchedutl"] {
            std::fs::copy(&test_binary, directory.join(program))
                .expect("the test binary can be copied");
        }
        let path = directory.to_str().expect("the path is UTF-8");
        let message =
            error_message(&["archive", "--arch=amd64", "--arch=arm64", "--programs", path]);
        std::fs::remove_dir_all(&directory).expect("the directory can be removed");
        assert!(message.contains("etched is no program for Linux on "), "{message}");
    }
}
