//! What a seed chooses: the settings of the cluster, and a list of actions.
//!
//! Each seed leaves out some kinds of actions and prefers others, so that rare combinations become common in some runs.
//! Each action has its own seed and ends by itself, so any subset is a valid run. That allows shrinking.

use std::time::Duration;

use etched_authentication::AuthConfig;
use etched_fuzz::Rng;
use etched_settings::{Config, Gate};
use etched_system::Budgets;

use super::client::Style;
use super::operator::{self, Procedure};
use super::workloads::generated::Subject;

/// Actions begin within this time, and clients stop starting new work at its end.
pub(super) const LENGTH: Duration = Duration::from_secs(30);
/// Members in different regions have a round trip of twice this time.
pub(super) const FAR: Duration = Duration::from_millis(75);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Workload {
    Keys,
    /// Sends requests that are generated from the schema.
    Generated,
    /// Calls all members at once.
    Race(Subject),
    /// Writes about once a second for the whole run, and may compact periodically.
    Pulse,
    Watch,
    /// Watches keys that never change, from the start of the run.
    QuietWatch,
    Lease,
    Lock,
    /// Takes and releases a lock that no other client wants.
    OwnLock,
    Campaign,
    Observe,
    /// A user whose rights the administrator changes.
    Guest,
    GuestWatch,
    ChangeRights,
    EnableAuth,
    Compact,
    Defragment,
    /// Writes large values without a pause.
    Burst,
    /// Asks members about their state.
    Inspect,
    ChangeRole,
    AddLearner,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    /// Loses unsynced data, and leaves the clients' connections silent.
    PowerCut,
    /// The disk fails at one of its next operations.
    CrashSoon,
    Stop,
    StopAll,
    Freeze,
    Isolate,
    /// The member restarts, and cannot reach the peer ports of the others.
    Exile,
    /// One member cannot reach one other member.
    CutLink,
    SlowDisk,
    HangLog,
    HangApply,
    StallConnections,
    ResetConnections,
    MoveLeader,
    KillProxy,
    /// The administrator adds a voter that never starts, and removes it later.
    AddVoter,
    /// The administrator removes the member, and adds one with an empty data directory in its place.
    Replace,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    Workload(Workload),
    Fault(Fault),
    /// A fault of a scenario, with its machine and its duration.
    FaultAt(Fault, usize, Duration),
    /// Begins when the previous procedure has ended.
    Procedure(Procedure),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Action {
    pub(super) at: Duration,
    pub(super) kind: Kind,
    /// The seed for the action's random details.
    pub(super) seed: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Auth {
    Off,
    /// Users exist, and an action may enable authentication.
    Later,
    On,
}

/// The subject that most clients of a run deal with. Many bugs need several such clients at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Focus {
    Calls,
    Watches,
    Leases,
    Locks,
    Rights,
}

pub(super) struct Settings {
    pub(super) seed: u64,
    pub(super) size: usize,
    pub(super) config: Config,
    pub(super) budgets: Budgets,
    pub(super) catch_up: etched_watch::Budget,
    pub(super) auth: Auth,
    pub(super) peer_latency: Duration,
    /// The usual delay before the WAL and apply threads start their work.
    pub(super) thread_delay: Duration,
    /// How long a job waits for a pool thread, and how long its result then waits for the network thread.
    pub(super) pool_delay: Duration,
    /// The percentage of values that need a memory permit.
    pub(super) large_values: u64,
    /// If set, all faults aim at this machine, and most clients have it as their first endpoint.
    pub(super) victim: Option<usize>,
    /// The kinds of faults that may occur.
    pub(super) faults: Vec<Fault>,
    pub(super) fault_count: usize,
    pub(super) focus: Focus,
    pub(super) has_bursts: bool,
    /// Compactions spare the revisions of this last period.
    pub(super) retention: Duration,
    pub(super) proxy: Option<ProxySettings>,
    /// A scenario can give all clients the same habits.
    pub(super) client_settings: Option<ClientSettings>,
    /// If set, the actions are an operator's procedures.
    pub(super) operator: Option<operator::OperatorSettings>,
}

/// Such a client has the victim as its first endpoint, sets no deadline and does not require a leader.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClientSettings {
    pub(super) style: Style,
    pub(super) endpoints: usize,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ProxySettings {
    /// The percentage of gRPC clients that use the proxy.
    pub(super) share: u64,
    /// How many members it knows at its start.
    pub(super) endpoints: usize,
    pub(super) latency: Duration,
    pub(super) sync_interval: Duration,
    pub(super) ordering: bool,
}

impl Settings {
    pub(super) fn set_gate(&mut self, gate: Gate, is_enabled: bool) {
        self.config.gates.set(gate, is_enabled);
    }
}

pub(super) struct Plan {
    pub(super) settings: Settings,
    pub(super) actions: Vec<Action>,
}

impl Plan {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let settings = settings(seed, &mut rng);
        let mut actions = faults(&settings, &mut rng);
        actions.extend(schedule(workloads(&settings, &mut rng), &actions, &mut rng));
        actions.sort_by_key(|action| action.at);
        Self { settings, actions }
    }

    /// Adds generated requests and races, and varies the server's thresholds.
    pub(super) fn widen(mut self) -> Self {
        let rng = &mut Rng::new(self.settings.seed.rotate_left(32));
        vary_thresholds(&mut self.settings, rng);
        let added = schedule(generated_workloads(&self.settings, rng), &self.actions, rng);
        self.actions.extend(added);
        self.actions.sort_by_key(|action| action.at);
        self
    }
}

/// Gives each workload a start time, usually close to a fault among `actions`.
fn schedule(workloads: Vec<Workload>, actions: &[Action], rng: &mut Rng) -> Vec<Action> {
    let faults = actions.iter().filter(|action| matches!(action.kind, Kind::Fault(_)));
    let fault_times: Vec<Duration> = faults.map(|action| action.at).collect();
    let action = |workload| {
        let at = match !fault_times.is_empty() && rng.chance(80) {
            _ if matches!(workload, Workload::Pulse | Workload::QuietWatch) => {
                below(rng, Duration::from_secs(1))
            }
            true => near_fault(workload, rng.pick(&fault_times), rng),
            false => below(rng, LENGTH * 2 / 3),
        };
        Action { at, kind: Kind::Workload(workload), seed: rng.next_u64() }
    };
    workloads.into_iter().map(action).collect()
}

/// Picks a start time close to a fault, because most bugs need a client that is busy when a fault begins, or a command
/// that a faulty member misses.
fn near_fault(workload: Workload, fault: Duration, rng: &mut Rng) -> Duration {
    let distance = millis(rng, &[300, 1000, 3000]);
    match workload {
        Workload::ChangeRights | Workload::EnableAuth | Workload::Compact => {
            fault + below(rng, distance)
        }
        Workload::Watch if rng.chance(50) => below(rng, distance),
        _ if rng.chance(25) => below(rng, fault),
        // Such a client logs in and connects while the fault lasts.
        _ if rng.chance(25) => fault + below(rng, Duration::from_secs(8)),
        _ => fault - below(rng, distance),
    }
}

/// A random time below `limit`, in whole milliseconds.
pub(super) fn below(rng: &mut Rng, limit: Duration) -> Duration {
    Duration::from_millis(rng.below_u64(limit.as_millis().max(1) as u64))
}

/// One of these numbers of milliseconds.
pub(super) fn millis(rng: &mut Rng, choices: &[u64]) -> Duration {
    Duration::from_millis(rng.pick(choices))
}

fn settings(seed: u64, rng: &mut Rng) -> Settings {
    let tiny = Budgets {
        hard_limit: None,
        requests: rng.pick(&[100 << 10, 1 << 20]),
        responses: rng.pick(&[100 << 10, 1 << 20]),
        ..Budgets::for_limit(Some(rng.pick(&[1 << 20, 64 << 20])))
    };
    let focus = rng.pick(&[
        Focus::Calls,
        Focus::Watches,
        Focus::Watches,
        Focus::Leases,
        Focus::Locks,
        Focus::Locks,
        Focus::Rights,
    ]);
    // A single member handles locks differently from a cluster.
    let is_single = rng.chance(if focus == Focus::Locks { 25 } else { 6 });
    let size = if is_single {
        1
    } else if rng.chance(5) {
        5
    } else {
        3
    };
    let auth = rng.pick(&[Auth::Off, Auth::Off, Auth::Later, Auth::On, Auth::On]);
    let victim = (size > 1 && rng.chance(65)).then(|| rng.below(size));
    let proxy = rng.chance(if focus == Focus::Watches { 65 } else { 25 }).then(|| ProxySettings {
        share: rng.pick(&[40, 90]),
        endpoints: rng.pick(&[1, 2, size, size, size]).min(size),
        latency: millis(rng, &[0, 1, 8]),
        sync_interval: millis(rng, &[0, 0, 4000, 8000]),
        ordering: rng.chance(30),
    });
    Settings {
        seed,
        size,
        config: config(rng),
        budgets: rng.pick(&[Budgets::default(), tiny]),
        catch_up: etched_watch::Budget { records: rng.pick(&[20, 10_000]), ..Default::default() },
        auth: if focus == Focus::Rights && auth == Auth::Off { Auth::On } else { auth },
        peer_latency: if rng.chance(10) { FAR } else { millis(rng, &[1, 5, 25]) },
        thread_delay: millis(rng, &[0, 1, 4]),
        pool_delay: millis(rng, &[0, 1, 5]),
        large_values: rng.pick(&[0, 0, 3, 30]),
        victim,
        faults: fault_kinds(victim.is_some() && rng.chance(40), proxy.is_some(), focus, rng),
        // Most promises about time hold only during a single fault.
        fault_count: rng.pick(&[1, 1, 1, 1, 1, 2, 3, 5, 8]),
        focus,
        retention: match focus {
            Focus::Watches => millis(rng, &[0, 4000, 14_000]),
            _ => millis(rng, &[0, 0, 0, 4000]),
        },
        has_bursts: focus == Focus::Watches && rng.chance(25),
        proxy,
        client_settings: None,
        operator: None,
    }
}

fn config(rng: &mut Rng) -> Config {
    let gates = [
        (Gate::RedirectClients, 60),
        (Gate::FastFailover, 75),
        (Gate::EagerWatchProgress, 75),
        (Gate::HideUnjoinedMember, 75),
        (Gate::KeepLogForAbsentMembers, 25),
        (Gate::LeaseCheckpoint, 30),
        (Gate::ReplaceUselessLeader, 75),
        (Gate::StopGRPCServiceOnDefrag, 30),
    ];
    Config {
        gates: gates.map(|(gate, percent)| (gate, rng.chance(percent))).into(),
        snapshot_catch_up_entries: rng.pick(&[2, 5, 20, 5000]),
        lease_checkpoint_interval: Duration::from_secs(3),
        watch_progress_interval: millis(rng, &[700, 600_000]),
        auth: AuthConfig { bcrypt_cost: 4, ..AuthConfig::default() },
        max_request_bytes: 256 << 10,
        cache_bytes: 1 << 20,
        log_segment_bytes: 256 << 10,
        checkpoint_log_bytes: rng.pick(&[20_000, 1 << 20]),
        commit_bytes: rng.pick(&[5000, 1 << 20]),
        log_beside: false,
        ..etched_member::testing::config()
    }
}

/// The data of a run are small, so small thresholds reach the code for large data.
fn vary_thresholds(settings: &mut Settings, rng: &mut Rng) {
    let Settings { config, budgets, catch_up, .. } = settings;
    config.max_txn_ops = rng.pick(&[6, config.max_txn_ops]);
    config.compaction_batch = rng.pick(&[1, config.compaction_batch, 1000]);
    config.compaction_pause = millis(rng, &[0, 10]);
    config.log_segment_bytes = rng.pick(&[16 << 10, config.log_segment_bytes]);
    config.cache_bytes = rng.pick(&[64 << 10, config.cache_bytes]);
    budgets.unstored = rng.pick(&[1 << 20, budgets.unstored]).min(budgets.unstored);
    catch_up.watchers = rng.pick(&[1, catch_up.watchers]);
    catch_up.bytes = rng.pick(&[4 << 10, catch_up.bytes]);
    catch_up.sent = rng.pick(&[4 << 10, catch_up.sent]);
}

/// With `is_mild`, no fault is silent or hits several machines. If all faults hit one machine, Go clients with several
/// endpoints must then keep their leases.
fn fault_kinds(is_mild: bool, has_proxy: bool, focus: Focus, rng: &mut Rng) -> Vec<Fault> {
    use Fault::*;
    let mut kinds = vec![Kill, Stop, Stop, Stop, Isolate, Isolate, Isolate, Isolate, Exile, Exile];
    kinds.extend([SlowDisk, HangLog, HangApply, HangApply, ResetConnections, MoveLeader]);
    if !is_mild {
        kinds.extend([PowerCut, CrashSoon, StopAll, Freeze, Freeze, Freeze, CutLink]);
        kinds.extend([StallConnections, AddVoter, Replace]);
        kinds.extend(if has_proxy {
            &[KillProxy, StallConnections, Freeze, Freeze][..]
        } else {
            &[]
        });
    }
    // Each subject has faults that matter most to it.
    let relevant: &[Fault] = match focus {
        Focus::Rights => &[HangApply],
        Focus::Locks if is_mild => &[Kill, Isolate, HangApply],
        Focus::Locks => &[Kill, Isolate, HangApply, Freeze],
        Focus::Watches | Focus::Leases if has_proxy && !is_mild => &[Freeze, Isolate],
        _ => &[],
    };
    kinds.extend(relevant.iter().cycle().take(16));
    (0..rng.pick(&[1, 2, 3, 8])).map(|_| rng.pick(&kinds)).collect()
}

fn faults(settings: &Settings, rng: &mut Rng) -> Vec<Action> {
    // A fault must also hit clients that have been connected for longer than the compactions look back.
    let earliest = Duration::from_secs(3) + settings.retention;
    let fault = |_| Action {
        at: earliest + below(rng, LENGTH * 7 / 10 - earliest),
        kind: Kind::Fault(rng.pick(&settings.faults)),
        seed: rng.next_u64(),
    };
    (0..settings.fault_count).map(fault).collect()
}

fn generated_workloads(settings: &Settings, rng: &mut Rng) -> Vec<Workload> {
    let percent = |focus| if settings.focus == focus { 80 } else { 15 };
    let has_users = u64::from(settings.auth != Auth::Off);
    let chances = [
        (Workload::Generated, 70),
        (Workload::Generated, percent(Focus::Calls)),
        (Workload::Generated, percent(Focus::Rights)),
        (Workload::Race(Subject::Key), percent(Focus::Calls)),
        (Workload::Race(Subject::Lease), percent(Focus::Leases)),
        (Workload::Race(Subject::User), percent(Focus::Rights) * has_users),
    ];
    chances.into_iter().filter(|(_, percent)| rng.chance(*percent)).map(|choice| choice.0).collect()
}

fn workloads(settings: &Settings, rng: &mut Rng) -> Vec<Workload> {
    use Workload::*;
    let in_focus =
        |focus, many: &'static [usize], few| if settings.focus == focus { many } else { few };
    let mut counts: Vec<(Workload, &[usize])> = vec![
        (Keys, in_focus(Focus::Calls, &[4, 7], in_focus(Focus::Watches, &[1, 2], &[1, 1, 2]))),
        (Pulse, in_focus(Focus::Watches, &[1], in_focus(Focus::Locks, &[0, 1], &[0, 0, 1]))),
        (Watch, in_focus(Focus::Watches, &[4, 8], &[0, 0, 1])),
        (QuietWatch, in_focus(Focus::Watches, &[0, 2, 4], &[0])),
        (Lease, in_focus(Focus::Leases, &[5, 9], in_focus(Focus::Watches, &[0, 3, 3], &[0, 0, 2]))),
        (Lock, in_focus(Focus::Locks, &[5, 8], &[0, 0, 0, 3])),
        (OwnLock, in_focus(Focus::Locks, &[0, 3, 6], &[0])),
        (Compact, in_focus(Focus::Watches, &[2, 6], &[0, 1, 3])),
        (Inspect, in_focus(Focus::Calls, &[2, 5], &[0, 0, 1])),
        (Defragment, &[0, 0, 0, 2]),
        (Burst, if settings.has_bursts { &[1, 2] } else { &[0] }),
        (AddLearner, &[0, 0, 1, 2]),
    ];
    if rng.chance(if settings.focus == Focus::Locks { 35 } else { 5 }) {
        counts.extend([(Campaign, &[2, 4][..]), (Observe, &[1])]);
    }
    if settings.auth != Auth::Off {
        counts.push((Guest, in_focus(Focus::Rights, &[5, 8], &[0, 1])));
        counts.push((ChangeRights, in_focus(Focus::Rights, &[3, 8], &[0, 2])));
        counts.push((GuestWatch, in_focus(Focus::Rights, &[1, 2], &[0])));
        counts.push((ChangeRole, &[0, 0, 0, 1]));
    }
    if settings.auth != Auth::Off && settings.focus == Focus::Watches {
        counts.extend([(GuestWatch, &[1, 3][..]), (ChangeRights, &[2])]);
    }
    if settings.auth == Auth::Later {
        counts.push((EnableAuth, &[1]));
    }
    counts.into_iter().flat_map(|(workload, counts)| vec![workload; rng.pick(counts)]).collect()
}
