//! The audit log: one JSON line for each write, rejected request, login and lease expiry.
//!
//! ```text
//! end of a call ──> subject: keys and names ──────┐
//!                                                 ├──> line ──> queue ──> thread ──> output
//! apply ──> revocations: who requested it ────────┘
//! ```
//! Invariants:
//! - A line contains only the fields that `subject` selects, so it never contains a value, password or token.
//! - No request blocks on the output. Dropped lines are counted.
//! - Each member logs the calls that it receives, and the expiries that it proposes as leader.
//! - A member can be killed before it logs a deletion. Each member therefore also logs deletions proposed by its peers,
//!   and those that it replays at startup.

mod line;
mod queue;
mod revocations;
mod subject;

use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use etched_apply::applier::Notice;
use etched_proto::MemberId;
use etched_proto::etcdserverpb::AlarmType;

use line::{FieldValue, KeyAccess, Line, Operation};
use queue::Queue;
use revocations::{Cause, Revocations};
use subject::Subject;

pub use queue::Counts;
pub use subject::is_always_logged;

/// Maximum number of deleted keys per line. Larger deletions span several lines.
const LINE_KEYS_MAX: usize = 500;
/// Maximum number of keys listed for a [`Deletion`]. More keys would fill the queue, so a larger deletion is logged as
/// an enclosing range.
const DELETED_KEYS_MAX: usize = 10_000;

/// A revision that may have deleted keys, caused by a request that this process did not receive from a client.
#[derive(Debug, Clone, Default)]
pub struct Deletion {
    /// The store revision after the deletion.
    pub revision: i64,
    /// The user in the raft entry. Empty while authentication is disabled.
    pub user: String,
    /// The lease that was revoked or has expired, or 0.
    pub lease: i64,
    /// Whether the entry predates this process's startup.
    pub is_replayed: bool,
}

/// Whether member `member_id` proposed the request with id `request`. The top 16 bits of a request id are the low 16
/// bits of the proposer's member id.
pub const fn is_proposer(member_id: MemberId, request: u64) -> bool {
    request >> 48 == member_id.get() & 0xffff
}

/// The sender of a call.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Origin {
    /// The token's user, or the certificate's common name. Empty if there is neither.
    pub user: String,
    /// The client's address, or `None` for a unix socket.
    pub address: Option<SocketAddr>,
}

/// How a call ended.
#[derive(Debug, Clone, Copy)]
pub enum Outcome<'a> {
    /// The call succeeded with this response, which is empty for a stream.
    Done(&'a Bytes),
    /// The call failed with this error and had no effect.
    Refused(&'a str),
    /// The call failed with this error, or the client disconnected. It may still take effect.
    Unknown(&'a str),
}

/// The audit log of a member. Clones write to the same output.
#[derive(Clone)]
pub struct Audit(Arc<Shared>);

struct Shared {
    member: String,
    excluded: Vec<Vec<u8>>,
    queue: Queue,
    revocations: Revocations,
}

impl Audit {
    /// Starts the thread that writes to `output`. Changes to keys with an `excluded` prefix are not logged.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub fn start(
        member: &str,
        excluded: Vec<Vec<u8>>,
        output: Box<dyn Write + Send>,
    ) -> io::Result<Self> {
        let member = member.to_owned();
        let revocations = Revocations::default();
        let queue = Queue::start(member.clone(), output)?;
        Ok(Self(Arc::new(Shared { member, excluded, queue, revocations })))
    }

    /// Called when a call's request has been received. `method` has the form `service/method`, as in the schema.
    pub fn on_call_start(&self, origin: &Origin, method: &str, request: &Bytes) {
        if let Some(lease) = subject::revoked_lease(method, request) {
            self.0.revocations.add_call(lease, origin);
        }
    }

    /// Logs a finished call, unless it was a successful read. `request` is `None` if no request was received.
    pub fn on_call_end(
        &self,
        origin: &Origin,
        method: &str,
        request: Option<&Bytes>,
        outcome: Outcome,
    ) {
        let response = if let Outcome::Done(response) = outcome { Some(response) } else { None };
        if let Some(lease) = request.and_then(|request| subject::revoked_lease(method, request)) {
            self.0.revocations.remove_call(lease, origin);
            if response.is_some() {
                // This call and its keys were already logged when the revocation was applied.
                return;
            }
        }
        let mut subject = request.map_or_else(Subject::default, |request| {
            Subject::from_call(method, request, response).unwrap_or_default()
        });
        if matches!(
            (outcome, subject::method_name(method)),
            (Outcome::Unknown(_), "Lock" | "Campaign")
        ) {
            // A canceled lock or election call removes its key from the wait queue.
            subject
                .keys
                .extend(subject.keys.first().map(|keys| keys.with_operation(Operation::Delete)));
        }
        let is_refused = matches!(outcome, Outcome::Refused(_));
        if !is_refused && (subject.is_read || !self.retain_included(&mut subject.keys)) {
            return;
        }
        let mut line = Line::new(&self.0.member);
        line.origin(subject.login.as_deref().unwrap_or(&origin.user), origin.address);
        line.text("call", subject::method_name(method));
        subject.fields.iter().for_each(|(name, value)| line.field(name, value));
        line.keys(&subject.keys);
        match outcome {
            Outcome::Done(response) => line.done(subject::revision(response)),
            Outcome::Refused(error) => line.failed("refused", error),
            Outcome::Unknown(error) => line.failed("unknown", error),
        }
        self.0.queue.push(&line.finish());
    }

    /// Called when this member proposes to revoke an expired lease, with the id of that request.
    pub fn on_expiry_proposed(&self, request: u64) {
        self.0.revocations.add_expiry(request);
    }

    /// Called after the local member, `member_id`, has applied the request with id `request`. `revision` is the
    /// resulting store revision.
    pub fn on_applied(&self, member_id: MemberId, request: u64, notice: &Notice, revision: i64) {
        match notice {
            Notice::LeaseRevoked { id, user, keys } if is_proposer(member_id, request) => {
                let cause = self.0.revocations.cause(request, user, *id);
                self.log_lease_end(&cause, *id, keys, revision);
            }
            Notice::AlarmRaised { member_id, kind } => {
                self.log_alarm("AlarmRaised", *member_id, *kind)
            }
            Notice::AlarmDisarmed { member_id, kind } => {
                self.log_alarm("AlarmDisarmed", *member_id, *kind);
            }
            _ => {}
        }
    }

    /// Logs the keys that a revision has deleted, if there are any.
    pub fn log_deletion(&self, deletion: &Deletion, keys: impl Iterator<Item = Bytes>) {
        let is_included =
            |key: &Bytes| !self.0.excluded.iter().any(|prefix| key.starts_with(prefix));
        let keys: Vec<Bytes> = keys.filter(is_included).collect();
        let accesses = match keys.iter().min().zip(keys.iter().max()) {
            Some((first, last)) if keys.len() > DELETED_KEYS_MAX => {
                let end = [&last[..], &[0]].concat().into();
                vec![
                    KeyAccess::range(Operation::Delete, first.clone(), end)
                        .with_deleted(i64::try_from(keys.len()).ok()),
                ]
            }
            _ => keys
                .into_iter()
                .map(|key| KeyAccess::single(Operation::Delete, key).with_deleted(1))
                .collect(),
        };
        for batch in accesses.chunks(LINE_KEYS_MAX) {
            let mut line = Line::new(&self.0.member);
            line.origin(&deletion.user, None);
            line.text("call", "KeysDeleted");
            if deletion.lease != 0 {
                line.field("lease", &subject::lease_id_field(deletion.lease));
            }
            if deletion.is_replayed {
                line.field("replayed", &FieldValue::Bool(true));
            }
            line.keys(batch);
            line.done(deletion.revision);
            self.0.queue.push(&line.finish());
        }
    }

    /// Waits until all lines are written, with a short timeout in case the output hangs.
    pub fn flush(&self) {
        self.0.queue.flush();
    }

    /// Returns the numbers of written and dropped lines, for metrics.
    pub fn counts(&self) -> Counts {
        self.0.queue.counts()
    }

    fn log_lease_end(&self, cause: &Cause, lease: i64, keys: &[Bytes], revision: i64) {
        let anonymous = Origin::default();
        let (call, origin) = match cause {
            Cause::Expiry => ("LeaseExpired", &anonymous),
            Cause::Call(origin) => ("LeaseRevoke", origin),
            Cause::Unknown(origin) => ("LeaseEnded", origin),
        };
        for batch in keys.chunks(LINE_KEYS_MAX).chain(keys.is_empty().then_some(keys)) {
            let deleted =
                |key: &Bytes| KeyAccess::single(Operation::Delete, key.clone()).with_deleted(1);
            let mut batch = batch.iter().map(deleted).collect();
            if !self.retain_included(&mut batch) {
                continue;
            }
            let mut line = Line::new(&self.0.member);
            line.origin(&origin.user, origin.address);
            line.text("call", call);
            line.field("lease", &subject::lease_id_field(lease));
            line.keys(&batch);
            line.done(revision);
            self.0.queue.push(&line.finish());
        }
    }

    fn log_alarm(&self, call: &str, member_id: u64, kind: i32) {
        let mut line = Line::new(&self.0.member);
        line.origin("", None);
        line.text("call", call);
        line.text("alarm", AlarmType::try_from(kind).map_or("", |kind| kind.as_str_name()));
        line.field("member_id", &subject::member_id_field(member_id));
        line.done(0);
        self.0.queue.push(&line.finish());
    }

    /// Removes the excluded keys. Returns false if there were keys and all of them were excluded.
    fn retain_included(&self, keys: &mut Vec<KeyAccess>) -> bool {
        let was_empty = keys.is_empty();
        keys.retain(|keys| !self.0.excluded.iter().any(|prefix| keys.is_within(prefix)));
        was_empty || !keys.is_empty()
    }
}

#[cfg(test)]
mod tests;
