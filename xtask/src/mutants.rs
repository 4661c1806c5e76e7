//! `cargo xtask mutants [CRATE...]`: checks that the tests notice small changes of the code.
//!
//! The work is done by `xtask/mutants`. Its first file says how, and `--help` lists the options. It is written in Python,
//! so that its parser for Rust adds nothing to the builds of the project.

use crate::tools;

/// The parser.
const LIBRARIES: [&str; 2] = ["tree-sitter==0.27.0", "tree-sitter-rust==0.24.2"];

/// Runs the program with these arguments.
pub(crate) fn run(arguments: &[String]) -> Result<(), String> {
    tools::require(&[&tools::PYTHON])?;
    let python = "target/mutants/venv/bin/python";
    if !crate::root().join(python).exists() {
        tools::run(tools::command(".", "python3", &["-m", "venv", "target/mutants/venv"]))?;
    }
    let python = crate::root().join(python).to_string_lossy().into_owned();
    let mut install = tools::command(".", &python, &["-m", "pip", "install", "--quiet"]);
    install.arg("--disable-pip-version-check").args(LIBRARIES);
    tools::run(install)?;
    let mut program = tools::command(".", &python, &["-B", "xtask/mutants"]);
    program.args(arguments).env("ETCHED_TEST_ALL", "1");
    tools::run(program)
}
