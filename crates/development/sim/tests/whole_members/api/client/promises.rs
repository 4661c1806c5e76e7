//! The promises about failures and delays that apply to every call.

use std::time::Duration;

use etched_api::http::half_close::PARTIAL_REQUEST_TIMEOUT;
use etched_apply::error::Error;
use etched_authentication::Credentials;
use etched_member::lifecycle::Impairment;
use etched_settings::Gate;
use http::HeaderValue;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::super::history::GUEST;
use super::super::liveness::{Disturbance, STEERING};
use super::super::machine::Membership;
use super::super::plan::{Auth, Fault};
use super::errors::{Attempt, is_outage};
use super::grpc::TRANSPORT;
use super::rpc::{self, Rpc};
use super::{Client, RESPONSE_TIME_MAX, ServerInstance, Style, is};
use crate::exemptions::Exemption;

/// The message of a JSON call whose client has left before its member could propose it.
pub(super) const DEPARTED: &str = "the client left while its call was held";
/// A member learns within this time that a client has closed its connection.
const DETECTION_DELAY: Duration = Duration::from_millis(100);

impl Client {
    /// Whether no fault can affect a call that has begun at `time`. The proxy learns of a recovery only with its probes.
    pub(super) fn is_undisturbed_since(&self, time: Instant) -> bool {
        let liveness = &self.world.liveness;
        if self.is_proxied() {
            liveness.is_healthy_since(time)
        } else {
            liveness.are_members_healthy_since(time) || liveness.has_recovered_before(time)
        }
    }

    /// Whether a call that has gone to `instances` had to succeed promptly.
    pub(super) fn must_be_served(
        &self,
        rpc: &Rpc,
        began: Instant,
        instances: &[ServerInstance],
        error: Option<&Status>,
    ) -> bool {
        let liveness = &self.world.liveness;
        if self.is_undisturbed_since(began) {
            return true;
        }
        let is_unaffected = !instances.is_empty()
            && instances.iter().all(|instance| liveness.spares(instance.machine, began));
        let lacks_leader = error.is_some_and(|error| is(error, Error::NoLeader));
        let is_steered = !(rpc.is_local || lacks_leader && self.requires_leader)
            && self.is_steered_since(began, true);
        if is_steered {
            self.count_steered_call(began);
        }
        let must_succeed =
            is_unaffected || is_steered || self.needs_no_catch_up(rpc, began, instances);
        self.world.count("calls owed during a fault", usize::from(must_succeed));
        self.world.count("calls without a deadline", usize::from(!must_succeed));
        must_succeed
    }

    /// Whether something has kept this client away from the only faulty member since `time`. `is_redirectable` says whether
    /// `RedirectClients` covers its call.
    pub(crate) fn is_steered_since(&self, time: Instant, is_redirectable: bool) -> bool {
        let world = &self.world;
        let Some(fault) = world.liveness.lasting(time, STEERING) else { return false };
        if !self.is_noticeable(&fault, time - STEERING) || world.liveness.has_split_vote_since(time)
        {
            return false;
        }
        if self.is_proxied() {
            let has_choice = world.settings.proxy.is_some_and(|proxy| proxy.endpoints > 1);
            let is_absent = matches!(fault.fault, Fault::Kill | Fault::Freeze);
            return has_choice
                && world.proxy.has_probed_all_before(time)
                && (is_absent || fault.makes_unfit());
        }
        let is_hidden = fault.fault == Fault::Exile && world.has(Gate::HideUnjoinedMember);
        let is_redirected =
            is_redirectable && self.style == Style::Go && world.has(Gate::RedirectClients);
        self.endpoints.len() > 1
            && (fault.fault == Fault::Kill
                || is_hidden && self.style != Style::Json
                || is_redirected && fault.makes_unfit())
    }

    /// Whether `fault`, which began before `time`, had an effect by then. A member cannot notice that its disk hangs
    /// until it has an entry to write or to apply.
    pub(crate) fn is_noticeable(&self, fault: &Disturbance, time: Instant) -> bool {
        let index_at = |time| self.world.history().index_at(time);
        !fault.is_disk_fault() || index_at(time) > index_at(fault.began)
    }

    /// A follower that applies nothing still serves some calls, if it knows the token and the caller's rights are the same.
    fn needs_no_catch_up(&self, rpc: &Rpc, began: Instant, instances: &[ServerInstance]) -> bool {
        let world = &self.world;
        let issued_at = self.token.borrow().as_ref().map(|token| token.issued_at);
        let lags = |disturbance: Disturbance| {
            matches!(disturbance.fault, Fault::HangApply | Fault::HangLog)
                && !disturbance.hits_leader
                && issued_at.is_some_and(|at| at + DETECTION_DELAY < disturbance.began)
        };
        let keeps_rights = |instance: ServerInstance| {
            let known_index = world.known_at(instance, began);
            let history = world.history();
            let current = &history.model.current().users;
            let mut states = history.model.states_since(known_index).iter();
            states.all(|state| state.users.has_same_rights(current, self.user))
        };
        (rpc.is_local || rpc.name == rpc::TIME_TO_LIVE.name)
            // The model does not record the changes of the guest's password.
            && self.user != GUEST
            && instances.len() == 1
            && !self.is_proxied()
            && world.liveness.sole(began).is_some_and(lags)
            && keeps_rights(instances[0])
    }

    /// Whether the member had to check a call against the current users. A local call need not without a quorum.
    pub(super) fn must_know_rights(&self, rpc: &Rpc, began: Instant) -> bool {
        let keeps_leader = |disturbance: &Disturbance| {
            disturbance.fault == Fault::HangApply && !disturbance.hits_leader
        };
        let liveness = &self.world.liveness;
        !rpc.is_local
            || liveness.is_healthy_since(began)
            || liveness.sole(began).as_ref().is_some_and(keeps_leader)
    }

    /// As in etcd, each of the `user_changes` during a call can force a new login and a new attempt, which together take
    /// several round trips between members.
    pub(super) fn check_prompt(
        &self,
        rpc: &Rpc,
        began: Instant,
        user_changes: u64,
        limit: Option<Duration>,
        error: Option<&Status>,
    ) {
        let name = rpc.name;
        let repetitions = self.world.settings.peer_latency * 6 * user_changes as u32;
        let is_in_time = began.elapsed() < RESPONSE_TIME_MAX
            || Exemption::RepeatedLogins.covers(began.elapsed() < RESPONSE_TIME_MAX + repetitions);
        assert!(is_in_time, "a call is too slow despite a healthy quorum: {name}");
        // Each attempt has justified its own error. Here, no fault excuses one.
        let Some(error) = error else { return };
        let is_late = limit.is_some_and(|limit| began.elapsed() >= limit / 2);
        let is_outage = match error.code() {
            Code::DeadlineExceeded => !is_late,
            _ => is_outage(error),
        };
        assert!(!is_outage, "a call fails despite a healthy quorum: {name}: {error}");
    }

    /// Checks the error of an attempt or a stream.
    pub(super) fn check_failure(&self, attempt: &Attempt<'_>, status: &Status) {
        self.justify(attempt, status);
        let Attempt { rpc, instance, began, .. } = *attempt;
        let name = rpc.name;
        let world = &self.world;
        let Some(machine) = world
            .machines
            .get(instance.machine)
            .filter(|machine| machine.exits.get() == instance.process)
        else {
            return;
        };
        // With or without a snapshot, a member discards a half-closed connection if it is in the backlog at the start,
        // or if its stream has to wait before the request is read.
        let has_waited = attempt.is(&rpc::KEEP_ALIVE) && began.elapsed() >= PARTIAL_REQUEST_TIMEOUT;
        let is_discarded =
            self.half_closes && (machine.opened_at.get() >= Some(began) || has_waited);
        assert!(
            is_discarded
                || !(rpc.survives_snapshot
                    && self.is_ended_by_snapshot(rpc, instance, began, status)),
            "a snapshot ends a call: {name}: {status}"
        );
        if is(status, Error::NoLeader) {
            let phase = machine.api().map(|api| api.member.lifecycle.phase());
            let is_unjoined = phase.is_some_and(|phase| phase.has(Impairment::Unpublished));
            assert!(
                !is_unjoined,
                "a member that has not joined says that there is no leader: {name}"
            );
            let restarted = machine.snapshot_at.get().filter(|at| at.elapsed() < RESPONSE_TIME_MAX);
            let has_leader = restarted.is_some_and(|at| {
                at <= began
                    && world.liveness.is_repaired_since(at)
                    && world.liveness.sole(at).is_some()
            });
            assert!(!has_leader, "a member forgets its leader for a snapshot: {name}");
        }
        if is(status, Error::Timeout) && !rpc.is_local && rpc.name != rpc::KEEP_ALIVE.name {
            let is_published = machine.api().is_none_or(|api| api.member.lifecycle.is_published());
            assert!(is_published, "a call does not wait until its member is published: {name}");
        }
    }

    /// Whether a call has failed because its member has just received a snapshot, and for no other reason.
    pub(crate) fn is_ended_by_snapshot(
        &self,
        rpc: &Rpc,
        instance: ServerInstance,
        began: Instant,
        status: &Status,
    ) -> bool {
        let world = &self.world;
        let Some(machine) = world.machines.get(instance.machine) else { return false };
        let is_recent = |at: &Instant| at.elapsed() < RESPONSE_TIME_MAX;
        let Some(received_at) = machine.snapshot_received_at.get().filter(is_recent) else {
            return false;
        };
        let is_interrupted = is(status, Error::Stopped) || status.message().starts_with(TRANSPORT);
        let is_same_process = machine.exits.get() == instance.process
            && machine.is_running.get()
            && !*machine.stop.borrow()
            && machine.membership.get() == Membership::Member;
        let closes_connections = |disturbance: &Disturbance| {
            matches!(
                disturbance.fault,
                Fault::ResetConnections | Fault::StallConnections | Fault::Freeze
            )
        };
        // A watch ends if authentication was enabled, or if its user has another password. A client that has paused
        // can read that error long after it was sent.
        let may_need_login =
            world.enables_auth_since(instance, began.min(received_at)) || self.user == GUEST;
        is_interrupted
            && is_same_process
            && !world.liveness.since(received_at).iter().any(closes_connections)
            && (rpc.is_prompt || !may_need_login)
    }

    /// Checks the error of a keep-alive stream that last responded at `last_response_at`. A client with a password
    /// cannot open another stream at an isolated member, so this one must tell its sessions that there is no leader.
    pub(crate) fn check_learns_of_no_leader(
        &self,
        instance: ServerInstance,
        last_response_at: Instant,
        status: &Status,
    ) {
        let fault = self.world.liveness.lasting(Instant::now(), Duration::ZERO);
        let is_isolated = fault.is_some_and(|disturbance| {
            disturbance.fault == Fault::Isolate
                && disturbance.machine == Some(instance.machine)
                && last_response_at < disturbance.began
        });
        let is_deposed = fault.is_some_and(|disturbance| {
            disturbance.hits_leader
                && disturbance.began.elapsed() < 2 * self.world.settings.config.election_timeout
        });
        if is_isolated && is_deposed && is(status, Error::UserEmpty) {
            self.world.count("renewals refused in isolation", 1);
        }
        if is_isolated && self.requires_leader && self.world.settings.auth == Auth::On {
            self.world.count("sessions at an isolated member", 1);
            assert!(
                !is(status, Error::Redirect),
                "a session does not learn that there is no leader"
            );
        }
    }

    /// If a fault keeps the member at `instance` from proposing a JSON write now, returns until when.
    pub(super) fn holds_write_until(
        &self,
        instance: ServerInstance,
        token: Option<&str>,
    ) -> Option<Instant> {
        let world = &self.world;
        let fault = world.liveness.lasting(Instant::now(), Duration::ZERO)?;
        let api = world.machines[instance.machine]
            .api()
            .filter(|_| fault.machine == Some(instance.machine))?;
        let token =
            token.map(|token| HeaderValue::from_str(token).expect("the header value is valid"));
        let is_token_ahead =
            || api.member.authorizer.is_token_ahead(&Credentials::new(token.as_ref(), None, true));
        let is_held = match fault.fault {
            Fault::Freeze => fault.until - fault.began >= world.settings.config.election_timeout,
            Fault::Isolate | Fault::Exile => {
                fault.began.elapsed() > DETECTION_DELAY
                    && (api.member.raft.leader().is_none() || is_token_ahead())
            }
            Fault::HangApply => is_token_ahead(),
            _ => false,
        };
        is_held.then_some(fault.until)
    }

    /// Whether the member must drop a write whose client leaves now. A stall could hide that from the member.
    pub(super) fn has_left_in_time(&self, began: Instant, held_until: Option<Instant>) -> bool {
        held_until.is_some_and(|until| Instant::now() + DETECTION_DELAY < until)
            && self.world.liveness.sole(began).is_some()
            && !self.world.settings.faults.contains(&Fault::StallConnections)
    }
}
