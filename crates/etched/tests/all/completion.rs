//! Runs the completion scripts in real shells. bash is always available. `cargo xtask test` installs the others, and
//! passes their paths in `ZSH_BIN` and `FISH_BIN`.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

const TOOL: &str = env!("CARGO_BIN_EXE_etchedutl");

fn script(shell: &str) -> String {
    let output = Command::new(TOOL).args(["completion", shell]).output().unwrap();
    assert!(output.status.success());
    String::from_utf8(output.stdout).unwrap()
}

/// Creates a temporary directory containing the completion script, an empty subdirectory and an empty file.
fn directory(shell: &str) -> (tempfile::TempDir, PathBuf) {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().to_owned();
    std::fs::write(path.join("script"), script(shell)).unwrap();
    std::fs::create_dir(path.join("data dir")).unwrap();
    std::fs::write(path.join("snapshot one"), "").unwrap();
    (temp_dir, path)
}

/// Returns the shell's executable. If it is not installed, reports the test as skipped and returns `None`.
fn program(shell: &str, test: &str) -> Option<String> {
    let program =
        std::env::var(format!("{}_BIN", shell.to_uppercase())).unwrap_or(shell.to_owned());
    if Command::new(&program).arg("--version").output().is_ok_and(|output| output.status.success())
    {
        return Some(program);
    }
    // Write to stdout directly, because the test harness captures the output of `println!`.
    let report = format!("\n--- SKIP: {test}: [needs {shell}]\n");
    std::io::stdout().write_all(report.as_bytes()).unwrap();
    None
}

fn run(directory: &Path, shell: &str, arguments: &[&str]) -> Output {
    Command::new(shell).current_dir(directory).args(arguments).output().unwrap()
}

fn text(output: &Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.stderr.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout.clone()).unwrap()
}

/// Returns bash's completions for the last of `words`.
fn completions(directory: &Path, words: &[&str]) -> Vec<String> {
    let program = "source ./script; COMP_WORDS=(\"$@\"); COMP_CWORD=$(($# - 1)); _etchedutl; \
                   printf '%s\\n' \"${COMPREPLY[@]}\"";
    let mut arguments = vec!["--norc", "-c", program, "bash"];
    arguments.extend(words);
    let output = text(&run(directory, "bash", &arguments));
    output.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect()
}

#[test]
fn bash_completion_offers_commands_flags_and_values() {
    let (_temp_dir, directory) = directory("bash");
    let completions = |words: &[&str]| completions(&directory, words).join(" ");
    assert_eq!(
        completions(&["etchedutl", ""]),
        "backup cluster completion console defrag du hashkv help keys migrate quota recover snapshot status top version"
    );
    assert_eq!(completions(&["etchedutl", "h"]), "hashkv help");
    assert_eq!(completions(&["etchedutl", "snapshot", ""]), "restore status");
    assert_eq!(completions(&["etchedutl", "-w", "json", "snapshot", "r"]), "restore");
    assert_eq!(completions(&["etchedutl", "completion", ""]), "bash zsh fish powershell");
    assert_eq!(completions(&["etchedutl", "help", "sn"]), "snapshot");
    assert_eq!(
        completions(&["etchedutl", "snapshot", "restore", "x", "--initial-c"]),
        "--initial-cluster --initial-cluster-token"
    );
    assert_eq!(completions(&["etchedutl", "defrag", "--data-dir", ""]), "data dir");
    assert_eq!(completions(&["etchedutl", "defrag", "--data-dir", "=", "da"]), "data dir");
    assert_eq!(completions(&["etchedutl", "hashkv", "snap"]), "snapshot one");
    assert_eq!(completions(&["etchedutl", "hashkv", "x", "-w", ""]), "simple json fields table");
    assert_eq!(
        completions(&["etchedutl", "hashkv", "--write-out", "="]),
        "simple json fields table"
    );
    assert_eq!(completions(&["etchedutl", "hashkv", "--rev", ""]), "");
}

/// Types `keys` into an interactive shell on a terminal, and returns the terminal's output.
fn type_in_terminal(directory: &Path, shell: &str, keys: &str) -> String {
    let mut child = Command::new("script")
        .current_dir(directory)
        .args(["-qfec", shell, "/dev/null"])
        .env("TERM", "dumb")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(keys.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A stub of the tool that prints its arguments.
const ECHO: &str = "etchedutl() { printf 'called:%s;' \"$@\"; }\n";

#[test]
fn tab_completion_works_in_interactive_bash() {
    let Some(_) = program("script", "tab_completion_works_in_interactive_bash") else { return };
    let (_temp_dir, directory) = directory("bash");
    let keys = format!(
        "source ./script\n{ECHO}etchedutl sna\tsta\tsnap\t\netchedutl def\t--da\tda\t\nexit\n"
    );
    let screen = type_in_terminal(&directory, "bash --norc --noprofile -i", &keys);
    assert!(screen.contains("called:snapshot;called:status;called:snapshot one;"), "{screen}");
    assert!(screen.contains("called:defrag;called:--data-dir;called:data dir"), "{screen}");
}

#[test]
fn tab_completion_works_in_interactive_zsh() {
    let Some(_) = program("script", "tab_completion_works_in_interactive_zsh") else { return };
    let Some(zsh) = program("zsh", "tab_completion_works_in_interactive_zsh") else { return };
    let (_temp_dir, directory) = directory("zsh");
    assert_eq!(text(&run(&directory, &zsh, &["-n", "script"])), "");
    let keys = format!(
        "autoload -U compinit; compinit -u -D\nsource ./script\n{ECHO}\
         etchedutl sna\tsta\tsnap\t\netchedutl def\t--da\tda\t\nexit\n"
    );
    let screen = type_in_terminal(&directory, &format!("'{zsh}' -f -i"), &keys);
    assert!(screen.contains("called:snapshot;called:status;called:snapshot one;"), "{screen}");
    assert!(screen.contains("called:defrag;called:--data-dir;called:data dir"), "{screen}");
}

#[test]
fn fish_completion_offers_commands_and_values() {
    let Some(fish) = program("fish", "fish_completion_offers_commands_and_values") else { return };
    let (_temp_dir, directory) = directory("fish");
    let completions = |line: &str| {
        let program = format!("source ./script; complete -C '{line}'");
        let output = text(&run(&directory, &fish, &["--no-config", "-c", &program]));
        let words = output.lines().map(|line| line.split('\t').next().unwrap_or_default());
        words.collect::<Vec<_>>().join(" ")
    };
    assert_eq!(completions("etchedutl h"), "hashkv help");
    assert_eq!(completions("etchedutl -w json snapshot "), "restore status");
    assert_eq!(completions("etchedutl defrag --data-dir da"), "data dir/");
    assert_eq!(completions("etchedutl hashkv x -w j"), "json");
    assert_eq!(completions("etchedutl hashkv snap"), "snapshot one");
}

#[test]
fn powershell_script_covers_subcommands_and_has_balanced_brackets() {
    let script = script("powershell");
    for (open, close) in [('{', '}'), ('(', ')')] {
        assert_eq!(script.matches(open).count(), script.matches(close).count());
    }
    for command_path in ["''", "'snapshot restore'", "'defrag'", "'completion'"] {
        assert!(
            script.contains(&format!("            {command_path} {{ $file = $")),
            "{command_path}"
        );
    }
}
