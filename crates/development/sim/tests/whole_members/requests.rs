//! Random requests, as members write them into the log.

use bytes::Bytes;
use etched_fuzz::Rng;
use etched_member::state::member::MemberState;
use etched_proto::etcdserverpb::alarm_request::AlarmAction;
use etched_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etched_proto::etcdserverpb::request_op::Request as Op;
use etched_proto::etcdserverpb::{self as pb, InternalRaftRequest};
use etched_proto::{authpb, membershippb};
use prost::Message as _;

const KEYS: u64 = 9;
/// The highest lease id.
pub(crate) const LEASES: i64 = 6;

fn any_lease(rng: &mut Rng) -> i64 {
    1 + rng.below_u64(LEASES as u64) as i64
}

/// The maximum lease TTL, in seconds.
pub(crate) const TTL_MAX: i64 = 10;

fn key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&[b'a' + number as u8])
}

pub(crate) fn any_key(rng: &mut Rng) -> Bytes {
    key(rng.below_u64(KEYS))
}

/// The end of a range, empty for a single key.
pub(crate) fn any_end(rng: &mut Rng) -> Bytes {
    match rng.below_u64(4) {
        0 => Bytes::from_static(b"\0"),
        1 => key(rng.below_u64(KEYS + 1)),
        _ => Bytes::new(),
    }
}

pub(crate) fn put_of(key: Bytes, rng: &mut Rng) -> pb::PutRequest {
    let letter = b'a' + rng.below(26) as u8;
    let length = rng.pick(&[1, 10, 100, 300]);
    pb::PutRequest {
        key,
        value: vec![letter; length].into(),
        lease: if rng.chance(25) { any_lease(rng) } else { 0 },
        prev_kv: rng.chance(25),
        ..Default::default()
    }
}

fn delete_of(key: Bytes, range_end: Bytes, rng: &mut Rng) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key, range_end, prev_kv: rng.chance(25) }
}

/// Returns a random encoded request with this `id`, such as a member in this `state` might propose.
pub(crate) fn any(rng: &mut Rng, id: u64, state: &MemberState) -> Bytes {
    let mut entry =
        InternalRaftRequest { header: Some(header(rng, id, state)), ..Default::default() };
    let current = state.reader.current_revision();
    match rng.below_u64(100) {
        0..35 => {
            let key = any_key(rng);
            entry.put = Some(put_of(key, rng));
        }
        35..47 => {
            let key = any_key(rng);
            let end = any_end(rng);
            entry.delete_range = Some(delete_of(key, end, rng));
        }
        47..62 => entry.txn = Some(txn(rng, current, 0)),
        62..70 => {
            let revision = current - rng.below_u64(12) as i64 + 2;
            entry.compaction = Some(pb::CompactionRequest { revision, physical: false });
        }
        70..80 => {
            let id = any_lease(rng);
            let ttl = rng.pick(&[1, 3, TTL_MAX, TTL_MAX]);
            entry.lease_grant = Some(pb::LeaseGrantRequest { id, ttl });
        }
        80..84 => entry.lease_revoke = Some(pb::LeaseRevokeRequest { id: any_lease(rng) }),
        84..87 => entry.alarm = Some(alarm(rng)),
        87..97 => auth(rng, &mut entry),
        _ => cluster(rng, &mut entry),
    }
    entry.encode_to_vec().into()
}

/// Returns a request header, usually for an authorized user.
fn header(rng: &mut Rng, id: u64, state: &MemberState) -> pb::RequestHeader {
    let users = &state.auth;
    let username = rng.pick(&["root", "root", "root", "ann", "ann", ""]);
    if !users.is_enabled() || username.is_empty() {
        return pb::RequestHeader { id, ..Default::default() };
    }
    pb::RequestHeader { id, username: username.to_owned(), auth_revision: users.revision() }
}

/// A transaction that the API would accept: no key changes twice.
fn txn(rng: &mut Rng, current: i64, depth: usize) -> pb::TxnRequest {
    let compare = (0..rng.below(3)).map(|_| compare(rng, current)).collect();
    let mut branch = || {
        let mut keys: Vec<u64> = (0..KEYS).filter(|_| rng.chance(30)).collect();
        let mut ops: Vec<Op> = Vec::new();
        while let Some(number) = keys.pop() {
            ops.push(match rng.below_u64(6) {
                0 | 1 => Op::RequestDeleteRange(delete_of(key(number), Bytes::new(), rng)),
                2 => Op::RequestRange(pb::RangeRequest {
                    key: key(number),
                    range_end: any_end(rng),
                    // This revision may be compacted.
                    revision: if rng.chance(50) { (current - 5).max(1) } else { 0 },
                    ..Default::default()
                }),
                _ => Op::RequestPut(put_of(key(number), rng)),
            });
        }
        if depth == 0 && ops.is_empty() && rng.chance(50) {
            ops.push(Op::RequestTxn(txn(rng, current, 1)));
        }
        ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect()
    };
    let success = branch();
    let failure = branch();
    pb::TxnRequest { compare, success, failure }
}

fn compare(rng: &mut Rng, current: i64) -> pb::Compare {
    let revision = current - rng.below_u64(5) as i64;
    let (target, union) = match rng.below_u64(4) {
        0 => (CompareTarget::Create, TargetUnion::CreateRevision(0)),
        1 => (CompareTarget::Version, TargetUnion::Version(rng.below_u64(3) as i64)),
        2 => (CompareTarget::Lease, TargetUnion::Lease(any_lease(rng))),
        _ => (CompareTarget::Mod, TargetUnion::ModRevision(revision)),
    };
    let results = [CompareResult::Equal, CompareResult::Greater, CompareResult::Less];
    pb::Compare {
        result: rng.pick(&results) as i32,
        target: target as i32,
        key: any_key(rng),
        range_end: any_end(rng),
        target_union: Some(union),
    }
}

fn alarm(rng: &mut Rng) -> pb::AlarmRequest {
    // Deactivate the alarm more often than activating it.
    let action = if rng.chance(30) { AlarmAction::Activate } else { AlarmAction::Deactivate };
    let alarm = pb::AlarmType::Nospace as i32;
    pb::AlarmRequest { action: action as i32, member_id: 1 + rng.below_u64(2), alarm }
}

fn cluster(rng: &mut Rng, entry: &mut InternalRaftRequest) {
    if rng.chance(50) {
        let ver = rng.pick(&["3.6.0", "3.7.0"]).to_owned();
        entry.cluster_version_set = Some(membershippb::ClusterVersionSetRequest { ver });
    } else {
        let name = format!("name{}", rng.below(9));
        let url = format!("http://c{}", rng.below(9));
        let attributes = membershippb::Attributes { name, client_urls: vec![url] };
        entry.cluster_member_attr_set = Some(membershippb::ClusterMemberAttrSetRequest {
            member_id: 1 + rng.below_u64(5),
            member_attributes: Some(attributes),
        });
    }
}

fn user(name: &str) -> pb::AuthUserAddRequest {
    let options = Some(authpb::UserAddOptions { no_password: true });
    pb::AuthUserAddRequest { name: name.to_owned(), options, ..Default::default() }
}

fn permission(rng: &mut Rng) -> authpb::Permission {
    let key = any_key(rng);
    let range_end = any_end(rng);
    let perm_type = rng.below_u64(3) as i32;
    authpb::Permission { perm_type, key, range_end }
}

fn auth(rng: &mut Rng, entry: &mut InternalRaftRequest) {
    let name = rng.pick(&["ann", "ann", "ann", "bob", "root"]).to_owned();
    let role = rng.pick(&["reader", "reader", "writer", "root"]).to_owned();
    match rng.below_u64(12) {
        0 | 1 => entry.auth_user_add = Some(user(&name)),
        2 => entry.auth_user_delete = Some(pb::AuthUserDeleteRequest { name }),
        3 => entry.auth_role_add = Some(pb::AuthRoleAddRequest { name: role }),
        4 => entry.auth_role_delete = Some(pb::AuthRoleDeleteRequest { role }),
        5 | 6 => {
            entry.auth_user_grant_role = Some(pb::AuthUserGrantRoleRequest { user: name, role });
        }
        7 => entry.auth_user_revoke_role = Some(pb::AuthUserRevokeRoleRequest { name, role }),
        8 | 9 => {
            let perm = Some(permission(rng));
            entry.auth_role_grant_permission =
                Some(pb::AuthRoleGrantPermissionRequest { name: role, perm });
        }
        10 => {
            let authpb::Permission { key, range_end, .. } = permission(rng);
            entry.auth_role_revoke_permission =
                Some(pb::AuthRoleRevokePermissionRequest { role, key, range_end });
        }
        _ => entry.auth_disable = Some(pb::AuthDisableRequest {}),
    }
}

/// Returns entries that enable authentication and create a user who may write some keys. Their request ids start at
/// `id`.
pub(crate) fn enable_auth(id: u64) -> Vec<Bytes> {
    let root = || "root".to_owned();
    let reader = "reader".to_owned();
    let ann = "ann".to_owned();
    let perm = authpb::Permission {
        perm_type: authpb::permission::Type::Readwrite as i32,
        key: key(0),
        range_end: key(KEYS / 2),
    };
    let role = |name| pb::AuthRoleAddRequest { name };
    let entries = [
        InternalRaftRequest { auth_user_add: Some(user("root")), ..Default::default() },
        InternalRaftRequest { auth_role_add: Some(role(root())), ..Default::default() },
        InternalRaftRequest {
            auth_user_grant_role: Some(pb::AuthUserGrantRoleRequest { user: root(), role: root() }),
            ..Default::default()
        },
        InternalRaftRequest { auth_user_add: Some(user("ann")), ..Default::default() },
        InternalRaftRequest { auth_role_add: Some(role(reader.clone())), ..Default::default() },
        InternalRaftRequest {
            auth_role_grant_permission: Some(pb::AuthRoleGrantPermissionRequest {
                name: reader.clone(),
                perm: Some(perm),
            }),
            ..Default::default()
        },
        InternalRaftRequest {
            auth_user_grant_role: Some(pb::AuthUserGrantRoleRequest { user: ann, role: reader }),
            ..Default::default()
        },
        InternalRaftRequest { auth_enable: Some(pb::AuthEnableRequest {}), ..Default::default() },
    ];
    let with_id = |(mut entry, id): (InternalRaftRequest, u64)| {
        entry.header = Some(pb::RequestHeader { id, ..Default::default() });
        entry.encode_to_vec().into()
    };
    entries.into_iter().zip(id..).map(with_id).collect()
}

/// The number of entries that [`enable_auth`] returns.
pub(crate) const ENABLE_AUTH_REQUESTS: u64 = 8;
