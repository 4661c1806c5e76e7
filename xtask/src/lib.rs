//! The project's own commands.
//!
//! ```text
//! cargo xtask test     the main tests, `all` tests, or the stages named
//! cargo xtask compare  parts of compat-tests, or single tests, on etcd and on etched
//! cargo xtask bench    compare the performance of etched and etcd
//! cargo xtask fuzz     decoders under libFuzzer
//! cargo xtask sim      clusters under faults, for longer than the tests do
//! cargo xtask mutants  whether the tests notice small changes of the code
//! cargo xtask bugs     whether the tests find known bugs
//! cargo xtask dist     archives, packages, an image and a wheel for a release
//! cargo xtask compat   the tables of docs/COMPAT.md from docs/compat.tsv
//! cargo xtask tidy     project rules that the compiler cannot enforce
//! cargo xtask etcd-version   update the etcd version in every file that mentions it
//! cargo xtask codegen  the messages and services of proto/
//! ```
//! This is a library with an example that runs it, because `cargo install --git` refuses a repository in which several
//! packages have programs.

mod bench;
mod bugs;
#[cfg(feature = "codegen")]
mod codegen;
mod compat;
mod dist;
mod etcd_version;
mod fuzz;
mod mutants;
mod sim;
mod test;
mod tidy;
mod tools;

use std::process::ExitCode;

/// Runs the command that the arguments of this process name.
pub fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let (command, arguments) =
        words.split_first().map_or(("", &[][..]), |(command, rest)| (command.as_str(), rest));
    let outcome = match command {
        #[cfg(feature = "codegen")]
        "codegen" => codegen::run(),
        // The alias builds this program again, with the compiler for protobuf.
        #[cfg(not(feature = "codegen"))]
        "codegen" => tools::run(tools::cargo(&["codegen"])),
        "bench" => bench::run(arguments),
        "bugs" => bugs::run(arguments),
        "compat" => compat::run(),
        "compare" => test::compare(arguments),
        "dist" => dist::run(arguments),
        "etcd-version" => etcd_version::run(),
        "fuzz" => fuzz::run(arguments),
        "mutants" => mutants::run(arguments),
        "sim" => sim::run(arguments),
        "test" => test::run(arguments),
        "tidy" => tidy::run(),
        _ => Err(format!(
            "unknown command {command:?}; known: test, compare, fuzz, sim, mutants, bugs, bench, dist, compat, tidy, etcd-version, codegen"
        )),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error}");
            ExitCode::FAILURE
        }
    }
}

/// The directory that holds the workspace.
fn root() -> std::path::PathBuf {
    let xtask = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    xtask.parent().unwrap_or(xtask).to_owned()
}
