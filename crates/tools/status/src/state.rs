//! Determines a member's state from its responses, falling back to what the other members report about it.

use etched_conditions::{Impairment, WaitReason};

use crate::cluster::{Cluster, LinkFault, Member};
use crate::probe::{Failure, HANG};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State<'c> {
    /// A linearizable read succeeded, or the member is a learner that has caught up.
    Serving,
    /// The member responds and shows no fault, but no read has proved that it is serving.
    Running,
    /// The member does not respond to this process, but its peers report no fault.
    Unseen,
    TlsFails,
    /// The member does not respond to this process in time, but its peers receive its messages.
    Slow,
    /// The member's client port accepts connections and has never responded, but its peers receive its messages.
    Silent,
    CatchingUp,
    /// No member knows of a leader.
    NoLeader,
    CutOff,
    Stalled,
    DiskHangs,
    NotStarted,
    Down,
    Hangs,
    Repairing,
    /// The member is in standby. Holds the `reason` label of its state metric.
    Waiting(&'c str),
}

impl<'c> State<'c> {
    pub(crate) fn new(cluster: &'c Cluster, member: &Member) -> Self {
        if member.responds() {
            Self::from_responses(cluster, member)
        } else {
            Self::from_witnesses(cluster, member)
        }
    }

    fn from_responses(cluster: &Cluster, member: &Member) -> Self {
        let probe = &member.probe;
        let (phase, _) = probe.phase();
        let is_impaired = phase == "impaired";
        let impairment = probe.impairment();
        let is_stuck = probe.span() >= HANG && probe.has_stuck_proposals();
        let earlier = cluster.responding().filter_map(|other| other.probe.first_applied).max();
        // A successful read is better evidence than indexes, which were sampled at different times.
        let is_behind =
            probe.status.is_some() && !probe.reads.succeed() && probe.applied() < earlier;
        let is_cut_off = cluster.leader().is_some_and(|leader| {
            leader != member.id() && cluster.link_fault(member, leader).is_some()
        });
        if probe.write_pending_seconds() >= HANG.as_secs_f64() {
            Self::DiskHangs
        } else if probe.has_leader() == Some(false) {
            if cluster.leader().is_some() { Self::CutOff } else { Self::NoLeader }
        } else if is_receiving_snapshot(cluster, member)
            || matches!(phase, "starting" | "catching_up")
        {
            Self::CatchingUp
        } else if is_cut_off && !probe.reads.succeed() || impairment == Some(Impairment::CutOff) {
            Self::CutOff
        } else if is_behind && probe.applied() > probe.first_applied
            || matches!(impairment, Some(Impairment::Unpublished | Impairment::Recovering))
        {
            Self::CatchingUp
        } else if probe.reads.fail()
            || is_stuck
            || is_behind && probe.age >= HANG
            || is_impaired && impairment != Some(Impairment::NoLeader)
        {
            Self::Stalled
        } else if probe.reads.succeed()
            || member.listed.is_learner && probe.status.is_some() && !is_behind
        {
            Self::Serving
        } else {
            Self::Running
        }
    }

    fn from_witnesses(cluster: &'c Cluster, member: &Member) -> Self {
        let id = member.id();
        let probe = &member.probe;
        let faults = cluster.faults_towards(id);
        let is_heard = cluster.witnesses(id).any(|other| other.probe.hears(id));
        let has_exited = faults.contains(&LinkFault::Refused);
        let reported = |name| cluster.reported(name, "peer", id).filter(|_| !has_exited);
        let wait_reason = reported("etched_peer_waiting").map(|sample| sample.label("reason"));
        let needs_peers =
            wait_reason.and_then(WaitReason::from_name) == Some(WaitReason::NeedsPeers);
        let is_repairing = reported("etched_peer_repair_in_progress").is_some();
        let is_linked =
            is_heard && !has_exited || faults.is_empty() && cluster.witnesses(id).next().is_some();
        // If there is no leader, the only member that reports on this member may itself be partitioned.
        let is_doubtful = probe.url.is_empty()
            && cluster.leader().is_none()
            && cluster.stray_endpoints().next().is_none();
        // The client may simply lack TLS options, for example when it uses a plaintext port on loopback.
        let has_tls_options =
            cluster.probes.iter().any(|probe| probe.is_given && probe.is_secure());
        // If no other member's metrics are available, a refused connection may only mean that the port is unreachable
        // from here. That explanation is ruled out only if the cluster has no leader, or if the user specified the
        // endpoint and the member is not the leader.
        let is_unconfirmed = cluster.witnesses(id).next().is_none()
            && cluster.leader().is_some_and(|leader| leader == id || !probe.is_given);
        match (&probe.failure, wait_reason) {
            _ if needs_peers && is_repairing && cluster.leader().is_some() => Self::Repairing,
            (_, Some(reason)) => Self::Waiting(reason),
            _ if is_repairing => Self::Repairing,
            // A forwarded port with no server behind it also aborts the handshake.
            (Some(Failure::Tls(_)), _) if !has_exited && has_tls_options => Self::TlsFails,
            _ if is_receiving_snapshot(cluster, member) => Self::CatchingUp,
            _ if cluster.is_listed && member.listed.client_urls.is_empty() => {
                if is_heard {
                    Self::CatchingUp
                } else {
                    Self::NotStarted
                }
            }
            // Behind mapped ports or a tunnel, connections to a healthy member's advertised URL are refused too.
            (Some(Failure::Refused), _) if is_linked || is_unconfirmed => Self::Unseen,
            // The member is running, because its separate HTTP port responds.
            (Some(_), _) if probe.serves_metrics() => Self::Unseen,
            (Some(Failure::Refused), _) => Self::Down,
            _ if has_exited => Self::Down,
            (None, _) if !probe.url.is_empty() && probe.age < HANG => Self::Unseen,
            (None, _)
                if probe.is_connected
                    && is_heard
                    && probe.scrape().is_none()
                    && cluster.leader() != Some(id) =>
            {
                Self::Silent
            }
            (None, _) if probe.is_connected && is_heard => Self::Slow,
            _ if is_heard || is_doubtful => Self::Unseen,
            // The links provide no evidence here: without a leader they carry no heartbeats, and etcd stays connected
            // to a frozen member.
            (None, _) if (probe.is_connected || probe.is_given) && cluster.leader().is_none() => {
                Self::Hangs
            }
            _ if faults.is_empty() => Self::Unseen,
            (None, _) if !probe.url.is_empty() => Self::Hangs,
            _ => Self::Down,
        }
    }

    /// Whether the member definitely cannot acknowledge entries, regardless of the state of the other members.
    pub(crate) fn is_unavailable(self) -> bool {
        matches!(
            self,
            Self::DiskHangs
                | Self::NotStarted
                | Self::Down
                | Self::Hangs
                | Self::Repairing
                | Self::Waiting(_)
        )
    }

    /// Whether it is unknown if the member participates in raft.
    pub(crate) fn is_unknown(self) -> bool {
        matches!(self, Self::Running | Self::Unseen | Self::Slow | Self::Silent | Self::TlsFails)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Running => "running",
            Self::Unseen => "unknown",
            Self::TlsFails => "TLS fails",
            Self::Slow => "slow",
            Self::Silent => "silent",
            Self::CatchingUp => "catching up",
            Self::NoLeader => "no leader",
            Self::CutOff => "cut off",
            Self::Stalled => "stalled",
            Self::DiskHangs => "disk hangs",
            Self::NotStarted => "not started",
            Self::Down => "down",
            Self::Hangs => "no answer",
            Self::Repairing => "repairing",
            Self::Waiting(_) => "waiting",
        }
    }
}

/// Whether a snapshot is being sent to the member. A working link is also required, because a transfer to a vanished
/// member counts as in flight until it times out.
pub(crate) fn is_receiving_snapshot(cluster: &Cluster, member: &Member) -> bool {
    cluster.reported("etcd_network_snapshot_send_inflights_total", "To", member.id()).is_some()
        && cluster
            .witnesses(member.id())
            .any(|other| cluster.link_fault(other, member.id()).is_none())
}
