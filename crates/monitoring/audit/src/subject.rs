//! Extracts the subject of a call: the keys, names and ids that it refers to.
//!
//! Only the fields listed here are logged. Everything else in a request or response is omitted.

use bytes::Bytes;
use etched_proto::authpb::Permission;
use etched_proto::schema::Schema;
use etched_proto::url::without_credentials;
use etched_proto::{as_go, etcdserverpb as pb, txn, v3electionpb, v3lockpb};
use prost::Message;

use crate::line::{FieldValue, KeyAccess, Operation};

use pb::request_op::Request;
use pb::response_op::Response;

#[derive(Debug, Default)]
pub(crate) struct Subject {
    pub(crate) keys: Vec<KeyAccess>,
    pub(crate) fields: Vec<(&'static str, FieldValue)>,
    /// For an Authenticate call, the name of the user who is logging in.
    pub(crate) login: Option<String>,
    /// Whether the request is read-only even though its method can write, such as a Txn without writes.
    pub(crate) is_read: bool,
}

/// The name of a method, without its service.
pub(crate) fn method_name(method: &str) -> &str {
    method.rsplit('/').next().unwrap_or(method)
}

/// Whether successful calls of this method are logged. This includes Snapshot, because it exposes all keys and
/// passwords.
pub fn is_always_logged(method: &str) -> bool {
    !matches!(
        method_name(method),
        "Range"
            | "RangeStream"
            | "Watch"
            | "LeaseKeepAlive"
            | "LeaseTimeToLive"
            | "LeaseLeases"
            | "MemberList"
            | "Status"
            | "Hash"
            | "HashKV"
            | "Leader"
            | "Observe"
            | "AuthStatus"
            | "UserGet"
            | "UserList"
            | "RoleGet"
            | "RoleList"
            | "Check"
            | "List"
            | "Usage"
            | "Quotas"
            | "Sample"
            | "Describe"
    )
}

/// Returns the lease id if the call is a LeaseRevoke.
pub(crate) fn revoked_lease(method: &str, request: &Bytes) -> Option<i64> {
    let call = method.ends_with("/LeaseRevoke").then_some(Call { method, request, response: None });
    Some(call?.request::<pb::LeaseRevokeRequest>()?.id)
}

/// Formats a lease id as etcdctl does.
pub(crate) fn lease_id_field(id: i64) -> FieldValue {
    FieldValue::Text(format!("{id:016x}"))
}

/// Formats a member id as etcdctl does.
pub(crate) fn member_id_field(id: u64) -> FieldValue {
    FieldValue::Text(format!("{id:x}"))
}

/// Decodes only the header, which is the first field of every response.
#[derive(Message)]
struct AnyResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<pb::ResponseHeader>,
}

/// The revision in the header of a response, or 0.
pub(crate) fn revision(response: &Bytes) -> i64 {
    let header = AnyResponse::decode(&response[..]).ok().and_then(|response| response.header);
    header.map_or(0, |header| header.revision)
}

/// The encoded messages of a call.
struct Call<'a> {
    method: &'a str,
    request: &'a Bytes,
    response: Option<&'a Bytes>,
}

impl Call<'_> {
    fn request<M: Message + Default>(&self) -> Option<M> {
        M::decode(self.request.clone()).ok().or_else(|| M::decode(self.normalized_request()?).ok())
    }

    /// Re-encodes the request. The server accepts some requests that prost rejects, and those must still be logged.
    fn normalized_request(&self) -> Option<Bytes> {
        as_go::rewrite(Schema::get().method(self.method)?.input, self.request).ok()
    }

    fn decode_response<M: Message + Default>(&self) -> Option<M> {
        M::decode(self.response.filter(|response| !response.is_empty())?.clone()).ok()
    }
}

impl Subject {
    /// Extracts the subject of a call. Returns `None` if the request is malformed or has no subject.
    pub(crate) fn from_call(
        method: &str,
        request: &Bytes,
        response: Option<&Bytes>,
    ) -> Option<Self> {
        let call = Call { method, request, response };
        let subject = Self::default();
        match method.split_once('/')?.0 {
            "etcdserverpb.KV" | "etcdserverpb.Watch" => subject.describe_kv(&call),
            "etcdserverpb.Lease" => subject.describe_lease(&call),
            "etcdserverpb.Auth" => subject.describe_auth(&call),
            "v3lockpb.Lock" | "v3electionpb.Election" => subject.describe_lock_or_election(&call),
            _ => subject.describe_cluster(&call),
        }
    }

    fn with(mut self, name: &'static str, value: FieldValue) -> Self {
        self.fields.push((name, value));
        self
    }

    fn text(self, name: &'static str, text: impl Into<String>) -> Self {
        self.with(name, FieldValue::Text(text.into()))
    }

    fn with_keys(mut self, keys: KeyAccess) -> Self {
        self.keys.push(keys);
        self
    }

    fn with_lease(self, id: i64) -> Self {
        if id == 0 { self } else { self.with("lease", lease_id_field(id)) }
    }

    fn describe_kv(self, call: &Call<'_>) -> Option<Self> {
        Some(match method_name(call.method) {
            "Put" => {
                let put: pb::PutRequest = call.request()?;
                self.with_lease(put.lease).with_keys(KeyAccess::single(Operation::Put, put.key))
            }
            "DeleteRange" => {
                self.with_keys(deletion(&call.request()?, call.decode_response().as_ref()))
            }
            "Txn" => self.describe_txn(call)?,
            "Compact" => {
                let revision = call.request::<pb::CompactionRequest>()?.revision;
                self.with("compact_revision", FieldValue::Number(revision))
            }
            "Watch" => {
                let watch = call.request::<pb::WatchRequest>()?.request_union?;
                let pb::watch_request::RequestUnion::CreateRequest(watch) = watch else {
                    return None;
                };
                self.with_keys(KeyAccess::range(Operation::Watch, watch.key, watch.range_end))
            }
            _ => self.with_keys(read(&call.request()?)),
        })
    }

    /// Describes a transaction. If there is a response, lists the writes that the transaction made, or its comparisons
    /// if it made no writes.
    fn describe_txn(mut self, call: &Call<'_>) -> Option<Self> {
        let decoded = txn::decode(call.request.clone()).ok();
        let txn = decoded.or_else(|| txn::decode(call.normalized_request()?).ok())?;
        self.is_read = !has_writes(&txn);
        if self.is_read && call.response.is_some() {
            return Some(self);
        }
        let response: Option<pb::TxnResponse> = call.decode_response();
        add_operations(&txn, response.as_ref(), &mut self.keys);
        if self.keys.is_empty() {
            let compared = |compare: pb::Compare| {
                KeyAccess::range(Operation::Compare, compare.key, compare.range_end)
            };
            self.keys.extend(txn.compare.into_iter().map(compared));
        }
        self.fields
            .extend(response.map(|response| ("succeeded", FieldValue::Bool(response.succeeded))));
        Some(self)
    }

    fn describe_lease(self, call: &Call<'_>) -> Option<Self> {
        Some(match method_name(call.method) {
            "LeaseGrant" => {
                let grant: pb::LeaseGrantRequest = call.request()?;
                let granted = call.decode_response::<pb::LeaseGrantResponse>();
                let (id, ttl) = granted.map_or((grant.id, grant.ttl), |new| (new.id, new.ttl));
                self.with_lease(id).with("ttl", FieldValue::Number(ttl))
            }
            "LeaseRevoke" => self.with_lease(call.request::<pb::LeaseRevokeRequest>()?.id),
            "LeaseTimeToLive" => self.with_lease(call.request::<pb::LeaseTimeToLiveRequest>()?.id),
            _ => self,
        })
    }

    /// A participant's key in a lock or election consists of the name, a slash and the lease id.
    fn describe_lock_or_election(self, call: &Call<'_>) -> Option<Self> {
        let join = |subject: Self, name: Bytes, lease: i64, key: Option<Bytes>| {
            let lease_hex = if lease == 0 { String::new() } else { format!("{lease:x}") };
            let key =
                key.unwrap_or_else(|| [&name[..], b"/", lease_hex.as_bytes()].concat().into());
            subject.with_lease(lease).with_keys(KeyAccess::single(Operation::Put, key))
        };
        Some(match method_name(call.method) {
            "Lock" => {
                let lock: v3lockpb::LockRequest = call.request()?;
                let key =
                    call.decode_response::<v3lockpb::LockResponse>().map(|response| response.key);
                join(self, lock.name, lock.lease, key)
            }
            "Campaign" => {
                let campaign: v3electionpb::CampaignRequest = call.request()?;
                let response = call.decode_response::<v3electionpb::CampaignResponse>();
                join(
                    self,
                    campaign.name,
                    campaign.lease,
                    response.and_then(|response| Some(response.leader?.key)),
                )
            }
            "Unlock" => {
                let key = call.request::<v3lockpb::UnlockRequest>()?.key;
                self.with_keys(KeyAccess::single(Operation::Delete, key))
            }
            "Proclaim" => {
                let leader = call.request::<v3electionpb::ProclaimRequest>()?.leader?;
                self.with_keys(KeyAccess::single(Operation::Put, leader.key))
            }
            "Resign" => {
                let leader = call.request::<v3electionpb::ResignRequest>()?.leader?;
                self.with_keys(KeyAccess::single(Operation::Delete, leader.key))
            }
            _ => {
                let name = call.request::<v3electionpb::LeaderRequest>()?.name;
                self.with_keys(KeyAccess::single(
                    Operation::Read,
                    [&name[..], b"/"].concat().into(),
                ))
            }
        })
    }

    fn describe_auth(self, call: &Call<'_>) -> Option<Self> {
        // Several request types can be decoded as `AuthUserGetRequest`, because each has the name as its first field.
        let first_name = || Some(call.request::<pb::AuthUserGetRequest>()?.name);
        Some(match method_name(call.method) {
            "Authenticate" => Self { login: first_name(), ..self },
            "UserAdd" | "UserGet" | "UserDelete" | "UserChangePassword" => {
                self.text("name", first_name()?)
            }
            "UserGrantRole" | "UserRevokeRole" => {
                let pb::AuthUserGrantRoleRequest { user, role } = call.request()?;
                self.text("name", user).text("role", role)
            }
            "RoleAdd" | "RoleGet" | "RoleDelete" => self.text("role", first_name()?),
            "RoleGrantPermission" => {
                let grant: pb::AuthRoleGrantPermissionRequest = call.request()?;
                let permission: Permission = grant.perm.unwrap_or_default();
                self.text("role", grant.name)
                    .text("permission", permission.perm_type().as_str_name())
                    .with_keys(KeyAccess::range(
                        Operation::Permission,
                        permission.key,
                        permission.range_end,
                    ))
            }
            "RoleRevokePermission" => {
                let pb::AuthRoleRevokePermissionRequest { role, key, range_end } =
                    call.request()?;
                self.text("role", role).with_keys(KeyAccess::range(
                    Operation::Permission,
                    key,
                    range_end,
                ))
            }
            _ => self,
        })
    }

    fn describe_cluster(self, call: &Call<'_>) -> Option<Self> {
        let with_member = |subject: Self, id| subject.with("member_id", member_id_field(id));
        Some(match method_name(call.method) {
            "MemberAdd" => {
                let add: pb::MemberAddRequest = call.request()?;
                let added = call
                    .decode_response::<pb::MemberAddResponse>()
                    .and_then(|response| response.member);
                let subject = added.iter().map(|new| new.id).fold(self, with_member);
                subject.peer_urls(&add.peer_urls).with("learner", FieldValue::Bool(add.is_learner))
            }
            "MemberUpdate" => {
                let update: pb::MemberUpdateRequest = call.request()?;
                with_member(self, update.id).peer_urls(&update.peer_urls)
            }
            "MemberRemove" => with_member(self, call.request::<pb::MemberRemoveRequest>()?.id),
            "MemberPromote" => with_member(self, call.request::<pb::MemberPromoteRequest>()?.id),
            "MoveLeader" => with_member(self, call.request::<pb::MoveLeaderRequest>()?.target_id),
            "Alarm" => {
                let alarm: pb::AlarmRequest = call.request()?;
                let is_read = alarm.action == pb::alarm_request::AlarmAction::Get as i32;
                with_member(Self { is_read, ..self }, alarm.member_id)
                    .text("action", alarm.action().as_str_name())
                    .text("alarm", alarm.alarm().as_str_name())
            }
            "Downgrade" => {
                let downgrade: pb::DowngradeRequest = call.request()?;
                self.text("action", downgrade.action().as_str_name())
                    .text("version", downgrade.version)
            }
            _ => self,
        })
    }

    /// Adds the peer URLs without their userinfo, which may contain a password.
    fn peer_urls(self, urls: &[String]) -> Self {
        let urls: Vec<_> = urls.iter().map(|url| without_credentials(url)).collect();
        self.text("peer_urls", urls.join(","))
    }
}

fn read(range: &pb::RangeRequest) -> KeyAccess {
    KeyAccess::range(Operation::Read, range.key.clone(), range.range_end.clone())
}

fn deletion(
    request: &pb::DeleteRangeRequest,
    response: Option<&pb::DeleteRangeResponse>,
) -> KeyAccess {
    KeyAccess::range(Operation::Delete, request.key.clone(), request.range_end.clone())
        .with_deleted(response.map(|response| response.deleted))
}

fn has_writes(txn: &pb::TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
        Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) => true,
        Some(Request::RequestTxn(inner)) => has_writes(inner),
        Some(Request::RequestRange(_)) | None => false,
    })
}

/// Adds the writes that the response confirms. Without a response, adds all operations of both branches.
fn add_operations(
    txn: &pb::TxnRequest,
    response: Option<&pb::TxnResponse>,
    keys: &mut Vec<KeyAccess>,
) {
    let branches: [&[pb::RequestOp]; 2] = match response.map(|response| response.succeeded) {
        Some(true) => [&txn.success, &[]],
        Some(false) => [&txn.failure, &[]],
        None => [&txn.success, &txn.failure],
    };
    for (position, operation) in branches.into_iter().flatten().enumerate() {
        let op_response =
            response.and_then(|response| response.responses.get(position)?.response.as_ref());
        match (&operation.request, op_response) {
            (Some(Request::RequestPut(put)), _) => {
                keys.push(KeyAccess::single(Operation::Put, put.key.clone()));
            }
            (
                Some(Request::RequestDeleteRange(delete)),
                Some(Response::ResponseDeleteRange(op_response)),
            ) => {
                keys.push(deletion(delete, Some(op_response)));
            }
            (Some(Request::RequestDeleteRange(delete)), _) => keys.push(deletion(delete, None)),
            (Some(Request::RequestTxn(inner)), Some(Response::ResponseTxn(op_response))) => {
                add_operations(inner, Some(op_response), keys);
            }
            (Some(Request::RequestTxn(inner)), _) => add_operations(inner, None, keys),
            (Some(Request::RequestRange(range)), None) => keys.push(read(range)),
            (Some(Request::RequestRange(_)) | None, _) => {}
        }
    }
}
