//! `cargo xtask mutants [CRATE...]`: checks that the tests detect small mutations of the code.
//!
//! `xtask/mutants` does the work. Its `__main__.py` explains the method, and `--help` lists the options. It is written
//! in Python, so that its Rust parser adds nothing to the project's builds.

use crate::tools;

/// The Python packages that parse Rust.
const LIBRARIES: [&str; 2] = ["tree-sitter==0.27.0", "tree-sitter-rust==0.24.2"];

/// Runs `xtask/mutants` with the given arguments.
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
