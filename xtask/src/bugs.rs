//! `cargo xtask bugs [--members] [NAME...]`: checks that the tests find known bugs. The work is done by `xtask/bugs`.

use crate::tools;

/// Runs the program with these arguments.
pub(crate) fn run(arguments: &[String]) -> Result<(), String> {
    tools::require(&[&tools::GO, &tools::PYTHON_WITH_TOML])?;
    let mut program = tools::command(".", "python3", &["-B", "xtask/bugs"]);
    program.args(arguments);
    tools::run(program)
}
