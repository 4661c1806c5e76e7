//! Seeded tests in which an operator performs routine procedures on a simulated cluster, in any order of members and
//! with common mistakes.
//!
//! Members run all their background tasks and go through the standby phase at startup, so they compare data, repair
//! themselves and join the cluster as they do in the real server. After each procedure, all members must serve the
//! right data. The `clients` module checks every acknowledged write along the way. `ETCHED_SIM_LOG=1` prints every
//! command, fault and exit of a run.

mod clients;
pub(crate) mod network;
mod procedures;
pub(crate) mod process;
mod restores;
mod scenarios;
pub(crate) mod site;
mod users;

use std::time::Duration;

use etched_fuzz::Rng;
use tokio::task::LocalSet;

use crate::cluster::with_clock;
use crate::{branches, seeds, summary};
use procedures::{PROCEDURES, Procedure, perform};
use site::{Settings, Site};

/// The number of seeds in every test run. Each procedure is the first procedure of two seeds: one with `AutoJoin` and
/// one without.
const FIXED_SEEDS: u64 = 2 * PROCEDURES.len() as u64;
/// The fixed seeds end after this many procedures, which keeps every test run short.
const FIXED_PROCEDURES_MAX: usize = 3;

/// Picks two to five procedures, because some faults need a trace that an earlier one has left, such as a replaced id.
fn procedures(seed: u64, rng: &mut Rng) -> Vec<Procedure> {
    let first = PROCEDURES[(seed / 2) as usize % PROCEDURES.len()];
    let mut chosen = vec![first, rng.pick(&PROCEDURES)];
    let mut rng = Rng::new(!seed);
    for _ in 0..rng.pick(&[0, 1, 3]) {
        let next = rng.pick(&PROCEDURES);
        // More repetitions could exceed the limit of five automatic replacements a day.
        if !chosen.contains(&next) {
            chosen.push(next);
        }
    }
    if seeds::are_fixed() {
        chosen.truncate(FIXED_PROCEDURES_MAX);
    }
    chosen
}

/// Runs `script` on a new, working cluster.
fn with_site(seed: u64, settings: Settings, script: impl AsyncFnOnce(&mut Site)) {
    let script = Box::pin(async { script(&mut Site::new(seed, settings).await).await });
    with_clock(|runtime| LocalSet::new().block_on(runtime, script));
}

fn run(seed: u64) {
    let mut rng = Rng::new(seed.rotate_left(32));
    let settings = Settings {
        size: rng.pick(&[3, 3, 3, 5]),
        auto_join: seed % 2 == 1,
        latency: Duration::from_millis(rng.pick(&[1, 1, 75])),
        catch_up_entries: rng.pick(&[5, 5000]),
        has_partitions: rng.chance(50),
        has_users: rng.chance(30),
    };
    with_site(seed, settings, async |site| {
        for procedure in procedures(seed, &mut rng) {
            site.say(format_args!("{procedure:?} with {settings:?}"));
            perform(site, procedure).await;
            site.expect_right_data().await;
        }
    });
}

#[test]
fn simulated_operators_lose_nothing() {
    summary::simulate("operators", FIXED_SEEDS, branches::OPERATORS, run, drop);
}
