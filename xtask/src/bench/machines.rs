//! `cargo xtask bench cloud` and `bench largest`: run `compat-tests/bench/machines`, which validates the flags and
//! prints a table.

use std::process::Command;

use super::options::WITHOUT_ETCD;
use super::store::Programs;
use crate::tools;

pub(super) const BENCHMARKS: [&str; 2] = ["cloud", "largest"];

pub(super) fn run(programs: &Programs, benchmark: &str, flags: &[String]) -> Result<(), String> {
    let program = programs.load.with_file_name("machines");
    tools::run(tools::go_build("./bench/machines", &program))?;
    let [etched, etcd] = &programs.servers;
    let mut command = Command::new(program);
    command.arg(benchmark).arg("--directory").arg(tools::target());
    command.arg("--etched").arg(etched).arg("--etcd").arg(etcd);
    command.args(flags.iter().map(|flag| if flag == WITHOUT_ETCD { "--etcd=" } else { flag }));
    tools::run(command)
}
