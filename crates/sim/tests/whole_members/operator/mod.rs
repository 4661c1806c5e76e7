//! Seeded tests in which an operator performs routine procedures on a simulated cluster, in any order of members and
//! with common mistakes.
//!
//! Members run all their background tasks and go through the standby phase at startup, so they compare data, repair
//! themselves and join the cluster as they do in the real server. After each procedure, all members must serve the
//! right data. The `clients` module checks every acknowledged write along the way.

mod clients;
pub(crate) mod network;
mod procedures;
pub(crate) mod process;
pub(crate) mod site;

use etched_fuzz::Rng;
use tokio::task::LocalSet;

use crate::cluster::with_clock;
use crate::exemptions;
use procedures::{PROCEDURES, Procedure, perform};
use site::Site;

/// The number of seeds in every test run. Each procedure is the first procedure of two seeds: one with `AutoJoin` and
/// one without.
const FIXED_SEEDS: u64 = 2 * PROCEDURES.len() as u64;
/// Additional seeds for cases that are too rare for the first seeds to reach.
const REGRESSION_SEEDS: &[u64] = &[
    // One of five members is restored. The first peer that the last three ask has joined, but has no log yet.
    1_798_891_905_233_522_402,
    // A member whose flags name no peer is removed and wiped.
    1_798_892_272_932_221_943,
    // A rolling restore begins with a member that `AutoJoin` has replaced before.
    1_798_892_758_723_806_279,
    // A member diverges soon after a restart of all members, with 150 ms between them.
    1_798_893_630_138_509_532,
    // The same snapshot is restored twice with the same token.
    1_798_897_998_901_909_200,
];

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
    chosen
}

fn run(seed: u64) -> exemptions::Counts {
    let script = async {
        let mut site = Site::new(seed).await;
        for procedure in procedures(seed, &mut site.rng) {
            println!("ETCHED_SEED={seed}: {procedure:?}");
            perform(&mut site, procedure).await;
            site.expect_right_data().await;
        }
    };
    with_clock(|runtime| LocalSet::new().block_on(runtime, script));
    exemptions::take()
}

#[test]
fn simulated_operators_lose_nothing() {
    let mut usage = exemptions::Usage::default();
    for seed in crate::seeds::selected(FIXED_SEEDS, REGRESSION_SEEDS) {
        let ended = std::thread::spawn(move || run(seed)).join();
        usage.add(&ended.unwrap_or_else(|_| panic!("ETCHED_SEED={seed} fails")));
    }
    print!("{}", usage.summary());
    usage.check();
}
