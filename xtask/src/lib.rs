//! Development commands for this project.
//!
//! ```text
//! cargo xtask test     run the main tests, or the named stages, suites or tests
//! cargo xtask bench    compare the performance of etched and etcd
//! cargo xtask fuzz     fuzz the decoders with libFuzzer
//! cargo xtask sim      simulate clusters with faults, for longer than the tests do
//! cargo xtask bugs     check that the tests detect known bugs
//! cargo xtask dist     build the archives, packages, images and wheel for a release
//! cargo xtask site     build the manual as a website, and check its links
//! cargo xtask compat   generate the tables of docs/COMPAT.md from docs/compat.tsv
//! cargo xtask tidy     check project rules that the compiler cannot enforce
//! cargo xtask etcd-version   update the etcd version in every file that mentions it
//! cargo xtask codegen  generate the messages and services from proto/
//! ```
//! xtask is a library that is run through an example, because `cargo install --git` rejects a repository in which
//! several packages have binaries.

mod bench;
mod bugs;
#[cfg(feature = "codegen")]
mod codegen;
mod compat;
mod dist;
mod etcd_version;
mod files;
mod fuzz;
mod sim;
mod site;
mod test;
mod tidy;
mod tools;

use std::process::ExitCode;

/// Runs the subcommand given on the command line.
pub fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let (command, arguments) =
        args.split_first().map_or(("", &[][..]), |(command, rest)| (command.as_str(), rest));
    let outcome = match command {
        #[cfg(feature = "codegen")]
        "codegen" => codegen::run(),
        // The `cargo codegen` alias rebuilds xtask with the protobuf compiler included.
        #[cfg(not(feature = "codegen"))]
        "codegen" => tools::run(tools::cargo(&["codegen"])),
        "bench" => bench::run(arguments),
        "bugs" => bugs::run(arguments, &test::gate_commands()),
        "compat" => compat::run(),
        "dist" => dist::run(arguments),
        "etcd-version" => etcd_version::run(),
        "fuzz" => fuzz::run(arguments),
        "sim" => sim::run(arguments),
        "site" => site::run(),
        "test" => test::run(arguments),
        "tidy" => tidy::run(),
        _ => Err(format!(
            "unknown command {command:?}; the commands are test, fuzz, sim, bugs, bench, dist, site, compat, tidy, etcd-version, codegen"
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

/// Returns the workspace root.
fn root() -> std::path::PathBuf {
    let xtask = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    xtask.parent().unwrap_or(xtask).to_owned()
}
