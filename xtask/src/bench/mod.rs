//! `cargo xtask bench`: compares etched with etcd, in one run on one machine.
//!
//! ```text
//! bench [--short] [--rounds N] [--requests N] [--keys N] [--seconds N]
//!       [--json FILE] [--before COMMAND] [--strace] [--without-etcd]
//!       [SCENARIO or GROUP...]
//! bench clients [--short] [--clients N] [--only TEXT] ...      many clients, watchers and leases, on 1 and 3 members
//! bench calls [--only REGEX]       measures each call at two sizes, and lists the worst first
//! bench cloud|largest [--scale X] [--rate X] [--seconds N] [--directory PATH] [--without-etcd]
//!                                  a throttled disk, or a 30 GB database
//! bench page [--short]             measures everything in docs/PERFORMANCE.md, and fills its tables
//! bench headline [--short]         runs only the Kubernetes load, and fills its table
//! bench --write SCENARIO...        runs these scenarios, and fills their table rows
//! bench --from FILE [--write]      shows the JSON results of an earlier run, or fills the tables from them
//!
//! build etcd, benchmark and load (Go module) and etched
//!   └─> each round, each group, etcd then etched (the next round etched then etcd):
//!         load the data ──> each scenario: figures ──> table, JSON, documents
//! ```
//! Both servers run one at a time on loopback, with default settings and fsync enabled. Each group starts with an empty
//! directory under the target directory. Ratios always compare results from the same run. A failed scenario is reported
//! and the others continue; the command then fails at the end.
//!
//! In the many-clients benchmarks, both servers run at once and alternate for each load. In those benchmarks, a lost
//! lease, event or request is also a failure, as is a result far behind etcd's.

mod calls;
mod load;
mod machines;
mod options;
mod page;
mod rates;
mod scenarios;
mod server;
mod store;
mod strace;
mod table;
mod target;

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use crate::tools;
use options::Options;
use rates::Rates;
use scenarios::{GROUPS, Group, Run, Scenario};
use store::{Programs, Store};
use table::{SERVERS, Table};

/// The index of etcd in [`SERVERS`].
const ETCD: usize = 1;

/// Runs the named scenarios, or all of them, and prints the results.
pub(crate) fn run(arguments: &[String]) -> Result<(), String> {
    if let [command, rest @ ..] = arguments
        && command == "calls"
    {
        let filter = calls::filter(rest)?;
        return calls::run(&build()?, filter);
    }
    if let [command, flags @ ..] = arguments
        && machines::BENCHMARKS.contains(&command.as_str())
    {
        return machines::run(&build()?, command, flags);
    }
    let options = Options::parse(arguments)?;
    if let Some(file) = &options.from {
        return show_saved(file, &options);
    }
    let programs = build()?;
    let about = page::describe_run(&programs, &options.scale)?;
    let mut bench = Bench {
        programs,
        rates: Rates::default(),
        table: Table::new(options.scale.is_full(), about),
        started: Instant::now(),
        command: format!("cargo xtask bench {}", arguments.join(" ")),
        options,
    };
    bench.rounds()?;
    bench.report()
}

/// Prints the saved results of an earlier run.
fn show_saved(file: &Path, options: &Options) -> Result<(), String> {
    let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", file.display());
    let text = std::fs::read_to_string(file).map_err(|error| failed(&error))?;
    let table = Table::saved(&serde_json::from_str(&text).map_err(|error| failed(&error))?);
    println!("{}", table.text());
    if options.write { write_page(&table) } else { Ok(()) }
}

/// The state of a benchmark run.
struct Bench {
    options: Options,
    programs: Programs,
    rates: Rates,
    table: Table,
    started: Instant,
    /// The command line, which is saved with the results.
    command: String,
}

impl Bench {
    fn rounds(&mut self) -> Result<(), String> {
        for round in 0..self.options.scale.rounds {
            // etcd goes first in the first round, because its maximum throughput sets the rates for both servers. The
            // order then alternates, so that neither server always benefits from a warmed-up machine.
            let order = if round % 2 == 0 { [1, 0] } else { [0, 1] };
            for group in &GROUPS {
                let chosen = self.options.chosen(group, round);
                let chunk_size = if group.many_clients { 1 } else { chosen.len().max(1) };
                let mut stores = [None, None];
                for (batch, server) in
                    chosen.chunks(chunk_size).flat_map(|batch| order.map(|server| (batch, server)))
                {
                    if server == ETCD && self.options.without_etcd {
                        continue;
                    }
                    self.wait()?;
                    let store = self.run_batch(group, batch, server, round, stores[server].take());
                    stores[server] = store.filter(|_| group.many_clients);
                    // Save as we go, so that an interrupted run does not lose an hour of results.
                    self.save()?;
                }
            }
        }
        Ok(())
    }

    /// Runs the `--before` command before each server's run, for example to wait until the machine is idle.
    fn wait(&self) -> Result<(), String> {
        let before = self.options.before.as_ref();
        before.map_or(Ok(()), |command| tools::run(Command::new(command)))
    }

    /// Runs some scenarios of a group on one server, and returns the resulting `Store`. The group's data is loaded
    /// before the first scenario, and again after a failure.
    fn run_batch(
        &mut self,
        group: &Group,
        chosen: &[&Scenario],
        server: usize,
        round: u64,
        mut store: Option<Store>,
    ) -> Option<Store> {
        for scenario in chosen {
            self.log(&format!("round {} {:6} {} ...", round + 1, SERVERS[server], scenario.name));
            let started = Instant::now();
            let prepared = store.take().map_or_else(|| self.prepare_store(group, server), Ok);
            let outcome = prepared.and_then(|mut store| {
                let summary = self.scenario(scenario, server, &mut store)?;
                Ok((store, summary))
            });
            match outcome {
                Ok((used_store, summary)) => {
                    self.log(&format!("    {summary} ({:.1} s)", started.elapsed().as_secs_f64()));
                    store = Some(used_store);
                }
                Err(error) => {
                    self.log(&format!("    FAILED: {error}"));
                    self.table.fail(scenario.name, server, &error);
                }
            }
        }
        store
    }

    /// Runs one scenario, and returns a summary of its first figures.
    fn scenario(
        &mut self,
        scenario: &Scenario,
        server: usize,
        store: &mut Store,
    ) -> Result<String, String> {
        let mut run = self.run(store, scenario.name, server);
        let outcome = (scenario.run)(&mut run);
        let figures = run.figures;
        let summary: Vec<String> = figures.iter().take(4).map(format_figure).collect();
        self.table.add(scenario, server, figures);
        outcome.map(|()| summary.join(", "))
    }

    fn run<'a>(
        &'a mut self,
        store: &'a mut Store,
        scenario: &'static str,
        server: usize,
    ) -> Run<'a> {
        Run {
            programs: &self.programs,
            scale: self.options.scale.clone(),
            scenario,
            is_etcd: server == ETCD,
            rates: &mut self.rates,
            store,
            figures: Vec::new(),
        }
    }

    fn prepare_store(&mut self, group: &Group, server: usize) -> Result<Store, String> {
        let directory =
            tools::target().join("bench").join(format!("run-{}-{server}", std::process::id()));
        let mut store = Store::new(&self.programs.servers[server], directory)?;
        let mut run = self.run(&mut store, group.name, server);
        (group.prepare)(&mut run).map_err(|error| format!("loading the store: {error}"))?;
        Ok(store)
    }

    /// Prints a progress message with the elapsed time.
    fn log(&self, description: &str) {
        let seconds = self.started.elapsed().as_secs();
        eprintln!("{:3}:{:02} {description}", seconds / 60, seconds % 60);
    }

    /// Writes the results so far to the JSON file.
    fn save(&self) -> Result<(), String> {
        let mut json = self.table.json();
        json["command"] = self.command.as_str().into();
        json["scale"] = format!("{:?}", self.options.scale).into();
        write(&self.options.json, &format!("{json:#}\n"))
    }

    fn report(&self) -> Result<(), String> {
        println!("{:?}", self.options.scale);
        println!("{}", self.table.text());
        println!("results of each round: {}", self.options.json.display());
        if self.options.write {
            return write_page(&self.table);
        }
        match (self.table.failures().len(), self.table.missed_client_targets()) {
            (0, 0) => Ok(()),
            (failures, 0) => Err(format!("{failures} scenarios failed")),
            (failures, missed) => Err(format!(
                "{failures} scenarios failed, and {missed} many-clients results missed their targets"
            )),
        }
    }
}

/// Fills the tables of the performance page. A reduced-scale run only writes a preview to the target directory.
fn write_page(table: &Table) -> Result<(), String> {
    if let failures @ 1.. = table.failures().len() {
        return Err(format!("{failures} scenarios failed, so the page was not changed"));
    }
    let from = crate::root().join(page::DOCUMENT);
    let text =
        std::fs::read_to_string(&from).map_err(|error| format!("{}: {error}", from.display()))?;
    let to = if table.full { from } else { tools::target().join("PERFORMANCE.md") };
    println!("writing the tables to {}", to.display());
    write(&to, &page::fill(&text, table)?)
}

fn format_figure(figure: &scenarios::Figure) -> String {
    format!("{} {} {}", figure.name, table::format_number(figure.value), figure.unit)
}

fn write(file: &Path, text: &str) -> Result<(), String> {
    std::fs::write(file, text).map_err(|error| format!("{}: {error}", file.display()))
}

/// Builds etched, etcd, etcd's `benchmark` tool and the load generator.
fn build() -> Result<Programs, String> {
    tools::require(&[&tools::GO])?;
    if std::env::var_os("ETCHED_BIN").is_none() {
        tools::run(tools::cargo(&["build", "--release", "--package=etched", "--bins"]))?;
    }
    let load = tools::target().join("compat").join("load");
    let [etcd, benchmark, client, tool] =
        ["etcd", "benchmark", "etcdctl", "etcdutl"].map(|name| tools::etcd_directory().join(name));
    let programs = [
        (&etcd, "go.etcd.io/etcd/server/v3"),
        (&benchmark, "go.etcd.io/etcd/v3/tools/benchmark"),
        (&client, "go.etcd.io/etcd/etcdctl/v3"),
        (&tool, "go.etcd.io/etcd/etcdutl/v3"),
        (&load, "./bench/load"),
    ];
    for (to, package) in programs {
        tools::run(tools::go_build(package, to))?;
    }
    Ok(Programs { servers: [tools::etched(), etcd], load, benchmark })
}
