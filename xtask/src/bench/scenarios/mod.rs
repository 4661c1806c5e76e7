//! The benchmark scenarios. A scenario runs on one server and records figures. It is independent of the rounds, the
//! other server and the results table.
//!
//! ```text
//! group: one file in this directory; loads the data once for its scenarios
//!   │
//!   └─ scenario: a function and its targets; runs in order, on the data that the previous scenario left
//! ```
//! To add a scenario, write a function and list it in its group. When a scenario fails, its server and data are
//! discarded, and the group's data is loaded again for the next scenario.

mod churn;
mod clients;
mod cluster;
mod durability;
mod each;
mod failover;
mod floods;
mod history;
mod kubernetes;
mod large;
mod moving;
mod progress;
mod proxy;
mod rest;
mod small;
mod start;
mod upkeep;
mod watch_delay;

use super::load::{self, Part, Report};
use super::rates::Rates;
use super::store::{Programs, Store};
use super::target::{Bound, Target};

/// A single measurement.
#[derive(Clone, Debug)]
pub(super) struct Figure {
    /// The name of the measurement, which is the same for both servers.
    pub(super) name: String,
    /// The unit shown in the results table.
    pub(super) unit: &'static str,
    /// The measured value, in `unit`.
    pub(super) value: f64,
}

/// A workload that runs on both servers.
pub(super) struct Scenario {
    /// The scenario's name on the command line and in the JSON output.
    pub(super) name: &'static str,
    /// A one-line description for the results table.
    pub(super) description: &'static str,
    /// Maximum number of rounds, for scenarios that take minutes.
    pub(super) rounds: u64,
    pub(super) targets: &'static [Target],
    /// Runs the scenario on one server. Figures recorded before a failure are kept.
    pub(super) run: fn(&mut Run) -> Result<(), String>,
}

impl Scenario {
    /// Finds a scenario by name in any group.
    pub(super) fn named(name: &str) -> Option<&'static Self> {
        GROUPS.iter().flat_map(|group| group.scenarios).find(|scenario| scenario.name == name)
    }
}

/// A set of scenarios that share one store.
pub(super) struct Group {
    /// The group's name on the command line.
    pub(super) name: &'static str,
    /// Whether this is a many-clients group. Such groups run only on request, and alternate between the servers for
    /// each scenario. A missed target fails the command.
    pub(super) many_clients: bool,
    /// Starts the server, unless the scenarios start it themselves, and loads the data that they expect.
    pub(super) prepare: fn(&mut Run) -> Result<(), String>,
    pub(super) scenarios: &'static [Scenario],
}

/// All scenarios, in the order they run.
pub(super) const GROUPS: [Group; 20] = [
    kubernetes::GROUP,
    kubernetes::WATCH_CACHE,
    kubernetes::LARGE_PODS,
    start::GROUP,
    durability::GROUP,
    small::GROUP,
    rest::GROUP,
    large::GROUP,
    history::GROUP,
    churn::GROUP,
    upkeep::GROUP,
    watch_delay::GROUP,
    cluster::GROUP,
    failover::GROUP,
    moving::GROUP,
    proxy::GROUP,
    clients::SINGLE_MEMBER,
    clients::CLUSTER,
    floods::GROUP,
    each::GROUP,
];

/// Long-running groups, which run only when named explicitly.
pub(super) const LONG: [&str; 1] = [floods::GROUP.name];

/// Whether a scenario belongs to a many-clients group.
pub(super) fn has_many_clients(scenario: &str) -> bool {
    let mut groups = GROUPS.iter().filter(|group| group.many_clients);
    groups.any(|group| group.scenarios.iter().any(|one| one.name == scenario))
}

/// Defines a scenario that runs in every round.
const fn scenario(
    name: &'static str,
    description: &'static str,
    targets: &'static [Target],
    run: fn(&mut Run) -> Result<(), String>,
) -> Scenario {
    Scenario { name, description, rounds: u64::MAX, targets, run }
}

/// The sizes and durations of the workloads.
#[derive(Clone, Debug)]
pub(super) struct Scale {
    pub(super) rounds: u64,
    /// The number of requests that a scenario sends at saturation.
    pub(super) requests: u64,
    /// The number of keys in the large store.
    pub(super) keys: u64,
    /// The number of keys that are transferred to another member.
    pub(super) moved_keys: u64,
    /// The number of keys in all other stores.
    pub(super) small_store_keys: u64,
    /// The duration of a fixed-rate phase.
    pub(super) seconds: u64,
    /// The duration of a phase of the Kubernetes load, which must include compactions and a thousand writes.
    pub(super) kubernetes_seconds: u64,
    /// The number of old key versions for a compaction to remove.
    pub(super) old_versions: u64,
    /// The number of revisions that resumed watchers must catch up on.
    pub(super) behind: u64,
    /// The number of leases that expire within the same second.
    pub(super) leases: u64,
    /// The number of times that the churn scenario overwrites each key.
    pub(super) overwrites: u64,
    /// The number of clients in the many-clients loads. Their other parameters scale with it.
    pub(super) clients: u64,
    /// The total duration of all floods.
    pub(super) flood_seconds: u64,
}

/// The number of keys that the absolute targets assume.
const FULL_KEYS: u64 = 1_000_000;

impl Scale {
    pub(super) const FULL: Self = Self {
        rounds: 3,
        requests: 150_000,
        keys: FULL_KEYS,
        moved_keys: FULL_KEYS,
        small_store_keys: 100_000,
        seconds: 6,
        kubernetes_seconds: 10,
        old_versions: 1_000_000,
        behind: 100_000,
        leases: 100_000,
        overwrites: 50,
        clients: 5000,
        flood_seconds: 600,
    };
    /// The scale for the performance page.
    pub(super) const PAGE: Self = Self {
        requests: 30_000,
        moved_keys: 300_000,
        seconds: 2,
        old_versions: 200_000,
        behind: 20_000,
        leases: 20_000,
        clients: 500,
        ..Self::FULL
    };
    /// A reduced scale that finishes within four minutes on an idle machine. It verifies that the scenarios work, and
    /// shows which results need a closer look.
    pub(super) const SHORT: Self = Self {
        rounds: 1,
        requests: 10_000,
        keys: 10_000,
        moved_keys: 10_000,
        small_store_keys: 10_000,
        seconds: 1,
        kubernetes_seconds: 1,
        old_versions: 15_000,
        behind: 2_000,
        leases: 2_000,
        overwrites: 4,
        clients: 250,
        flood_seconds: 10,
    };

    pub(super) fn is_full(&self) -> bool {
        self.keys >= FULL_KEYS
    }
}

/// The context of one scenario on one server, and its figures so far.
pub(super) struct Run<'a> {
    pub(super) programs: &'a Programs,
    pub(super) scale: Scale,
    pub(super) scenario: &'static str,
    pub(super) is_etcd: bool,
    pub(super) rates: &'a mut Rates,
    pub(super) store: &'a mut Store,
    pub(super) figures: Vec<Figure>,
}

pub(super) const MEBIBYTE: f64 = 1024.0 * 1024.0;
/// The name suffix for figures measured at the fixed rate that both servers share.
const AT_RATE: &str = " at 70 %";

impl Run<'_> {
    fn add(&mut self, name: impl Into<String>, unit: &'static str, value: f64) {
        self.figures.push(Figure { name: name.into(), unit, value });
    }

    /// Runs the load generator. `args` holds its command and flags.
    fn load(&self, args: &str) -> Result<Report, String> {
        let args: Vec<String> = args.split_whitespace().map(str::to_owned).collect();
        load::run(&self.programs.load, self.store.server()?, &args)
    }

    /// Runs the load generator against the given endpoints.
    fn load_at(&self, endpoint: &str, args: &str) -> Result<Report, String> {
        let args: Vec<String> = args.split_whitespace().map(str::to_owned).collect();
        load::run_at(&self.programs.load, endpoint, &args)
    }

    /// Records the figures that every load reports, appending `suffix` to their names.
    fn add_part(&mut self, part: &Part, suffix: &str) {
        let figures = [
            ("throughput", "1/s", part.per_second),
            ("p50", "ms", part.p50_milliseconds),
            ("p99", "ms", part.p99_milliseconds),
            ("p99.9", "ms", part.p999_milliseconds),
            ("server CPU per op", "us", part.micros_per_op(part.server_cpu_seconds)),
            ("load CPU per op", "us", part.micros_per_op(part.load_cpu_seconds)),
            ("peak memory", "MiB", part.memory_peak / MEBIBYTE),
        ];
        for (name, unit, value) in figures {
            self.add(format!("{name}{suffix}"), unit, value);
        }
    }

    /// Runs one load, and records the figures of its last phase.
    fn load_once(&mut self, args: &str) -> Result<Part, String> {
        let part = self.load(args)?.last()?.clone();
        self.add_part(&part, "");
        Ok(part)
    }

    /// Runs a load at saturation, then at the rate shared by both servers. Returns the result at saturation.
    fn load_at_both_rates(&mut self, args: &str, total: u64) -> Result<Part, String> {
        let fastest = self.load_once(&format!("{args} -total={total}"))?;
        let rate = self.rates.rate(self.scenario, self.is_etcd, fastest.per_second)?;
        let seconds = self.scale.seconds;
        let report = self.load(&format!("{args} -rate={rate:.0} -seconds={seconds}"))?;
        self.add_part(report.last()?, AT_RATE);
        Ok(fastest)
    }

    /// Records the figures before and during a concurrent operation, and the ratio of their p99 latencies.
    fn add_before_and_during(&mut self, report: &Report) -> Result<(), String> {
        let before = report.part("before")?;
        let during = report.part("during")?;
        self.add_part(before, " before");
        self.add_part(during, " during");
        let ratio = during.p99_milliseconds / before.p99_milliseconds;
        self.add("p99 during / before", "", ratio);
        Ok(())
    }

    /// Fails unless the server holds exactly `keys` keys. A server with missing keys would look better than it is.
    fn check_key_count(&self, keys: u64) -> Result<(), String> {
        self.load(&format!("countonly -clients=1 -conns=1 -total=1 -keys={keys}")).map(drop)
    }
}

/// Shorthand for the tables of targets.
const fn target(figure: &'static str, bound: Bound) -> Target {
    Target { figure, bound }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all() -> impl Iterator<Item = &'static Scenario> {
        GROUPS.iter().flat_map(|group| group.scenarios)
    }

    #[test]
    fn scenario_and_multi_scenario_group_names_are_unique() {
        let mut names: Vec<&str> = all().map(|scenario| scenario.name).collect();
        let groups = GROUPS.iter().filter(|group| group.scenarios.len() > 1);
        names.extend(groups.map(|group| group.name));
        let count = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count);
    }

    #[test]
    fn every_scenario_has_a_target() {
        assert!(all().all(|scenario| !scenario.targets.is_empty()));
    }
}
