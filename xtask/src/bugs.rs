//! `cargo xtask bugs [--members | --gate] [NAME...]`: checks that the tests find known bugs. `xtask/bugs` does the
//! work.

use std::process::Command;

use serde_json::Value;

use crate::tools;

/// Runs `xtask/bugs` with the given arguments.
pub(crate) fn run(arguments: &[String]) -> Result<(), String> {
    tools::require(&[&tools::GO, &tools::PYTHON_WITH_TOML])?;
    tools::run(program(arguments))
}

/// Builds the command. The test commands of the CI gate are passed to the program, so that it needs no copy of them
/// that could go stale.
pub(crate) fn program(arguments: &[String]) -> Command {
    let words = |command: &Command| -> Value {
        let words = std::iter::once(command.get_program()).chain(command.get_args());
        words.map(|word| word.to_string_lossy()).collect()
    };
    let gate: Value = crate::test::commands_of_gate().iter().map(words).collect();
    let mut program = tools::command(".", "python3", &["-B", "xtask/bugs"]);
    program.args(arguments).env("GATE_COMMANDS", gate.to_string());
    program
}
