//! Situations that are too rare for a few seeds, written out as settings, faults and clients.
//!
//! A seed still chooses the habits of the clients. Each scenario names a counter that shows its situation, and runs with
//! one seed after another until the counter rises. A change that puts the situation out of reach therefore fails.

use std::time::Duration;

use etched_fuzz::Rng;
use etched_member::state::gate::Gate;
use etched_system::Budgets;

use super::plan::{Action, Auth, FAR, Fault, Kind, Plan, Workload};
use super::workloads::generated::Subject;

/// The machine that faults hit, and that most clients use first.
const VICTIM: usize = 1;

/// The name, the counter that must rise, and the function that writes the plan.
type Scenario = (&'static str, &'static str, fn(&mut Script));

const SCENARIOS: [Scenario; 10] = [
    ("contention", "races", contention),
    ("distant-locks", "calls overtaken by a change of rights", distant_locks),
    ("short-watch-queues", "ShortWatchQueue", short_watch_queues),
    ("repeated-hangs", "logins during a repeated hang", repeated_hangs),
    ("isolated-sessions", "sessions at an isolated member", isolated_sessions),
    ("thawed-candidate", "members frozen without a leader", thawed_candidate),
    ("restart-before-promotion", "PromotionWithLostToken", restart_before_promotion),
    ("all-stop-at-once", "failed transfers", all_stop_at_once),
    ("calls-after-snapshot", "calls before a leader is known", calls_after_snapshot),
    ("refusal-at-isolated-leader", "renewals refused in isolation", refusal_at_isolated_leader),
];

/// Returns the name of each scenario, and the counter that must rise.
pub(super) fn all() -> Vec<(&'static str, &'static str)> {
    SCENARIOS.iter().map(|(name, counter, _)| (*name, *counter)).collect()
}

/// Generated requests and races, with users and without faults.
fn contention(script: &mut Script) {
    script.plan.settings.large_values = 10;
    script.clients(0, 3, Workload::Generated);
    for subject in [Subject::Key, Subject::Lease, Subject::User, Subject::User] {
        script.clients(0, 1, Workload::Race(subject));
    }
    script.clients(2, 2, Workload::Compact);
}

/// A login at a distant follower takes longer than a short deadline, and changes of rights force new attempts.
fn distant_locks(script: &mut Script) {
    script.plan.settings.peer_latency = FAR;
    script.clients(0, 3, Workload::Lock);
    script.clients(3, 2, Workload::ChangeRights);
}

/// Slow watchers exhaust the memory for their queues, and a compaction follows.
fn short_watch_queues(script: &mut Script) {
    let settings = &mut script.plan.settings;
    settings.auth = Auth::Off;
    settings.has_bursts = true;
    settings.budgets = Budgets { hard_limit: None, ..Budgets::for_limit(Some(64 << 20)) };
    script.clients(0, 4, Workload::Watch);
    script.clients(2, 1, Workload::Burst);
    script.clients(4, 2, Workload::Compact);
}

/// A member applies entries between two hangs, so it redirects nobody, and each hang can delay a login.
fn repeated_hangs(script: &mut Script) {
    script.plan.settings.set_gate(Gate::RedirectClients, false);
    script.clients(0, 3, Workload::Lease);
    script.fault(3, Fault::HangApply, 7);
    script.clients(3, 3, Workload::Lease);
    script.fault(11, Fault::HangApply, 7);
    script.clients(12, 2, Workload::Lease);
}

/// Clients with passwords renew leases and log in at a member without a quorum, whose peer requests get no response.
fn isolated_sessions(script: &mut Script) {
    script.clients(0, 6, Workload::Lease);
    script.fault(3, Fault::Isolate, 12);
}

/// A member freezes while it campaigns, and may depose the leader when it thaws.
fn thawed_candidate(script: &mut Script) {
    script.clients(0, 1, Workload::Pulse);
    script.fault(3, Fault::Isolate, 3);
    script.fault(6, Fault::Freeze, 12);
}

/// A member forgets the administrator's token while a new member joins, and then becomes the leader.
fn restart_before_promotion(script: &mut Script) {
    script.fault(6, Fault::Replace, 1);
    script.add(7, Kind::FaultAt(Fault::Stop, 0, Duration::from_secs(1)));
    script.add(10, Kind::FaultAt(Fault::MoveLeader, 0, Duration::from_secs(1)));
}

/// The leader stops together with the member that it asks to take over.
fn all_stop_at_once(script: &mut Script) {
    script.clients(0, 1, Workload::Pulse);
    for at in [3, 13] {
        script.fault(at, Fault::StopAll, 5);
    }
}

/// Clients keep calling a member that returns from a partition and needs a snapshot.
fn calls_after_snapshot(script: &mut Script) {
    let settings = &mut script.plan.settings;
    settings.auth = Auth::Off;
    settings.config.snapshot_catch_up_entries = 2;
    settings.set_gate(Gate::KeepLogForAbsentMembers, false);
    settings.set_gate(Gate::RedirectClients, false);
    script.clients(0, 1, Workload::Pulse);
    script.clients(0, 12, Workload::QuietWatch);
    script.fault(3, Fault::Isolate, 12);
    script.clients(12, 4, Workload::Keys);
}

/// Streams without a token reach a leader that has just enabled authentication, and has then been isolated.
fn refusal_at_isolated_leader(script: &mut Script) {
    script.plan.settings.auth = Auth::Later;
    script.fault(1, Fault::MoveLeader, 1);
    script.clients(9, 12, Workload::Lease);
    script.clients(11, 1, Workload::EnableAuth);
    script.fault(12, Fault::Isolate, 12);
}

/// A plan that is being written. Times are in seconds.
struct Script {
    plan: Plan,
    rng: Rng,
}

impl Script {
    fn add(&mut self, at: u64, kind: Kind) {
        let seed = self.rng.next_u64();
        self.plan.actions.push(Action { at: Duration::from_secs(at), kind, seed });
    }

    fn clients(&mut self, at: u64, count: usize, workload: Workload) {
        (0..count).for_each(|_| self.add(at, Kind::Workload(workload)));
    }

    fn fault(&mut self, at: u64, fault: Fault, time: u64) {
        self.plan.settings.faults.push(fault);
        self.add(at, Kind::FaultAt(fault, VICTIM, Duration::from_secs(time)));
    }
}

/// Returns the plan of a scenario. It has three members with authentication, unless the scenario changes that.
pub(super) fn plan(name: &str, seed: u64) -> Plan {
    let (.., write) = SCENARIOS.iter().find(|it| it.0 == name).expect("a known scenario");
    let mut settings = Plan::new(seed).settings;
    settings.size = 3;
    settings.auth = Auth::On;
    settings.victim = Some(VICTIM);
    settings.proxy = None;
    settings.has_bursts = false;
    settings.retention = Duration::ZERO;
    settings.peer_latency = Duration::from_millis(5);
    settings.faults.clear();
    let mut script = Script { plan: Plan { settings, actions: Vec::new() }, rng: Rng::new(seed) };
    write(&mut script);
    script.plan
}
