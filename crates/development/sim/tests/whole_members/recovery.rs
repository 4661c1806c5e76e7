//! The second kind of check: after any faults, everything is healed and the cluster must recover within one generous
//! limit. If it has lost its quorum in the documented way, the documented remedy must work instead.

use std::sync::Arc;
use std::time::Duration;

use etched_fuzz::Rng;
use etched_proto::etcdserverpb::alarm_request::AlarmAction;
use etched_proto::etcdserverpb::{self as pb, InternalRaftRequest};
use etched_sim::network::FaultRates;

use crate::cluster::{Cluster, is_voter};
use crate::exemptions::Exemption;
use crate::host::Running;
use crate::world::World;
use crate::{requests, state};

/// How many election timeouts a healed cluster may take to recover, in addition to the time that its leases need to
/// expire.
const RECOVERY_ELECTIONS: u32 = 60;

/// The state of a cluster after all faults are healed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(crate) enum Recovery {
    Complete,
    /// A leader crashed after it had stored its own removal, and the other voters need its vote to learn of that
    /// removal. As in etcd, the member refuses to start and the cluster stays without a leader. See decision 0074.
    QuorumLost,
}

/// The time within which anything must happen in a cluster without faults.
fn limit(world: &World) -> Duration {
    let config = &world.config;
    // In-flight requests need time to finish, and the leases that they grant need time to expire.
    let last_lease =
        Duration::from_secs(3 * requests::TTL_MAX as u64) + 2 * config.request_timeout();
    config.election_timeout * RECOVERY_ELECTIONS + last_lease
}

impl Cluster<'_> {
    /// Runs the cluster until `is_done` returns true. Panics if that takes longer than the limit for a recovery.
    pub(crate) fn eventually(&mut self, failure: &str, is_done: impl FnMut(&mut Self) -> bool) {
        self.run_until(limit(&self.world), failure, is_done);
    }

    /// Heals all faults, and checks that the cluster works again and that all members have the same state.
    pub(crate) fn expect_recovery(&mut self) {
        assert_eq!(self.recover(), Recovery::Complete, "{}", self.summary());
    }

    /// Like [`Self::expect_recovery`], for runs in which a member can crash during its own removal.
    pub(crate) fn recover(&mut self) -> Recovery {
        self.heal();
        let began = self.world.now();
        let gives_up_at = began + limit(&self.world) / 2;
        self.eventually("the repaired cluster does not work", |cluster| {
            cluster.start_one();
            cluster.is_healthy(began)
                || cluster.world.now() > gives_up_at && cluster.has_lost_quorum()
        });
        // Cancel any scheduled crash.
        self.hosts.iter().for_each(|host| host.disk.crash_after(u64::MAX / 2));
        if !self.is_healthy(began) {
            Exemption::QuorumLostWithRemovedLeader.count();
            return Recovery::QuorumLost;
        }
        for host in self.hosts.iter().filter(|host| !host.disk.has_crashed()) {
            if let Some(running) =
                host.running.as_ref().filter(|running| !running.member.node().is_installing())
            {
                let sum = state::sum(&running.member).expect("the disk has no fault");
                self.world.checks().state(host.id, running.member.applied(), sum);
            }
        }
        Recovery::Complete
    }

    /// Recovers, switches authentication and all alarms off, and waits until no earlier request can change the cluster
    /// any more.
    pub(crate) fn settle(&mut self) {
        let quiet_at = self.world.now() + self.world.config.request_timeout();
        self.eventually("an alarm is not cleared", |cluster| {
            let Some(member) = cluster.leader().map(|running| Arc::clone(&running.member.state))
            else {
                return false;
            };
            let alarms = member.cluster.read().alarms.clone();
            if cluster.world.step.is_multiple_of(20) {
                if member.auth.is_enabled() {
                    let auth_disable = Some(pb::AuthDisableRequest {});
                    cluster.propose_as_root(InternalRaftRequest {
                        auth_disable,
                        ..Default::default()
                    });
                }
                alarms.iter().for_each(|(member_id, alarm)| cluster.disarm(*member_id, *alarm));
            }
            alarms.is_empty() && !member.auth.is_enabled() && cluster.world.now() >= quiet_at
        });
        self.expect_recovery();
    }

    pub(crate) fn disarm(&mut self, member_id: u64, alarm: i32) {
        let action = AlarmAction::Deactivate as i32;
        let alarm = Some(pb::AlarmRequest { action, member_id, alarm });
        self.propose_as_root(InternalRaftRequest { alarm, ..Default::default() });
    }

    /// The remedy for [`Recovery::QuorumLost`]: continues with the most advanced member alone.
    pub(crate) fn force_most_advanced(&mut self) {
        let voters = self.running().filter(|running| is_voter(running, running.id()));
        let survivor =
            voters.max_by_key(|running| running.member.applied()).expect("a voter is left");
        let id = survivor.id();
        let applied = survivor.member.applied();
        let revision = survivor.member.state.reader.current_revision();
        let commit = survivor.member.state.raft.log_position().commit;
        assert_eq!(applied, commit, "the survivor has not applied what it knows to be committed");
        if self.world.checks().seen > revision {
            Exemption::WritesLostByForce.count();
        }
        self.world.checks().forget_after(applied, revision);
        self.force_new_cluster(id, 0);
    }

    /// Acknowledges a write, loses all members but a random one, and continues with that member alone.
    pub(crate) fn force_any(&mut self, rng: &mut Rng) {
        self.write();
        let members =
            self.leader().expect("the cluster has a leader").member.state.cluster.members();
        if members.len() > 1 {
            // The manual warns that the last entries can be lost, including those for an expired lease. A member stores
            // its commit index when it is idle.
            let idle = 8 * self.world.config.heartbeat_interval;
            let mut last = (self.world.checks().outcome.entries, self.world.now());
            self.eventually("the cluster does not become idle", |cluster| {
                let entries = cluster.world.checks().outcome.entries;
                if entries != last.0 {
                    last = (entries, cluster.world.now());
                }
                cluster.world.now() >= last.1 + idle
            });
        }
        self.force_new_cluster(members[rng.below(members.len())].id, rng.next_u64());
    }

    /// Crashes member `id` as `seed` selects, stops the others, and starts the member with `--force-new-cluster`. It
    /// must have all writes that clients have seen, and respond to another one.
    fn force_new_cluster(&mut self, id: u64, seed: u64) {
        let host_index = id as usize - 1;
        self.hosts[host_index].crash(seed, &self.world);
        self.hosts.iter_mut().for_each(|host| host.running = None);
        self.world.network.clear();
        self.world.config.force_new_cluster = true;
        self.hosts[host_index].start(&mut self.world);
        let forced =
            &self.hosts[host_index].running.as_ref().expect("the member has started").member.state;
        assert!(
            forced.raft.is_leader() && forced.cluster.members().len() == 1,
            "the forced member is not alone"
        );
        let revision = forced.reader.current_revision();
        let seen = self.world.checks().seen;
        assert!(revision >= seen, "the forced member lacks a write: {revision} after {seen}");
        self.write();
        self.world.checks().outcome.forced += 1;
    }

    /// Puts a key at the leader, and waits for the response.
    pub(crate) fn write(&mut self) {
        let before = self.world.checks().outcome.responses;
        self.put();
        self.eventually("a write gets no response", |cluster| {
            cluster.world.checks().outcome.responses > before
        });
    }

    /// Checks that a read finishes at a member that lags behind the last write, although no further entry follows.
    pub(crate) fn check_last_reads(&mut self) {
        let leader = &self.leader().expect("the cluster has a leader").member.state;
        let last =
            leader.cluster.members().into_iter().rfind(|member| !member.has_id(leader.member_id));
        let Some(host_index) = last.map(|member| member.id as usize - 1) else { return };
        self.hosts[host_index].delays.log =
            self.world.round_trip() + self.world.config.heartbeat_interval;
        self.write();
        let before = self.world.checks().outcome.reads;
        self.hosts[host_index].running.as_ref().expect("all members are running").read(&self.world);
        self.eventually("a read after the last write hangs", |cluster| {
            cluster.world.checks().outcome.reads > before
        });
        self.expect_recovery();
    }

    fn heal(&mut self) {
        self.world.heal();
        self.world.network.faults = FaultRates::default();
        self.world.removal_faults = None;
        for host in &mut self.hosts {
            host.paused_until = 0;
            host.repair_disks();
        }
    }

    /// Returns whether every running voter still counts a leader that left unnoticed, and has no quorum without it.
    fn has_lost_quorum(&self) -> bool {
        let host = |id: &u64| &self.hosts[*id as usize - 1];
        let is_stranded = |running: &Running| {
            let voters = &running.member.node().conf_state().voters;
            let remaining = voters.iter().filter(|id| host(id).exits_at == u64::MAX);
            voters.iter().any(|id| host(id).exited_unnoticed)
                && remaining.count() <= voters.len() / 2
        };
        let voters = || self.running().filter(|running| is_voter(running, running.id()));
        voters().next().is_some() && voters().all(is_stranded)
    }

    /// Returns whether all members have applied all entries, and every lease that had expired by the time `repaired`
    /// has been revoked.
    fn is_healthy(&self, repaired: Duration) -> bool {
        let Some(leader) = self.leader().map(|running| &running.member) else { return false };
        let index = leader.applied();
        let checks = self.world.checks();
        let is_caught_up = |id: &u64| {
            let host = self.hosts.get(*id as usize - 1).filter(|host| !host.disk.has_crashed());
            host.and_then(|host| host.running.as_ref()).is_some_and(|running| {
                running.member.applied() == index
                    && running.member.node().term() == leader.node().term()
            })
        };
        leader.node().committed_in_term()
            && leader.node().last_index() == index
            && index >= checks.acknowledged
            && leader.state.cluster.read().members.keys().all(is_caught_up)
            && checks.overdue(repaired).is_empty()
    }
}
