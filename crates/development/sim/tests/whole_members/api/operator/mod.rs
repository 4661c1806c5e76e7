//! The profile in which an operator performs routine procedures, in any order of members and with common mistakes.
//!
//! The operator sends its commands through the API, and changes flags and volumes between processes. After each
//! procedure, all members must serve the right data. Restores and mistakes create several logs, which the model cannot
//! follow, so [`writers`] checks every acknowledged write instead.

mod procedures;
mod restores;
pub(super) mod scenarios;
mod site;
mod writers;

use std::rc::Rc;
use std::time::Duration;

use etched_fuzz::Rng;
use etched_settings::Gate;

use super::plan::{Action, Auth, FAR, Kind, Plan};
use super::world::World;
pub(super) use procedures::Procedure;
use procedures::{PROCEDURES, perform};
use site::Site;

/// The number of seeds in every test run. Each procedure is the first procedure of two seeds: one with `AutoJoin` and
/// one without.
pub(super) const FIXED_SEEDS: u64 = 2 * PROCEDURES.len() as u64;
/// The fixed seeds end after this many procedures, which keeps every test run short.
const FIXED_PROCEDURES_MAX: usize = 3;

/// What an operator meets between its steps.
#[derive(Debug, Clone, Copy)]
pub(super) struct OperatorSettings {
    has_partitions: bool,
}

/// The settings that matter most to procedures. The seed chooses all others as it does for clients.
#[derive(Debug, Clone, Copy)]
struct Setup {
    size: usize,
    auto_join: bool,
    /// The one-way latency between machines.
    latency: Duration,
    catch_up_entries: usize,
    has_partitions: bool,
    has_users: bool,
}

impl Setup {
    fn plan(self, seed: u64, procedures: &[Procedure]) -> Plan {
        let mut settings = Plan::new(seed).widen().settings;
        settings.size = self.size;
        settings.auth = if self.has_users { Auth::On } else { Auth::Off };
        settings.peer_latency = self.latency;
        settings.config.snapshot_catch_up_entries = self.catch_up_entries;
        settings.set_gate(Gate::AutoJoin, self.auto_join);
        settings.operator = Some(OperatorSettings { has_partitions: self.has_partitions });
        let mut rng = Rng::new(seed.rotate_left(16));
        let action = |procedure: &Procedure| Action {
            at: Duration::ZERO,
            kind: Kind::Procedure(*procedure),
            seed: rng.next_u64(),
        };
        Plan { settings, actions: procedures.iter().map(action).collect() }
    }
}

pub(super) fn plan(seed: u64) -> Plan {
    let mut rng = Rng::new(seed.rotate_left(48));
    let near = Duration::from_millis(1);
    let setup = Setup {
        size: rng.pick(&[3, 3, 3, 5]),
        auto_join: seed % 2 == 1,
        latency: rng.pick(&[near, near, FAR]),
        catch_up_entries: rng.pick(&[5, 5000]),
        has_partitions: rng.chance(50),
        has_users: rng.chance(30),
    };
    setup.plan(seed, &procedures(seed, &mut rng))
}

/// Picks two to five procedures, because some faults need a trace that an earlier one has left, such as a replaced id.
fn procedures(seed: u64, rng: &mut Rng) -> Vec<Procedure> {
    let first = PROCEDURES[(seed / 2) as usize % PROCEDURES.len()];
    let mut chosen = vec![first, rng.pick(&PROCEDURES)];
    for _ in 0..rng.pick(&[0, 1, 3]) {
        let next = rng.pick(&PROCEDURES);
        // More repetitions could exceed the limit of five automatic replacements a day.
        if !chosen.contains(&next) {
            chosen.push(next);
        }
    }
    if seed <= FIXED_SEEDS {
        chosen.truncate(FIXED_PROCEDURES_MAX);
    }
    chosen
}

/// Starts a cluster, and performs the procedures on it.
pub(super) async fn play(world: &Rc<World>, actions: &[Action]) {
    let site = &mut Site::new(world).await;
    for action in actions {
        let Kind::Procedure(procedure) = action.kind else { unreachable!("{action:?}") };
        site.log(format_args!("{procedure:?}"));
        site.rng = Rng::new(action.seed);
        Box::pin(perform(site, procedure)).await;
        site.check_data().await;
        world.count("procedures", 1);
    }
    site.check_service().await;
}
