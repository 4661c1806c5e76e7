//! Runs single tests by their names, or passes options and suites to `compat-tests/run`. The output is not filtered.

use std::process::Command;

use super::stages::{self, Build};
use crate::files::{self, TextFile};
use crate::{compat, tools};

/// The directories in `compat-tests` whose Go tests need `compat-tests/run`, and their suites.
const SUITES: [(&str, &str); 12] = [
    ("api", "api"),
    ("clusters", "clusters"),
    ("console", "console"),
    ("core", "core"),
    ("ctl", "ctl"),
    ("examples", "examples"),
    ("kube", "kube-apiserver"),
    ("long/client-versions", "clients"),
    ("long/faults", "faults"),
    ("long/operator", "operator"),
    ("peer", "peer"),
    ("proxies", "proxies"),
];

pub(super) fn run(arguments: &[&str]) -> Result<(), String> {
    let (release, arguments): (Vec<&str>, Vec<&str>) =
        arguments.iter().partition(|argument| **argument == "--release");
    let build = if release.is_empty() { Build::Debug } else { Build::Release };
    let files = files::tracked_files()?;
    let tests: Option<Vec<_>> = arguments.iter().map(|name| commands_for(name, &files)).collect();
    let mut commands: Vec<_> = tests.into_iter().flatten().flatten().collect();
    if commands.is_empty() {
        // Report a mistaken name before the build.
        tools::run(stages::suites(&[&["--dry-run"], &arguments[..]].concat()))?;
        commands.push(stages::suites(&arguments));
    }
    let has_server = std::env::var_os("ETCHED_BIN").is_some()
        || arguments.iter().any(|argument| argument.starts_with("--server"));
    let cargo = tools::cargo(&[]);
    if !has_server && commands.iter().any(|command| command.get_program() != cargo.get_program()) {
        tools::require(&[&tools::GO, &tools::PYTHON])?;
        build.command().into_iter().try_for_each(tools::run)?;
    }
    commands.into_iter().try_for_each(|mut command| {
        command.env("ETCHED_BIN", build.server());
        tools::run(command)
    })
}

/// Returns a command for each test with this name, or `None` if there is no such test.
fn commands_for(name: &str, files: &[TextFile]) -> Option<Vec<Command>> {
    let has_test = |file: &&TextFile| file.text.contains(name) && compat::has_test(file, name);
    let commands: Vec<_> = files.iter().filter(has_test).map(|file| command(name, file)).collect();
    (!commands.is_empty()).then_some(commands)
}

fn command(name: &str, file: &TextFile) -> Command {
    let (directory, file_name) = file.path.rsplit_once('/').unwrap_or_default();
    if file.is_rust() {
        let (package, targets) = match file.path.split_once("/src/") {
            Some((package, _)) => (package, "--lib"),
            None => (file.path.split("/tests/").next().unwrap_or_default(), "--test=*"),
        };
        let manifest = format!("--manifest-path={package}/Cargo.toml");
        let mut test = tools::cargo(&["test", "--locked", &manifest, targets, name]);
        test.args((package == "xtask").then_some("--features=codegen"));
        return test;
    }
    if directory == "compat-tests/python" {
        let suite = if file_name.starts_with("test_aetcd") { "aetcd" } else { "etcd3" };
        return stages::suites(&["--only", name, suite]);
    }
    let pattern = format!("^{name}$");
    let inside = directory.strip_prefix("compat-tests/");
    let suite = SUITES.iter().find(|(directory, _)| Some(*directory) == inside);
    let tag = file.text.lines().next().and_then(|line| line.strip_prefix("//go:build "));
    let suite = match (suite.map(|(_, suite)| *suite), tag) {
        (None, Some("load")) => {
            return stages::go_test(directory, &["-tags=load", "-run", &pattern]);
        }
        (None, _) => return stages::go_test(directory, &["-run", &pattern]),
        (Some("kube-apiserver"), Some("whole")) => "kube",
        (Some("kube-apiserver"), Some("load")) => "kube-load",
        (Some("console"), Some("load")) => "console-load",
        (Some("operator"), Some("load")) => "soak",
        (Some(suite), _) => suite,
    };
    stages::suites(&["--only", &pattern, suite])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::file;

    #[test]
    fn test_name_selects_its_runner_in_each_language() {
        let files = [
            file("crates/a/src/b.rs", "#[test]\nfn unit() {}\nfn helper() {}\n"),
            file("crates/a/tests/all/b.rs", "#[test]\nfn whole() {}\n"),
            file("compat-tests/long/faults/a_test.go", "func TestA(t *testing.T) {\n}\n"),
            file("compat-tests/support/relay/a_test.go", "func TestB(t *testing.T) {\n}\n"),
            file("compat-tests/kube/a_test.go", "//go:build load\nfunc TestD(t *testing.T) {\n}\n"),
            file("compat-tests/python/test_aetcd.py", "def test_c():\n    pass\n"),
        ];
        for (name, expected) in [
            ("unit", "test --locked --manifest-path=crates/a/Cargo.toml --lib unit"),
            ("whole", "test --locked --manifest-path=crates/a/Cargo.toml --test=* whole"),
            ("TestA", "--only ^TestA$ faults"),
            ("TestB", "test -v -count=1 -p=1 -run ^TestB$"),
            ("TestD", "--only ^TestD$ kube-load"),
            ("test_c", "--only test_c aetcd"),
        ] {
            let commands = commands_for(name, &files).unwrap();
            let words: Vec<_> = commands[0].get_args().map(|word| word.to_string_lossy()).collect();
            assert_eq!(words.join(" "), expected);
        }
        assert!(commands_for("helper", &files).is_none() && commands_for("Test", &files).is_none());
    }
}
