//! One sample of a whole cluster. Its JSON form is the output of `etchedutl top -w json`.

use std::fmt;

use bytes::Bytes;
use etched_proto::keys;
use serde::{Serialize, Serializer};

#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// For how long calls were counted.
    pub seconds: f64,
    /// The user to whose calls the report is restricted, because they lack the root role.
    pub only_user: Option<String>,
    /// The names of the members that have answered.
    pub members: Vec<String>,
    pub missing: Vec<Missing>,
    /// The exact sum of all callers.
    pub total: Load,
    /// Most requests first.
    pub callers: Vec<Caller>,
    /// Most operations first.
    pub prefixes: Vec<Prefix>,
    /// Whether a member had too many callers or prefixes to count each. Their figures are then lower bounds.
    pub is_approximate: bool,
    /// The furthest behind first.
    pub watchers: Vec<Watcher>,
    /// The most contended first.
    pub locks: Vec<Lock>,
    /// Those that have gone without a renewal for the largest part of their TTL first.
    pub leases: Vec<Lease>,
    /// The refused ones first, then by expiry.
    pub certificates: Vec<Certificate>,
    /// The number of lagging watchers, locks, leases and certificates that a member has left out, at least.
    pub omitted_watchers: u64,
    pub omitted_locks: u64,
    pub omitted_leases: u64,
    pub omitted_certificates: u64,
}

/// A member whose clients are not in the report.
#[derive(Debug, Serialize)]
pub struct Missing {
    pub member: String,
    pub reason: Reason,
    /// A sentence that says why, and what is missing.
    pub text: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// The member runs etcd, or an etched without the service.
    Unsupported,
    Unreachable,
    Unauthenticated,
    Refused,
}

/// Who is behind a call.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Party {
    pub kind: Kind,
    pub name: String,
    /// The IP address and port, if this is about one connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    User,
    Certificate,
    Address,
}

/// A key or a prefix. It is displayed and serialised as one line of text, with [`keys::display`].
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key(pub Bytes);

/// Sums over the window.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Load {
    pub requests: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

#[derive(Debug, Serialize)]
pub struct Caller {
    #[serde(flatten)]
    pub party: Party,
    #[serde(flatten)]
    pub load: Load,
    /// The members that it has called.
    pub members: Vec<String>,
}

/// Sums over the window.
#[derive(Debug, Default, Serialize)]
pub struct Prefix {
    pub prefix: Key,
    pub reads: u64,
    pub read_bytes: u64,
    pub writes: u64,
    pub written_bytes: u64,
}

/// A watcher that lags.
#[derive(Debug, Serialize)]
pub struct Watcher {
    pub owner: Party,
    pub member: String,
    /// Empty if the caller may not read the watched keys.
    pub key: Key,
    pub range_end: Key,
    pub revisions: i64,
    pub pending_events: u64,
}

/// A lease and its most recent renewal.
#[derive(Debug, Serialize)]
pub struct Lease {
    /// In hexadecimal, as etcdctl prints it.
    pub id: String,
    pub renewer: Party,
    pub member: String,
    /// False if `renewer` has only granted it.
    pub is_renewed: bool,
    pub idle_seconds: f64,
    /// The granted TTL in seconds.
    pub ttl: i64,
    pub keys: Vec<Key>,
    pub has_more_keys: bool,
}

/// A lock or an election.
#[derive(Debug, Serialize)]
pub struct Lock {
    pub name: Key,
    /// `None` if the queue is too long to sort.
    pub holder: Option<Contender>,
    /// The first waiters, in order.
    pub waiters: Vec<Contender>,
    pub waiter_count: u64,
}

#[derive(Debug, Serialize)]
pub struct Contender {
    /// `None` for a key without a lease.
    pub lease: Option<String>,
    /// `None` if no member that has answered knows the renewer, or if that is another user's business.
    pub renewer: Option<Party>,
    pub member: Option<String>,
}

/// A certificate on open connections to one member, which expires soon or would be refused there.
#[derive(Debug, Serialize)]
pub struct Certificate {
    pub name: String,
    pub member: String,
    /// Seconds since 1970.
    pub expires_at: i64,
    pub expires_soon: bool,
    /// Why a new connection would be refused.
    pub refusal: Option<String>,
    pub connections: u64,
    pub addresses: Vec<String>,
}

impl fmt::Display for Key {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&keys::display(&self.0))
    }
}

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl Watcher {
    /// Describes the watched keys.
    pub fn keys(&self) -> String {
        let Self { key, range_end, .. } = self;
        match &range_end.0[..] {
            _ if key.0.is_empty() => "(keys that you may not read)".to_owned(),
            b"" => key.to_string(),
            b"\0" if key.0 == keys::UNBOUNDED => "(all keys)".to_owned(),
            end if end == keys::prefix_end(&key.0) => format!("{key}*"),
            b"\0" => format!("{key} and all later keys"),
            _ => format!("{key} up to {range_end}"),
        }
    }
}
