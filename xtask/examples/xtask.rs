//! The executable for the project's development commands.

use std::process::ExitCode;

fn main() -> ExitCode {
    xtask::main()
}
