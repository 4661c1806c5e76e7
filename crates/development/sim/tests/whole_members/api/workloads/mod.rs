//! What clients do, and what they check in the responses.

pub(super) mod admin;
pub(super) mod generated;
mod guest;
mod inspect;
pub(super) mod keys;
mod leases;
mod locks;
pub(super) mod members;
mod observe;
mod watcher;
mod watches;

use std::rc::Rc;

use etched_fuzz::Rng;

use super::client::{APP, Client};
use super::history::GUEST;
use super::plan::Workload;
use super::world::World;

pub(super) async fn run(world: &Rc<World>, workload: Workload, rng: &mut Rng) {
    match workload {
        Workload::Keys => keys::run(world, rng).await,
        Workload::Generated => generated::run(world, rng).await,
        Workload::Race(subject) => generated::race(world, subject, rng).await,
        Workload::Pulse => keys::pulse(world, rng).await,
        Workload::Watch => watches::run(&Client::grpc(world, APP, rng), rng).await,
        Workload::QuietWatch => watches::run_quiet(&Client::grpc(world, APP, rng), rng).await,
        Workload::Lease => leases::run(world, rng).await,
        Workload::Lock => locks::run(world, locks::Contest::Lock, rng).await,
        Workload::OwnLock => locks::run_alone(world, rng).await,
        Workload::Campaign => locks::run(world, locks::Contest::Election, rng).await,
        Workload::Observe => observe::run(world, rng).await,
        Workload::Guest => guest::run(world, rng).await,
        Workload::GuestWatch => watches::run(&Client::grpc(world, GUEST, rng), rng).await,
        Workload::ChangeRights => admin::change_rights(world, rng).await,
        Workload::EnableAuth => admin::enable_auth(world, rng).await,
        Workload::Compact => admin::compact(world, rng).await,
        Workload::Defragment => admin::defragment(world, rng).await,
        Workload::Burst => keys::burst(world, rng).await,
        Workload::Inspect => inspect::run(world, rng).await,
        Workload::ChangeRole => admin::change_role(world, rng).await,
        Workload::AddLearner => members::add_learner(world, rng).await,
    }
}
