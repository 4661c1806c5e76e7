//! The result of applying an entry: a response for each kind of request, or an error.

use etched_cluster::member::Member;
use etched_proto::authpb::Permission;
use etched_proto::etcdserverpb::AlarmMember;
use etched_proto::raw::{RawDeleteRangeResponse, RawPutResponse, RawTxnResponse};

use crate::error::Error;

/// The response to an applied entry.
#[derive(Debug)]
pub enum ApplyResponse {
    Put(RawPutResponse),
    DeleteRange(RawDeleteRangeResponse),
    Txn(RawTxnResponse),
    LeaseGranted {
        id: i64,
        ttl: i64,
    },
    LeaseRevoked,
    Compacted {
        physical: bool,
    },
    Alarms(Vec<AlarmMember>),
    Auth(Box<AuthResponse>),
    /// The members after a membership change.
    Members(Vec<Member>),
    /// The request succeeded and has no response data.
    Done,
}

/// The result of a proposal: its response, and the revision of the store after it.
#[derive(Debug)]
pub struct Outcome {
    pub result: Result<ApplyResponse, Error>,
    pub revision: i64,
}

/// The response to a request about users and roles.
#[derive(Debug, PartialEq, Eq)]
pub enum AuthResponse {
    /// Whether authentication is enabled, and the auth store's revision.
    Status { enabled: bool, revision: u64 },
    /// The result of a login. `assigned` is the simple token. If JWT is configured, a token containing `revision` is
    /// signed later.
    Token { assigned: String, revision: u64 },
    /// Names of users or roles.
    Names(Vec<String>),
    /// Permissions of a role.
    Permissions(Vec<Permission>),
    /// The request succeeded and has no response data.
    Done,
}
