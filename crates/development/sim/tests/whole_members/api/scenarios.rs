//! Situations that are too rare for a few seeds, written out as settings, faults and clients.
//!
//! A seed still chooses what the clients do. Each scenario names a counter that shows its situation, and runs with
//! one seed after another until the counter is high enough. A change that puts the situation out of reach therefore fails.

use std::time::Duration;

use etched_fuzz::Rng;
use etched_settings::Gate;
use etched_system::Budgets;

use super::Goal;
use super::client::Style;
use super::plan::{Action, Auth, ClientSettings, FAR, Fault, Kind, Plan, ProxySettings, Workload};
use super::workloads::generated::Subject;

/// The machine that faults hit, and that most clients use first.
const VICTIM: usize = 1;
const OTHER: usize = 0;

/// The name, the counter, the total that it must reach, and the function that writes the plan.
type Scenario = (&'static str, &'static str, u64, fn(&mut Script));

const SCENARIOS: &[Scenario] = &[
    ("contention", "races", 1, contention),
    ("distant-locks", "calls overtaken by a change of rights", 1, distant_locks),
    ("short-watch-queues", "ShortWatchQueue", 1, short_watch_queues),
    ("repeated-hangs", "logins during a repeated hang", 1, repeated_hangs),
    ("isolated-sessions", "sessions at an isolated member", 1, isolated_sessions),
    ("thawed-candidate", "members frozen without a leader", 1, thawed_candidate),
    ("restart-before-promotion", "PromotionWithLostToken", 1, restart_before_promotion),
    ("all-stop-at-once", "failed transfers", 1, all_stop_at_once),
    ("calls-after-snapshot", "calls before a leader is known", 1, calls_after_snapshot),
    ("refusal-at-isolated-leader", "renewals refused in isolation", 1, refusal_at_isolated_leader),
    ("lock-repeated-elsewhere", "wins with a shared key", 1, lock_repeated_elsewhere),
    ("lock-abandoned-at-turn", "repeated calls abandoned at their turn", 1, lock_abandoned_at_turn),
    ("half-closed-unlocks", "half-closed Unlocks", 1, half_closed_unlocks),
    ("observed-succession", "leaders older than the last value", 1, observed_succession),
    ("tokens-across-snapshot", "tokens kept across a snapshot", 1, tokens_across_snapshot),
    ("unseen-password-change", "grants after an unseen password change", 1, unseen_password_change),
    ("slow-stop", "renewals late in a stop", 1, slow_stop),
    ("renewals-during-stop", "single renewals during a stop", 1, renewals_during_stop),
    ("logins-during-isolation", "calls with a new token redirected", 1, logins_during_isolation),
    ("distant-sessions", "renewals with a new token redirected", 1, distant_sessions),
    ("isolated-watches", "watches moved from an isolated member", 1, isolated_watches),
    ("json-during-exile", "JSON calls that outwait an exile", 1, json_during_exile),
    ("proxy-and-hung-disk", "proxied calls that avoid a hung disk", 1, proxy_and_hung_disk),
    ("proxy-and-denial", "shared watches denied", 2, proxy_and_denial),
    (
        "proxy-and-compacted-watch",
        "progress requests beside a compacted watch",
        8,
        proxy_and_compacted_watch,
    ),
    ("proxy-and-restart", "faults under watches after a compaction", 2, proxy_and_restart),
    ("proxy-and-freeze", "faults under watches after a compaction", 2, proxy_and_freeze),
    ("half-closed-ranges", "large responses after a half-close", 1, half_closed_ranges),
    (
        "lock-repeated-after-restart",
        "keys from before a restart cleaned up",
        2,
        lock_repeated_after_restart,
    ),
    ("sessions-during-hang", "logins redirected from a hung disk", 1, sessions_during_hang),
    ("snapshot-during-stop", "snapshots during a stop", 3, snapshot_during_stop),
    ("elected-during-stop", "repeated transfers during a stop", 8, elected_during_stop),
];

pub(super) fn all() -> Vec<Goal> {
    SCENARIOS.iter().map(|(name, counter, min, _)| (*name, *counter, *min)).collect()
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
    script.force_snapshots();
    let settings = &mut script.plan.settings;
    settings.auth = Auth::Off;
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

/// Clients give up on a Lock, and win at another member while the first one still cleans up.
fn lock_repeated_elsewhere(script: &mut Script) {
    script.plan.settings.auth = Auth::Off;
    script.plan.settings.peer_latency = FAR;
    script.client_settings(Style::Go, 3);
    script.clients(0, 16, Workload::OwnLock);
}

/// Clients repeat their Locks at once, and give up just when the holder releases the lock.
fn lock_abandoned_at_turn(script: &mut Script) {
    script.plan.settings.auth = Auth::Off;
    script.plan.settings.peer_latency = Duration::from_millis(25);
    script.clients(0, 8, Workload::Lock);
    script.clients(10, 8, Workload::Lock);
}

/// Some JSON clients close their side of the connection as soon as they have sent an Unlock.
fn half_closed_unlocks(script: &mut Script) {
    script.clients(0, 10, Workload::OwnLock);
}

/// A leader proclaims a value and resigns, so the next leader's key is older than the last observed value.
fn observed_succession(script: &mut Script) {
    script.clients(0, 2, Workload::Observe);
    script.clients(0, 4, Workload::Campaign);
}

/// Clients log in at a distant member, which later restarts on a snapshot.
fn tokens_across_snapshot(script: &mut Script) {
    script.force_snapshots();
    script.plan.settings.peer_latency = FAR;
    script.clients(0, 1, Workload::Pulse);
    script.clients(0, 6, Workload::Keys);
    script.fault(4, Fault::Isolate, 6);
}

/// The guest's password changes while a follower applies nothing.
fn unseen_password_change(script: &mut Script) {
    script.plan.settings.set_gate(Gate::RedirectClients, false);
    script.lead(OTHER);
    script.clients(8, 32, Workload::Guest);
    script.fault(11, Fault::HangApply, 3);
    script.clients(11, 8, Workload::ChangeRights);
}

/// Stalled connections prolong a stop, while other clients renew their leases at that member.
fn slow_stop(script: &mut Script) {
    script.client_settings(Style::Go, 1);
    script.clients(0, 4, Workload::Watch);
    script.fault(2, Fault::StallConnections, 12);
    script.clients(5, 6, Workload::Lease);
    script.fault(6, Fault::Stop, 10);
}

/// A follower is stopped while it forwards renewals to a distant leader.
fn renewals_during_stop(script: &mut Script) {
    script.plan.settings.auth = Auth::Off;
    script.plan.settings.peer_latency = FAR;
    script.client_settings(Style::Plain, 1);
    script.lead(OTHER);
    script.clients(10, 16, Workload::Lease);
    script.fault(11, Fault::Stop, 2);
}

/// Clients log in at the working members, and bring their new tokens to an isolated one.
fn logins_during_isolation(script: &mut Script) {
    script.plan.settings.set_gate(Gate::RedirectClients, true);
    script.fault(3, Fault::Isolate, 20);
    script.clients(9, 8, Workload::Keys);
}

/// Without `RedirectClients`, sessions with slow logins must still get away from an isolated member.
fn distant_sessions(script: &mut Script) {
    script.plan.settings.set_gate(Gate::RedirectClients, false);
    script.plan.settings.peer_latency = FAR;
    script.client_settings(Style::Go, 2);
    script.lead(VICTIM + 1);
    // A client that waits for a lock makes no other calls, which would change the order of its endpoints.
    script.clients(10, 24, Workload::Lock);
    script.fault(13, Fault::Isolate, 16);
}

/// Watches with progress notifications are at a member when it loses its quorum.
fn isolated_watches(script: &mut Script) {
    script.plan.settings.auth = Auth::Off;
    script.plan.settings.set_gate(Gate::RedirectClients, true);
    script.client_settings(Style::Go, 3);
    script.clients(0, 1, Workload::Pulse);
    script.clients(0, 12, Workload::Watch);
    script.fault(3, Fault::Isolate, 20);
}

/// JSON clients without a deadline call a member that cannot rejoin for longer than the request timeout.
fn json_during_exile(script: &mut Script) {
    script.plan.settings.auth = Auth::Off;
    script.plan.settings.set_gate(Gate::HideUnjoinedMember, false);
    script.client_settings(Style::Json, 1);
    script.fault(3, Fault::Exile, 15);
    script.clients(4, 3, Workload::Keys);
}

/// The proxy's probes find a follower that applies nothing.
fn proxy_and_hung_disk(script: &mut Script) {
    script.plan.settings.set_gate(Gate::RedirectClients, false);
    script.add_proxy();
    script.lead(OTHER);
    script.clients(0, 1, Workload::Pulse);
    script.fault(10, Fault::HangApply, 18);
    script.clients(17, 8, Workload::Keys);
}

/// The server cancels the only watch of one of the proxy's shared streams. A client cannot see whether the proxy has
/// combined its watchers yet, so one denial is not enough.
fn proxy_and_denial(script: &mut Script) {
    script.add_proxy();
    script.clients(0, 1, Workload::Pulse);
    script.clients(0, 6, Workload::GuestWatch);
    script.clients(4, 3, Workload::ChangeRights);
}

/// Some watches begin at a compacted revision, and their clients leave them on the stream.
fn proxy_and_compacted_watch(script: &mut Script) {
    script.add_proxy();
    script.keep_watches_quiet();
    script.clients(5, 2, Workload::Compact);
    script.clients(7, 16, Workload::Watch);
}

/// The proxy's only endpoint restarts. Only the clients' progress requests have moved their watches past the compaction.
fn proxy_and_restart(script: &mut Script) {
    script.add_proxy().endpoints = 1;
    script.keep_watches_quiet();
    script.plan.settings.retention = Duration::from_secs(4);
    script.clients(1, 8, Workload::Watch);
    script.clients(12, 2, Workload::Compact);
    script.add(14, Kind::FaultAt(Fault::Kill, OTHER, Duration::from_secs(1)));
}

/// A member freezes. Only the proxy's own progress requests have moved its watches past the compaction.
fn proxy_and_freeze(script: &mut Script) {
    script.add_proxy();
    script.keep_watches_quiet();
    script.plan.settings.retention = Duration::from_secs(13);
    script.clients(1, 8, Workload::QuietWatch);
    script.clients(19, 2, Workload::Compact);
    script.fault(20, Fault::Freeze, 10);
}

/// Some JSON clients half-close their connections, and then receive more than their sockets hold.
fn half_closed_ranges(script: &mut Script) {
    script.plan.settings.auth = Auth::Off;
    script.plan.settings.large_values = 100;
    script.clients(0, 24, Workload::Keys);
}

/// A single member restarts under waiting Locks. Their clients repeat the calls, and give up later.
fn lock_repeated_after_restart(script: &mut Script) {
    let settings = &mut script.plan.settings;
    settings.auth = Auth::Off;
    settings.size = 1;
    settings.victim = None;
    script.clients(0, 24, Workload::Lock);
    for at in [4, 12, 20] {
        script.add(at, Kind::FaultAt(Fault::Kill, OTHER, Duration::from_millis(300)));
    }
}

/// Without `RedirectClients`, clients log in for their keep-alive streams at a follower that applies nothing.
fn sessions_during_hang(script: &mut Script) {
    script.plan.settings.set_gate(Gate::RedirectClients, false);
    script.client_settings(Style::Go, 3);
    script.lead(OTHER);
    script.clients(0, 1, Workload::Pulse);
    script.fault(10, Fault::HangApply, 22);
    script.clients(21, 24, Workload::Lease);
}

/// A partition ends while the member is stopping, and a snapshot arrives while writes and renewals are waiting.
fn snapshot_during_stop(script: &mut Script) {
    script.force_snapshots();
    script.plan.settings.auth = Auth::Off;
    script.plan.settings.set_gate(Gate::RedirectClients, false);
    script.client_settings(Style::Plain, 1);
    script.clients(0, 1, Workload::Pulse);
    script.clients(0, 8, Workload::Lease);
    script.fault(3, Fault::Isolate, 9);
    script.clients(10, 8, Workload::Keys);
    script.fault(11, Fault::Stop, 2);
}

/// An isolated leader is stopped. After the partition, it wins the next election, because the third member is down.
fn elected_during_stop(script: &mut Script) {
    script.plan.settings.auth = Auth::Off;
    script.client_settings(Style::Plain, 1);
    script.lead(VICTIM);
    script.clients(0, 4, Workload::Keys);
    script.add(3, Kind::FaultAt(Fault::Stop, 2, Duration::from_secs(12)));
    script.fault(5, Fault::Isolate, 3);
    script.fault(6, Fault::Stop, 9);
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

    fn client_settings(&mut self, style: Style, endpoints: usize) {
        self.plan.settings.client_settings = Some(ClientSettings { style, endpoints });
    }

    /// Makes `machine` the leader. The checks count this as a fault until the tenth second.
    fn lead(&mut self, machine: usize) {
        self.add(1, Kind::FaultAt(Fault::MoveLeader, machine, Duration::from_secs(1)));
    }

    /// Makes a member need a snapshot after a short absence.
    fn force_snapshots(&mut self) {
        let settings = &mut self.plan.settings;
        settings.config.snapshot_catch_up_entries = 2;
        settings.set_gate(Gate::KeepLogForAbsentMembers, false);
    }

    /// Sends all gRPC clients through a proxy that knows every member.
    fn add_proxy(&mut self) -> &mut ProxySettings {
        self.plan.settings.proxy.insert(ProxySettings {
            share: 100,
            endpoints: self.plan.settings.size,
            latency: Duration::from_millis(1),
            sync_interval: Duration::ZERO,
            ordering: false,
        })
    }

    /// Keeps the revision rising, while watches get neither events nor periodic progress notifications.
    fn keep_watches_quiet(&mut self) {
        self.plan.settings.auth = Auth::Off;
        self.plan.settings.config.watch_progress_interval = Duration::from_secs(600);
        self.clients(0, 4, Workload::OwnLock);
    }
}

/// Returns the plan of a scenario. It has three members with authentication, unless the scenario changes that.
pub(super) fn plan(name: &str, seed: u64) -> Plan {
    let (.., write) =
        SCENARIOS.iter().find(|scenario| scenario.0 == name).expect("the scenario exists");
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
