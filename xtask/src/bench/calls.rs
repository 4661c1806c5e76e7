//! `cargo xtask bench calls`: runs `compat-tests/bench/calls`, which defines the RPCs to measure and prints the
//! results.

use std::path::absolute;

use super::store::Programs;
use crate::tools;

/// Returns the regular expression that selects the RPCs to run.
pub(super) fn filter(arguments: &[String]) -> Result<&str, String> {
    match arguments {
        [] => Ok(""),
        [flag, names] if flag == "--only" => Ok(names),
        _ => Err("usage: cargo xtask bench calls [--only REGEX]".to_owned()),
    }
}

pub(super) fn run(programs: &Programs, filter: &str) -> Result<(), String> {
    let arguments = ["test", "-tags=load", "-timeout=1h"];
    let mut test = tools::command("compat-tests/bench/calls", "go", &arguments);
    let [etched, etcd] = &programs.servers;
    let paths =
        [("ETCHED_BIN", etched), ("ETCD_BIN", etcd), ("BENCHMARK_BIN", &programs.benchmark)];
    for (name, path) in paths {
        test.env(name, absolute(path).map_err(|error| format!("{name}: {error}"))?);
    }
    test.env("ETCHED_CALLS", filter);
    tools::run(test)
}
