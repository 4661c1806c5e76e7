//! Counts the rare kinds of calls that scenarios aim for. Nothing here is a check.

use std::time::Duration;

use etched_apply::error::Error;
use tokio::time::Instant;
use tonic::Status;

use super::super::liveness::STEERING;
use super::super::model::{Command, UserCommand};
use super::super::plan::Fault;
use super::errors::Attempt;
use super::{Client, REFUSED, RESPONSE_TIME_MAX, ServerInstance, Style, is, rpc};

impl Client {
    /// Counts an attempt or a stream that has ended.
    pub(super) fn count_rare_attempt(&self, attempt: &Attempt<'_>, error: Option<&Status>) {
        let world = &self.world;
        let Attempt { instance, began, token, .. } = *attempt;
        let count = |name, applies: bool| _ = world.count(name, usize::from(applies));
        let fails_with = |expected| error.is_some_and(|status| is(status, expected));
        let fault = world
            .liveness
            .sole(began)
            .filter(|disturbance| disturbance.began <= began && began < disturbance.until);
        let is_hit_by = |kind| {
            fault.is_some_and(|disturbance| {
                disturbance.fault == kind && disturbance.machine == Some(instance.machine)
            })
        };

        count("calls overtaken by a change of rights", fails_with(Error::AuthOldRevision));
        count("logins during a repeated hang", self.logs_in_during_repeated_hang(attempt));
        let is_refused = error.is_some_and(|status| status.message() == REFUSED);
        count(
            "logins redirected from a hung disk",
            attempt.is(&rpc::AUTHENTICATE)
                && is_hit_by(Fault::HangApply)
                && (is_refused || fails_with(Error::Redirect)),
        );
        count(
            "half-closed Unlocks",
            self.half_closes && attempt.is(&rpc::UNLOCK) && error.is_none(),
        );
        count(
            "grants after an unseen password change",
            attempt.is(&rpc::GRANT)
                && is_hit_by(Fault::HangApply)
                && fails_with(Error::InvalidAuthToken)
                && self.has_missed_password_change(attempt),
        );
        count(
            "JSON calls that outwait an exile",
            self.style == Style::Json
                && is_hit_by(Fault::Exile)
                && began.elapsed()
                    > world.settings.config.request_timeout() + Duration::from_secs(1),
        );

        let has_new_token =
            token.is_some_and(|token| world.known_at(instance, began) <= token.login_index);
        if has_new_token && is_hit_by(Fault::Isolate) {
            let is_renewal = attempt.is(&rpc::KEEP_ALIVE);
            let is_redirected = is_refused || fails_with(Error::Redirect);
            let is_settled = fault.is_some_and(|disturbance| disturbance.began + STEERING <= began);
            count("calls with a new token redirected", is_redirected && !is_renewal && is_settled);
            count("renewals with a new token redirected", is_redirected && is_renewal);
        }

        let machine = world.machines.get(instance.machine);
        let snapshot_at =
            machine.and_then(|machine| machine.snapshot_at.get()).filter(|at| *at < began);
        let is_older = token.zip(snapshot_at).is_some_and(|(token, at)| token.issued_at < at);
        let was_accepted =
            token.is_some_and(|token| token.accepted_by.borrow().contains(&instance));
        count("tokens kept across a snapshot", is_older && was_accepted && error.is_none());
    }

    /// Counts a response that the server had to write in several parts after the client had half-closed its connection.
    pub(super) fn count_large_response(&self, bytes: usize) {
        let is_large = self.half_closes && bytes > self.route.buffer_bytes;
        self.world.count("large responses after a half-close", usize::from(is_large));
    }

    /// Counts a call that requires a leader, at a member that has installed a snapshot and knows no leader yet.
    pub(super) fn count_call_after_snapshot(&self, instance: ServerInstance) {
        let Some(machine) = self.world.machines.get(instance.machine) else { return };
        let is_early = self.requires_leader
            && machine.snapshot_at.get().is_some_and(|at| at.elapsed() < RESPONSE_TIME_MAX)
            && machine.api().is_some_and(|api| api.member.raft.leader().is_none());
        if is_early {
            self.world.count("calls before a leader is known", 1);
        }
    }

    /// Counts a call that the proxy had to keep away from a member whose disk hangs.
    pub(super) fn count_steered_call(&self, began: Instant) {
        let hangs =
            self.world.liveness.sole(began).is_some_and(|disturbance| disturbance.is_disk_fault());
        self.world
            .count("proxied calls that avoid a hung disk", usize::from(hangs && self.is_proxied()));
    }

    fn logs_in_during_repeated_hang(&self, attempt: &Attempt<'_>) -> bool {
        let mut hangs = self.world.liveness.since(attempt.began);
        hangs.retain(|disturbance| {
            disturbance.is_disk_fault() && disturbance.machine == Some(attempt.instance.machine)
        });
        attempt.is(&rpc::AUTHENTICATE)
            && hangs.len() > 1
            && hangs.iter().any(|disturbance| attempt.began < disturbance.until)
    }

    /// Whether the member still knew the token, but not the new password, when the attempt began.
    fn has_missed_password_change(&self, attempt: &Attempt<'_>) -> bool {
        let known_index = self.world.known_at(attempt.instance, attempt.began);
        let history = self.world.history();
        let latest = history.index_at(attempt.began);
        let missed = history.model.entries_after(known_index).len()
            - history.model.entries_after(latest).len();
        let mut missed = history.model.entries_after(known_index)[..missed].iter();
        attempt.token.is_some_and(|token| token.issue_index <= known_index)
            && missed.any(|entry| {
                matches!(entry.command, Command::Users(UserCommand::ChangePassword(_)))
            })
    }
}
