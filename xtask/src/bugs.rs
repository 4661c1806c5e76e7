//! `cargo xtask bugs [--members | --gate] [NAME...]`: checks that the tests find known bugs. `xtask/bugs` does the
//! work.

use std::process::Command;

use serde_json::Value;

use crate::tools;

/// Runs `xtask/bugs` with the given arguments.
pub(crate) fn run(arguments: &[String], gate: &[Command]) -> Result<(), String> {
    tools::require(&[&tools::GO, &tools::PYTHON])?;
    tools::run(program(arguments, gate))
}

/// Builds the command. `gate` holds the test commands of the CI gate, so that the program needs no copy of them that
/// could go stale.
pub(crate) fn program(arguments: &[String], gate: &[Command]) -> Command {
    let to_json = |command: &Command| -> Value {
        let args = std::iter::once(command.get_program()).chain(command.get_args());
        args.map(|arg| arg.to_string_lossy()).collect()
    };
    let gate: Value = gate.iter().map(to_json).collect();
    let mut program = tools::command(".", "python3", &["-B", "xtask/bugs"]);
    program.args(arguments).env("GATE_COMMANDS", gate.to_string());
    program
}
