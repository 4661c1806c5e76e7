//! Justifies every error that a client receives. An error must be the model's result for the request, or follow from a
//! recorded fact: a fault, a change of users, the list of members, or a lease or key that has ended.
//!
//! No run fills a quota, raises an alarm or overloads a member, so nothing justifies the errors for those.

use std::time::Duration;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_cluster::member::Member;
use etched_proto::etcdserverpb as pb;
use etched_proto::v3electionpb::ProclaimRequest;
use etched_proto::v3lockpb::{LockRequest, UnlockRequest};
use prost::Message;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::super::history::{GUEST, History};
use super::super::machine::Machine;
use super::super::model::{Caller, Command, State, UserCommand, validate};
use super::super::plan::Fault;
use super::super::workloads::members::INVALID_URLS;
use super::grpc::ABORTED;
use super::rpc::{self, Rpc};
use super::{Client, ServerInstance, Token, is};
use crate::exemptions::Exemption;

const CANCELED: &str = "context canceled";
const SESSION_EXPIRED: &str = "mutex: session is expired";
const NOT_ELECTED: &str = "election: not leader";
const SLOW_CLIENT: &str = "etched: the client is reading a large response too slowly";
const UNREAD_REVISION: &str = "etched: cannot read large events back: revision ";
const OLDER_PERMISSION: &str = "etched: the role would keep its older permission";
const WATCH_LOST: &str = "the watch was lost and cannot be created again";
const ALL_STALE: &str = "etcdclient: no cluster members have a revision higher";

/// The errors of a member that lacks a leader or a quorum, or stops. Locks and elections give them the code `Unknown`.
const OUTAGES: [Error; 8] = [
    Error::NoLeader,
    Error::LeaderChanged,
    Error::Stopped,
    Error::Redirect,
    Error::Timeout,
    Error::TimeoutLeaderFail,
    Error::TimeoutConnectionLost,
    Error::DeadlineExceeded,
];

/// One attempt of a call, or one stream.
pub(super) struct Attempt<'a> {
    pub(super) rpc: &'a Rpc,
    pub(super) request: Bytes,
    pub(super) instance: ServerInstance,
    pub(super) began: Instant,
    pub(super) token: Option<&'a Token>,
    /// The deadline that the client has sent.
    pub(super) deadline: Option<Instant>,
}

impl Attempt<'_> {
    fn command(&self) -> Option<Command> {
        let method = if self.is(&rpc::RANGE_STREAM) { rpc::RANGE.name } else { self.rpc.name };
        Command::from_call(method, self.request.clone())
    }

    /// A serializable read may use stale tokens, and a transaction without keys needs none.
    pub(super) fn needs_current_token(&self) -> bool {
        !self.is(&rpc::TXN) && !self.command().is_some_and(|command| command.is_serializable())
    }

    fn decode<M: Message + Default>(&self) -> M {
        M::decode(self.request.clone()).expect("the request decodes as the method's input type")
    }

    pub(super) fn is(&self, rpc: &Rpc) -> bool {
        self.rpc.name == rpc.name
    }
}

/// The facts that can justify the error of one attempt.
struct Evidence<'a> {
    client: &'a Client,
    attempt: &'a Attempt<'a>,
    status: &'a Status,
    history: &'a History,
    /// The index that the attempt's member had applied when the attempt began.
    known_index: u64,
}

impl Client {
    pub(super) fn justify(&self, attempt: &Attempt<'_>, status: &Status) {
        let known_index = self.world.known_at(attempt.instance, attempt.began);
        let history = &*self.world.history();
        let evidence = Evidence { client: self, attempt, status, history, known_index };
        let cause = evidence.cause().unwrap_or_else(|| {
            let Attempt { rpc, instance, began, .. } = attempt;
            let request = format!("{:.2000}", format!("{:?}", attempt.command()));
            panic!(
                "unexplained error: {} of c{} ({}) at {instance:?} after {:?}: {status}: {request}",
                rpc.name,
                self.number,
                self.user,
                began.elapsed()
            )
        });
        self.world.count(cause, 1);
    }

    /// Checks that the model allows a successful attempt. The workloads check the contents of its response.
    pub(super) fn check_success(&self, attempt: &Attempt<'_>) {
        let Some(command) = attempt.command() else { return };
        let name = attempt.rpc.name;
        let validity = validate(&command, self.world.settings.config.max_txn_ops);
        assert_eq!(validity, Ok(()), "an invalid request succeeds: {command:?}");
        let known_index = self.world.known_at(attempt.instance, attempt.began);
        let history = self.world.history();
        let model = &history.model;
        let latest = history.index_at(attempt.began);
        if command.is_read() {
            let is_current = matches!(command, Command::Keys(_)) && !command.is_serializable();
            let mut states =
                model.states_since(if is_current { latest } else { known_index }).iter();
            let is_permitted = states
                .any(|state| model.authorize(state, self.caller(attempt, state), &command).is_ok());
            return assert!(is_permitted, "a read succeeds without permission: {command:?}");
        }
        let is_applied = model.entries_after(latest).iter().any(|entry| {
            match (&command, &entry.command) {
                // See decision 0044.
                (Command::Compact(requested), Command::Compact(lower)) if lower < requested => {
                    history.has_recreated_key(*requested)
                }
                (Command::Grant { id: 0, .. }, Command::Grant { .. }) => entry.result.is_ok(),
                (requested, logged) => requested == logged && entry.result.is_ok(),
            }
        });
        assert!(is_applied, "a write succeeds without an entry: {name}: {command:?}");
    }

    fn caller(&self, attempt: &Attempt<'_>, state: &State) -> Caller<'static> {
        let name = if attempt.token.is_some() { self.user } else { "" };
        Caller { name, revision: state.users.revision }
    }
}

impl Evidence<'_> {
    /// Returns the counter for the kind of fact that justifies the error.
    fn cause(&self) -> Option<&'static str> {
        if self.is_predicted() {
            Some("errors as in the model")
        } else if self.follows_from_users() {
            Some("errors from logins")
        } else if self.follows_from_queue() {
            Some("errors from lost locks")
        } else if self.follows_from_members() {
            Some("errors from members")
        } else if self.follows_from_client() {
            Some("errors from clients")
        } else {
            self.follows_from_fault().then_some("errors from faults")
        }
    }

    fn is(&self, error: Error) -> bool {
        is(self.status, error)
    }

    fn message_starts_with(&self, text: &str) -> bool {
        self.status.message().starts_with(text)
    }

    /// The states that the attempt's member may have had.
    fn states(&self) -> &[State] {
        self.history.model.states_since(self.known_index)
    }

    /// A member checks rights against its own state. Only a serializable read may see stale keys and leases.
    fn is_predicted(&self) -> bool {
        let Some(command) = self.attempt.command() else { return false };
        let validity = validate(&command, self.client.world.settings.config.max_txn_ops);
        if validity.is_err_and(|error| self.is(error)) {
            return true;
        }
        let model = &self.history.model;
        let is_local = command.is_serializable() || matches!(command, Command::Login(_));
        let first =
            if is_local { self.known_index } else { self.history.index_at(self.attempt.began) };
        let is_denied = |state| {
            let caller = self.client.caller(self.attempt, state);
            model.authorize(state, caller, &command).is_err_and(|error| self.is(error))
        };
        let fails = |state| model.evaluate(state, &command).is_err_and(|error| self.is(error));
        self.states().iter().any(is_denied)
            || model.states_since(first).iter().any(fails)
            || self.is_stream_compacted(first)
            || matches!(command, Command::TimeToLive(_)) && self.are_listed_keys_denied(&command)
    }

    /// TimeToLive checks the rights again after it has listed the keys. Both may have changed in between.
    fn are_listed_keys_denied(&self, command: &Command) -> bool {
        let states = self.states();
        let is_denied = |earlier, state| {
            let caller = self.client.caller(self.attempt, state);
            let result = self.history.model.authorize_earlier_keys(earlier, state, caller, command);
            result.is_err_and(|error| self.is(error))
        };
        (0..states.len()).any(|position| {
            states[position..].iter().any(|state| is_denied(&states[position], state))
        })
    }

    /// A RangeStream reads all its parts at the revision of the first one.
    fn is_stream_compacted(&self, first: u64) -> bool {
        let model = &self.history.model;
        if !self.attempt.is(&rpc::RANGE_STREAM) {
            return false;
        }
        let requested = self.attempt.decode::<pb::RangeRequest>().revision;
        let oldest = if requested > 0 { requested } else { model.states_since(first)[0].revision };
        // The simulation has no spill files. Short of memory, a member reads the rest of a message again, and cannot
        // send a status if a compaction prevents that.
        let is_aborted =
            self.message_starts_with(ABORTED) && self.client.world.settings.budgets.limit.is_some();
        oldest < model.current().compacted
            && (self.is(Error::Compacted) || Exemption::AbortedRangeStream.covers(is_aborted))
    }

    /// Whether the member may have enabled authentication during the attempt.
    fn is_auth_enabled_now(&self) -> bool {
        self.history.model.current().users.is_enabled && !self.states()[0].users.is_enabled
    }

    fn follows_from_users(&self) -> bool {
        let first = &self.states()[0].users;
        let last = &self.history.model.current().users;
        let is_enabled_now = self.is_auth_enabled_now();
        if self.is(Error::UserEmpty) {
            // A member ignores tokens until it has enabled authentication.
            is_enabled_now || last.is_enabled && self.attempt.token.is_none()
        } else if self.is(Error::AuthOldRevision) {
            first.revision < last.revision
        } else if self.is(Error::InvalidAuthToken) {
            // The proxy may have used any member, and a follower forwards the token of a promotion.
            let is_forwarded = self.client.is_proxied() || self.attempt.is(&rpc::PROMOTE_MEMBER);
            let machine = (!is_forwarded).then_some(self.attempt.instance.machine);
            self.attempt.token.is_some_and(|token| self.is_lost(token, machine))
        } else if self.message_starts_with(OLDER_PERMISSION) {
            let Some(Command::Users(UserCommand::GrantPermission { role, permission })) =
                self.attempt.command()
            else {
                return false;
            };
            last.has_overlap(&role, &permission.key)
        } else if self.message_starts_with(WATCH_LOST)
            && self.client.user == GUEST
            && !is_enabled_now
        {
            first.revision < last.revision || self.history.rights.denied_since.is_some()
        } else {
            let long_lived_rpcs =
                [rpc::WATCH, rpc::OBSERVE, rpc::KEEP_ALIVE, rpc::LOCK, rpc::CAMPAIGN];
            long_lived_rpcs.iter().any(|rpc| self.attempt.is(rpc))
                && self.status.code() == Code::Unavailable
                && Exemption::StreamEndedByEnablingAuth.covers(is_enabled_now)
        }
    }

    /// A token ends with its password. A member keeps tokens only in memory, and a snapshot has none. Without a
    /// `machine`, this asks about any member.
    fn is_lost(&self, token: &Token, machine: Option<usize>) -> bool {
        let ends_token = |command: &Command| {
            use UserCommand::{ChangePassword, DeleteUser};
            matches!(command, Command::Users(ChangePassword(user) | DeleteUser(user)) if user == self.client.user)
        };
        let entries = self.history.model.entries_after(token.login_index);
        let restarts = self.client.world.restarts();
        machine.map_or(token.restarts != restarts, |index| token.restarts[index] < restarts[index])
            || entries.iter().any(|entry| entry.result.is_ok() && ends_token(&entry.command))
    }

    /// Whether the member may not have applied the login when the attempt began. It rejects the token if it cannot catch up.
    fn is_token_ahead(&self) -> bool {
        self.attempt.token.is_some_and(|token| self.known_index < token.issue_index)
    }

    /// The errors of locks and elections.
    fn follows_from_queue(&self) -> bool {
        let model = &self.history.model;
        let states = model.states_since(self.history.index_at(self.attempt.began));
        if self.attempt.is(&rpc::PROCLAIM) {
            let leader = self
                .attempt
                .decode::<ProclaimRequest>()
                .leader
                .expect("the request has a leader key");
            let kv = model.versions.get(&leader.key, model.current().revision);
            return self.message_starts_with(NOT_ELECTED)
                && kv.is_none_or(|kv| kv.create_revision != leader.rev);
        }
        let is_lock = self.attempt.is(&rpc::LOCK);
        if !is_lock && !self.attempt.is(&rpc::CAMPAIGN) {
            return false;
        }
        // A CampaignRequest begins with the same fields.
        let LockRequest { name, lease } = self.attempt.decode();
        let key = [&name[..], format!("/{lease:x}").as_bytes()].concat().into();
        let has_key = |state: &State| model.versions.get(&key, state.revision).is_some();
        let is_deleted = states.windows(2).any(|pair| has_key(&pair[0]) && !has_key(&pair[1]));
        self.is(Error::LeaseNotFound) && !model.current().leases.contains(&lease)
            || self.message_starts_with(if is_lock { SESSION_EXPIRED } else { NOT_ELECTED })
                && is_deleted
    }

    fn follows_from_members(&self) -> bool {
        let Self { attempt, client, .. } = self;
        let world = &client.world;
        let (id, urls) = if attempt.is(&rpc::ADD_MEMBER) {
            (None, attempt.decode::<pb::MemberAddRequest>().peer_urls)
        } else if attempt.rpc.changes_members() {
            // The other requests begin with the same field.
            let pb::MemberUpdateRequest { id, peer_urls } = attempt.decode();
            (Some(id), peer_urls)
        } else {
            (None, Vec::new())
        };
        let is_absent = |member: &Member| {
            world.machines.iter().all(|machine| member.peer_urls != [&*machine.peer_url])
        };
        let local_machine = world.machines.get(attempt.instance.machine);
        let serves = |member: &Member| {
            local_machine
                .map_or(!is_absent(member), |machine| member.peer_urls == [&*machine.peer_url])
        };
        let explains = |members: &[Member]| {
            let target = members.iter().find(|member| Some(member.id) == id);
            let mut learners = members.iter().filter(|member| member.is_learner);
            let is_taken = |url| members.iter().any(|member| member.peer_urls.contains(url));
            let lacks_member = attempt.rpc.changes_members() && members.iter().any(is_absent);
            self.is(Error::MemberNotFound) && id.is_some() && target.is_none()
                || self.is(Error::MemberNotLearner)
                    && target.is_some_and(|member| !member.is_learner)
                || self.is(Error::LearnerNotReady) && target.is_some_and(|member| member.is_learner)
                // An ID depends on the URLs and on the second of the addition.
                || (self.is(Error::PeerUrlExists) || self.is(Error::MemberExists) && id.is_none())
                    && urls.iter().any(is_taken)
                || (self.is(Error::NotEnoughStarted) || self.is(Error::Unhealthy)) && lacks_member
                || self.is(Error::NotSupportedForLearner) && learners.clone().any(serves)
                || self.is(Error::TooManyLearners)
                    && learners.nth(world.settings.config.max_learners - 1).is_some()
        };
        let was_added =
            || self.history.members_since(0).flatten().any(|member| member.peer_urls == urls);
        // A member keeps its ID when its URLs change, so their next addition in that second gets the same ID.
        let had_urls = || {
            let index = self.history.index_at(attempt.began - Duration::from_secs(1));
            self.history.members_since(index).flatten().any(|member| member.peer_urls == urls)
        };
        self.history.members_since(self.known_index).any(explains)
            || self.is(Error::MemberExists) && attempt.is(&rpc::ADD_MEMBER) && had_urls()
            || self.is(Error::MemberNotFound) && attempt.is(&rpc::ADD_MEMBER) && was_added()
            || self.is(Error::MemberBadUrls)
                && urls.iter().any(|url| INVALID_URLS.contains(&&**url))
            || self.is(Error::NoInflightDowngrade) && attempt.is(&rpc::DOWNGRADE)
            || self.is(Error::Unhealthy)
                && attempt.rpc.changes_members()
                && world.is_new_at(attempt.began)
    }

    /// The errors that a client brings about with its deadline, a half-closed connection or slow reading.
    fn follows_from_client(&self) -> bool {
        let Self { attempt, client, .. } = self;
        if self.message_starts_with(CANCELED) && client.half_closes {
            return Exemption::HalfClosedWriteCanceled.covers(self.is_token_ahead())
                || Exemption::HalfClosedUnlockCanceled.covers(self.has_missed_own_key());
        }
        // The client and the proxy each round the deadline down to milliseconds.
        let is_expired = |at: Instant| (at - Instant::now()).as_millis() <= 2;
        let is_short_of_memory = client.world.settings.budgets.limit.is_some();
        let is_compacted = self.names_compacted_events() || self.is_watch_aborted_by_compaction();
        self.status.code() == Code::DeadlineExceeded && attempt.deadline.is_some_and(is_expired)
            || Exemption::SlowResponseCanceled
                .covers(self.message_starts_with(SLOW_CLIENT) && is_short_of_memory)
            || Exemption::UnreadEventsCompacted.covers(is_compacted && is_short_of_memory)
    }

    /// Whether a watch stream was reset after a compaction. In the middle of a message, a member cannot send a status.
    fn is_watch_aborted_by_compaction(&self) -> bool {
        self.attempt.is(&rpc::WATCH)
            && self.message_starts_with(ABORTED)
            && self.states()[0].compacted < self.history.compacted()
    }

    /// Whether the error names an unread revision that a compaction has reached.
    fn names_compacted_events(&self) -> bool {
        let rest = self.status.message().strip_prefix(UNREAD_REVISION);
        let revision = rest.and_then(|rest| rest.split(' ').next()?.parse::<i64>().ok());
        revision.is_some_and(|revision| revision <= self.history.compacted())
    }

    /// Whether an Unlock has proposed to delete an older generation of its key, because its member was behind.
    fn has_missed_own_key(&self) -> bool {
        self.attempt.is(&rpc::UNLOCK) && {
            let key = self.attempt.decode::<UnlockRequest>().key;
            let first = self.history.index_at(self.attempt.began);
            let mut entries = self.history.model.entries_after(first).iter();
            entries.any(|entry| entry.unlocks(&key) == Some(false))
        }
    }

    fn follows_from_fault(&self) -> bool {
        let Self { attempt, client, .. } = self;
        let liveness = &client.world.liveness;
        let transfers =
            [Error::NotLeader, Error::BadLeaderTransferee, Error::TimeoutLeaderTransfer];
        // A fault at another member justifies no outage once the failover is over.
        let is_unaffected = liveness.spares(attempt.instance.machine, attempt.began);
        let is_unavailable = is_outage(self.status)
            || self.is(Error::InvalidAuthToken) && self.is_token_ahead()
            || self.message_starts_with(CANCELED) && client.half_closes;
        let is_outage = is_unavailable && !is_unaffected
            || self.message_starts_with(ALL_STALE) && client.is_proxied()
            || attempt.is(&rpc::MOVE_LEADER) && transfers.into_iter().any(|error| self.is(error))
            || attempt.rpc.changes_members() && self.is(Error::NotEnoughStarted);
        let faults = liveness.since(attempt.began);
        // A member must have been connected for some time before it counts as healthy.
        if self.is(Error::Unhealthy) {
            return attempt.rpc.changes_members()
                && faults.iter().any(|disturbance| disturbance.fault != Fault::KillProxy);
        }
        // A leader that has restarted has forgotten the token that a follower forwards. A leader that has just enabled
        // authentication gets none.
        let leader = client.world.machines.iter().position(Machine::is_leader);
        let is_token_lost = leader
            .is_some_and(|leader_index| leader_index != attempt.instance.machine)
            && match attempt.token {
                Some(token) => self.is_lost(token, leader),
                None => self.is_auth_enabled_now(),
            };
        let is_promotion = attempt.is(&rpc::PROMOTE_MEMBER) && self.is(Error::Timeout);
        let is_disturbed = is_outage && !client.is_undisturbed_since(attempt.began);
        Exemption::PromotionWithLostToken.covers(is_promotion && is_token_lost)
            || is_disturbed && !liveness.is_repaired_since(attempt.began)
            || Exemption::ErrorWhileRecovering.covers(is_disturbed)
    }
}

/// Whether an error says that the member or the cluster cannot serve.
pub(in super::super) fn is_outage(status: &Status) -> bool {
    status.code() == Code::Unavailable || OUTAGES.into_iter().any(|error| is(status, error))
}
