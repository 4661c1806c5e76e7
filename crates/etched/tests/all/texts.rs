//! Tests the server's completion scripts and man page.

use std::process::Command;

const PROGRAM: &str = env!("CARGO_BIN_EXE_etched");

fn stdout_of(arguments: &[&str]) -> String {
    let output = Command::new(PROGRAM).args(arguments).output().expect("the binary runs");
    assert!(output.status.success(), "{arguments:?}");
    String::from_utf8(output.stdout).expect("the text is valid UTF-8")
}

/// Returns bash's completions for the last of `words`.
fn completions(words: &[&str]) -> String {
    let program = "source /dev/stdin; COMP_WORDS=(\"$@\"); COMP_CWORD=$(($# - 1)); _etched; echo \"${COMPREPLY[*]}\"";
    let script = stdout_of(&["completion", "bash"]);
    let directory = tempfile::tempdir().expect("a temporary directory is created");
    let file = directory.path().join("script");
    std::fs::write(&file, script).expect("the script is written");
    let output = Command::new("bash")
        .args(["--norc", "-c", program, "bash", "etched"])
        .args(words)
        .stdin(std::fs::File::open(&file).expect("the script opens"))
        .output()
        .expect("bash runs");
    assert!(output.stderr.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("the text is valid UTF-8").trim().to_owned()
}

#[test]
fn bash_completes_flags_commands_and_values() {
    for (words, expected) in [
        (&["--listen-cl"][..], "--listen-client-urls --listen-client-http-urls"),
        (&["g"], "gateway grpc-proxy"),
        (&["--initial-cluster-state", "e"], "existing"),
        (&["--initial-cluster-state", "=", ""], "new existing"),
        (&["--data-dir", "/us"], "/usr"),
        (&["gateway", ""], "start"),
        (&["gateway", "start", "--ret"], "--retry-delay"),
        (&["completion", "z"], "zsh"),
    ] {
        assert_eq!(completions(words), expected, "{words:?}");
    }
}

#[test]
fn completion_for_an_unknown_shell_is_a_usage_error() {
    let output =
        Command::new(PROGRAM).args(["completion", "tcsh"]).output().expect("the binary runs");
    assert_eq!(output.status.code(), Some(2));
    assert_eq!(
        String::from_utf8_lossy(&output.stderr),
        "Usage:\n  etched completion [bash|zsh|fish|powershell]\n"
    );
}

#[test]
fn man_command_prints_a_roff_page() {
    let page = stdout_of(&["man"]);
    assert!(page.starts_with(".TH ETCHED 1 "), "{page}");
    assert!(page.contains("\n.SH \"EXIT STATUS\"\n"));
}
