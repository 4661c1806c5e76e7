//! The requests that the model knows, as entries of the log and as calls.

use bytes::Bytes;
use etched_proto::authpb::Permission;
use etched_proto::etcdserverpb as pb;
use etched_proto::schema::{Kind, Schema};
use pb::request_op::Request;
use prost::Message;

use super::keys::{Span, operations};

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Command {
    Keys(Request),
    Compact(i64),
    Grant {
        id: i64,
        ttl: i64,
    },
    Revoke(i64),
    Renew(i64),
    /// Reads a lease with its keys.
    TimeToLive(i64),
    ListLeases,
    Login(String),
    Users(UserCommand),
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum UserCommand {
    Enable,
    AddUser(String),
    DeleteUser(String),
    ChangePassword(String),
    AddRole(String),
    DeleteRole(String),
    GrantRole { user: String, role: String },
    RevokeRole { user: String, role: String },
    GrantPermission { role: String, permission: Permission },
    RevokePermission { role: String, span: Span },
}

impl Command {
    /// Returns `None` for an entry that changes nothing in the model.
    pub(crate) fn from_entry(entry: pb::InternalRaftRequest) -> Option<Self> {
        let users = UserCommand::from_entry(&entry).map(Self::Users);
        let keys = None
            .or(entry.range.map(Request::RequestRange))
            .or(entry.put.map(Request::RequestPut))
            .or(entry.delete_range.map(Request::RequestDeleteRange))
            .or(entry.txn.map(Request::RequestTxn));
        users
            .or(keys.map(Self::Keys))
            .or(entry.compaction.map(|request| Self::Compact(request.revision)))
            .or(entry.lease_grant.map(|request| Self::Grant { id: request.id, ttl: request.ttl }))
            .or(entry.lease_revoke.map(|request| Self::Revoke(request.id)))
            .or(entry.authenticate.map(|request| Self::Login(request.name)))
    }

    /// Returns the command of a call to `method`, if the model knows it.
    pub(crate) fn from_call(method: &str, request: Bytes) -> Option<Self> {
        let schema = Schema::get();
        let input = schema.method(method).expect("the method is in the schema").input;
        match schema.message(input).name.rsplit('.').next() {
            Some("LeaseKeepAliveRequest") => {
                return pb::LeaseKeepAliveRequest::decode(request)
                    .ok()
                    .map(|request| Self::Renew(request.id));
            }
            Some("LeaseTimeToLiveRequest") => {
                let request = pb::LeaseTimeToLiveRequest::decode(request).ok();
                return request.map(|request| Self::TimeToLive(request.id));
            }
            Some("LeaseLeasesRequest") => return Some(Self::ListLeases),
            Some("AuthenticateRequest") => {
                return pb::AuthenticateRequest::decode(request)
                    .ok()
                    .map(|request| Self::Login(request.name));
            }
            _ => {}
        }
        // The entry of any other call has a field for its request.
        let entry =
            schema.find("etcdserverpb.InternalRaftRequest").expect("the message is in the schema");
        let field =
            schema.message(entry).fields.iter().find(|field| field.kind == Kind::Message(input))?;
        let mut wire = Vec::new();
        prost::encoding::bytes::encode(field.number, &request, &mut wire);
        Self::from_entry(Message::decode(Bytes::from(wire)).expect("the request decodes"))
    }

    /// Whether a member serves the command without an entry.
    pub(crate) fn is_read(&self) -> bool {
        self.ranges().is_some()
            || matches!(self, Self::Renew(_) | Self::TimeToLive(_) | Self::ListLeases)
    }

    /// Whether a member may serve the command from its own, possibly stale, state.
    pub(crate) fn is_serializable(&self) -> bool {
        self.ranges().is_some_and(|requests| {
            !requests.is_empty() && requests.iter().all(|range| range.serializable)
        })
    }

    /// The puts of all branches.
    pub(crate) fn puts(&self) -> Vec<&pb::PutRequest> {
        let mut pending = if let Self::Keys(request) = self { vec![request] } else { Vec::new() };
        let mut puts = Vec::new();
        while let Some(request) = pending.pop() {
            match request {
                Request::RequestPut(put) => puts.push(put),
                Request::RequestTxn(txn) => pending.extend(operations(txn)),
                Request::RequestRange(_) | Request::RequestDeleteRange(_) => {}
            }
        }
        puts
    }

    /// Returns the ranges of a command that has no other operations.
    fn ranges(&self) -> Option<Vec<&pb::RangeRequest>> {
        let requests = match self {
            Self::Keys(Request::RequestTxn(txn)) => operations(txn).collect(),
            Self::Keys(request) => vec![request],
            _ => return None,
        };
        requests.into_iter().map(as_range).collect()
    }
}

impl UserCommand {
    fn from_entry(entry: &pb::InternalRaftRequest) -> Option<Self> {
        let grant_role = |request: pb::AuthUserGrantRoleRequest| Self::GrantRole {
            user: request.user,
            role: request.role,
        };
        let revoke_role = |request: pb::AuthUserRevokeRoleRequest| Self::RevokeRole {
            user: request.name,
            role: request.role,
        };
        let grant = |request: pb::AuthRoleGrantPermissionRequest| Self::GrantPermission {
            role: request.name,
            permission: request.perm.expect("clients give a permission"),
        };
        let revoke = |request: pb::AuthRoleRevokePermissionRequest| Self::RevokePermission {
            role: request.role,
            span: Span { key: request.key, end: request.range_end },
        };
        None.or(entry.auth_enable.map(|_| Self::Enable))
            .or(entry.auth_user_add.clone().map(|request| Self::AddUser(request.name)))
            .or(entry.auth_user_delete.clone().map(|request| Self::DeleteUser(request.name)))
            .or(entry
                .auth_user_change_password
                .clone()
                .map(|request| Self::ChangePassword(request.name)))
            .or(entry.auth_role_add.clone().map(|request| Self::AddRole(request.name)))
            .or(entry.auth_role_delete.clone().map(|request| Self::DeleteRole(request.role)))
            .or(entry.auth_user_grant_role.clone().map(grant_role))
            .or(entry.auth_user_revoke_role.clone().map(revoke_role))
            .or(entry.auth_role_grant_permission.clone().map(grant))
            .or(entry.auth_role_revoke_permission.clone().map(revoke))
    }
}

const fn as_range(request: &Request) -> Option<&pb::RangeRequest> {
    if let Request::RequestRange(range) = request { Some(range) } else { None }
}
