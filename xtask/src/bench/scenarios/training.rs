//! The loads from which `cargo xtask dist` learns which code of the server runs often. Nothing is measured.
//!
//! Their sizes and rates differ from those of the benchmarks. The compiler optimises code less if it never runs here.

use super::{Group, Run, Scenario, kubernetes, scenario};

pub(super) const GROUP: Group = Group {
    name: "training",
    many_clients: false,
    prepare: |run| run.store.start(),
    scenarios: &[Scenario {
        rounds: 1,
        ..scenario("training", "many short loads, for profile-guided optimisation", &[], train)
    }],
};

const STORE: &str = "-keys=20000 -key-size=45 -value-size=700 -clients=30 -conns=6 -seconds=1 -deadline=2m";
const LOADS: [&str; 14] = [
    "fill -batch=30 -text",
    "put",
    "put -rate=700",
    "get",
    "txn",
    "compare",
    "page -limit=200 -clients=2",
    "all -clients=1 -total=3",
    "stream -clients=1 -total=3",
    "keepalive",
    "watch -watchers=70 -streams=7 -rate=200",
    "resume -watchers=7 -history=3000 -rate=300",
    "compact -rate=300",
    "defrag -rate=300",
];

fn train(run: &mut Run) -> Result<(), String> {
    each_load(run)?;
    run.store.kill()?;
    run.store.start()?;
    run.load("expire -keys=300 -batch=20 -at=4 -rate=300 -seconds=1")?;
    run.load("logins -clients=6 -total=6")?;
    run.store.kill()?;
    std::fs::remove_dir_all(run.store.data_dir()).map_err(|error| error.to_string())?;
    kubernetes::start(run)?;
    for (rate, percent) in [(250, 160), (800, 35)] {
        run.load(&format!(
            "kubernetes -clients=40 -conns=9 -keys=3500 -rate={rate} -sizes={percent} -seconds=9"
        ))?;
    }
    each_load(run)
}

fn each_load(run: &Run) -> Result<(), String> {
    LOADS.iter().try_for_each(|load| {
        let (command, flags) = load.split_once(' ').unwrap_or((load, ""));
        run.load(&format!("{command} {STORE} {flags}")).map(drop)
    })
}
