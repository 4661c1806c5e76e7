//! A reference model of the replicated state: keys, leases, compaction and users. It follows the committed log, and
//! computes what each request must return.
//!
//! The model shares only the message types and the names of errors with the server. It keeps the state after every
//! entry, so a check can ask what a request would have returned at any point of the log. It has no alarms, quotas,
//! members or clock.

mod command;
mod keys;
mod users;
mod validation;

use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_proto::etcdserverpb::compare::CompareTarget;
use etched_proto::etcdserverpb::request_op::Request;
use etched_proto::etcdserverpb::response_op::Response;
use etched_proto::mvccpb::Event;

pub(super) use command::{Command, UserCommand};
use keys::Transaction;
pub(super) use keys::{Span, Versions};
use users::Users;
pub(super) use users::{Access, Caller};
pub(super) use validation::validate;

/// The longest TTL, in seconds.
const TTL_MAX: i64 = 9_000_000_000;

/// The state after one entry. Its keys are those of [`Model::versions`] at `revision`.
#[derive(Clone)]
pub(super) struct State {
    pub(super) index: u64,
    pub(super) revision: i64,
    /// The compact revision, which is -1 before the first compaction.
    pub(super) compacted: i64,
    pub(super) leases: Rc<BTreeSet<i64>>,
    pub(super) users: Rc<Users>,
}

/// What a successful command does.
pub(super) struct Effect {
    next: State,
    events: Vec<Event>,
    /// Only commands for keys have one.
    pub(super) response: Option<Response>,
}

/// An entry of the log, with its result.
pub(super) struct Logged {
    pub(super) index: u64,
    pub(super) command: Command,
    pub(super) result: Result<Option<Response>, Error>,
    pub(super) revision: i64,
    /// Whether a client has received this result.
    is_claimed: bool,
}

impl Logged {
    /// If the entry has the form that Unlock proposes for `key`, returns whether its condition held.
    pub(super) fn unlocks(&self, key: &Bytes) -> Option<bool> {
        let Command::Keys(request) = &self.command else { return None };
        let deletes =
            |op: &Request| matches!(op, Request::RequestDeleteRange(delete) if delete.key == key);
        let (Request::RequestTxn(txn), Ok(Some(Response::ResponseTxn(response)))) =
            (request, &self.result)
        else {
            return deletes(request).then_some(self.result.is_ok());
        };
        let is_unlock = matches!(&txn.compare[..], [only] if only.target() == CompareTarget::Create)
            && keys::requests(&txn.success).any(deletes);
        is_unlock.then_some(response.succeeded)
    }
}

pub(super) struct Model {
    pub(super) versions: Versions,
    states: Vec<State>,
    log: Vec<Logged>,
}

impl Default for Model {
    fn default() -> Self {
        let empty = State {
            index: 0,
            revision: 1,
            compacted: -1,
            leases: Rc::default(),
            users: Rc::default(),
        };
        Self { versions: Versions::default(), states: vec![empty], log: Vec::new() }
    }
}

impl Model {
    /// Applies the next entry, and returns its events.
    pub(super) fn apply(
        &mut self,
        index: u64,
        caller: Caller<'_>,
        command: Command,
    ) -> Result<Vec<Event>, Error> {
        let before = self.current();
        let allowed = match command {
            // A member authorises these before it proposes them.
            Command::Compact(_) | Command::Grant { .. } => Ok(()),
            _ => self.authorize(before, caller, &command),
        };
        let (next, events, result) = match allowed.and_then(|()| self.evaluate(before, &command)) {
            Ok(Effect { next, events, response }) => (next, events, Ok(response)),
            Err(error) => (before.clone(), Vec::new(), Err(error)),
        };
        let revision = next.revision;
        let error = result.as_ref().err().copied();
        self.versions.add(revision, &events);
        self.states.push(State { index, ..next });
        self.log.push(Logged { index, command, result, revision, is_claimed: false });
        error.map_or(Ok(events), Err)
    }

    /// Finds the entry after `index` that has answered a write. Each entry answers only one call.
    pub(super) fn claim(&mut self, index: u64, command: &Command, response: &Response) -> bool {
        let first = self.log.partition_point(|entry| entry.index <= index);
        let is_match = |entry: &&mut Logged| {
            !entry.is_claimed
                && entry.command == *command
                && entry.result.as_ref().is_ok_and(|logged| logged.as_ref() == Some(response))
        };
        self.log[first..].iter_mut().find(is_match).map(|entry| entry.is_claimed = true).is_some()
    }

    pub(super) fn current(&self) -> &State {
        self.states.last().expect("there is an initial state")
    }

    /// The state at `index`, and all later ones.
    pub(super) fn states_since(&self, index: u64) -> &[State] {
        &self.states[self.states.partition_point(|state| state.index <= index) - 1..]
    }

    pub(super) fn entries_after(&self, index: u64) -> &[Logged] {
        &self.log[self.log.partition_point(|entry| entry.index <= index)..]
    }

    pub(super) fn authorize(
        &self,
        state: &State,
        caller: Caller<'_>,
        command: &Command,
    ) -> Result<(), Error> {
        let keys_of = |lease| self.versions.attached(lease, state.revision);
        let authorize = |command: &Command| state.users.authorize(caller, command, &keys_of);
        if *command == Command::ListLeases {
            state.leases.iter().try_for_each(|id| authorize(&Command::TimeToLive(*id)))?;
        }
        authorize(command)
    }

    /// Checks the rights in `state` for the keys that a lease had in an `earlier` state.
    pub(super) fn authorize_earlier_keys(
        &self,
        earlier: &State,
        state: &State,
        caller: Caller<'_>,
        command: &Command,
    ) -> Result<(), Error> {
        let keys_of = |lease| self.versions.attached(lease, earlier.revision);
        state.users.authorize(caller, command, &keys_of)
    }

    /// Returns what a permitted command does in a state.
    pub(super) fn evaluate(&self, state: &State, command: &Command) -> Result<Effect, Error> {
        let mut next = state.clone();
        let mut keys = Transaction::new(&self.versions, state);
        let mut response = None;
        match *command {
            Command::Keys(ref request) => response = Some(keys.execute(request)?),
            Command::Compact(revision) if revision <= state.compacted => Err(Error::Compacted)?,
            Command::Compact(revision) if revision > state.revision => Err(Error::FutureRevision)?,
            Command::Compact(revision) => next.compacted = revision,
            Command::Grant { ttl, .. } if ttl > TTL_MAX => Err(Error::LeaseTtlTooLarge)?,
            Command::Grant { id, .. } if state.leases.contains(&id) => Err(Error::LeaseExists)?,
            Command::Grant { id, .. } => _ = Rc::make_mut(&mut next.leases).insert(id),
            Command::Revoke(id) if !state.leases.contains(&id) => Err(Error::LeaseNotFound)?,
            Command::Revoke(id) => {
                Rc::make_mut(&mut next.leases).remove(&id);
                keys.delete_attached(id);
            }
            Command::Login(ref name) => state.users.check_login(name)?,
            Command::Users(ref change) => Rc::make_mut(&mut next.users).apply(change)?,
            Command::Renew(_) | Command::TimeToLive(_) | Command::ListLeases => {}
        }
        next.revision = keys.revision();
        Ok(Effect { next, events: keys.into_events(), response })
    }
}
