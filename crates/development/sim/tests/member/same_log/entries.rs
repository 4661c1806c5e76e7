//! Generates random raft entries of every kind that members may propose, including invalid entries and entries that
//! have no effect.
//!
//! Entries that would stop every member are not generated. `compat-tests/peer` sends the same kinds of entries to etcd
//! and etched to check their effects. Here the entries only need to exercise a lot of code.

use bytes::{BufMut, Bytes, BytesMut};
use etched_consensus::{ConfChange, ConfChangeKind};
use etched_fuzz::Rng;
use etched_permissions::Caller;
use etched_proto::etcdserverpb::{self as pb, compare::TargetUnion, request_op::Request as Op};
use etched_proto::{authpb, membershippb};
use etched_wal::{Entry, EntryKind};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

use etched_apply::raft_request::{self, RequestKind};
use etched_cluster::member::Member;

const KEYS: [&[u8]; 9] = [b"a", b"b", b"bb", b"c", b"d", b"d\0", b"e", b"\0", b"\xff\xff"];
const ENDS: [&[u8]; 9] = [b"", b"", b"", b"", b"", b"c", b"e", b"\0", b"a"];
const LEASES: [i64; 7] = [0, 1, 2, 3, 4, -5, 1 << 60];
const USERS: [&str; 7] = ["root", "root", "root", "alice", "bob", "carol", ""];
const ROLES: [&str; 5] = ["root", "reader", "writer", "both", ""];
/// The ids of members that are never started.
const OTHER_MEMBER_IDS: [u64; 5] = [101, 102, 103, 104, 1 << 63];

pub(super) struct Entries {
    rng: Rng,
    /// The store's approximate current revision.
    revision: i64,
    floor: i64,
    /// The term of the last entry.
    term: u64,
    index: u64,
}

impl Entries {
    /// Creates a generator for the entries after `index`.
    pub(super) fn new(seed: u64, index: u64) -> Self {
        Self { rng: Rng::new(seed), revision: 1, floor: 0, term: 1, index }
    }

    /// Generates `count` entries for a store with this compact revision and current revision.
    pub(super) fn batch(&mut self, count: usize, (floor, revision): (i64, i64)) -> Vec<Entry> {
        self.floor = floor;
        self.revision = revision;
        let mut batch = Vec::new();
        // Usually clear the alarms and disable authentication, which would otherwise soon reject every request.
        if self.rng.chance(80) {
            self.clear_alarms_and_auth(&mut batch);
        }
        if self.rng.chance(50) {
            let large_txn = self.large_txn();
            batch.push(self.for_user("root", RequestKind::Txn, &large_txn));
        }
        if self.rng.chance(50) {
            self.enable_auth(&mut batch);
        }
        for _ in 0..count {
            let next = self.next();
            batch.push(next);
        }
        batch
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.rng.below(from.len())]
    }

    fn below(&mut self, bound: i64) -> i64 {
        self.rng.below_u64(bound as u64) as i64
    }

    fn key(&mut self) -> Bytes {
        Bytes::from_static(self.pick(&KEYS))
    }

    fn end(&mut self) -> Bytes {
        Bytes::from_static(self.pick(&ENDS))
    }

    fn value(&mut self) -> Bytes {
        let length = if self.rng.chance(10) { self.rng.below_u64(900) } else { 1 };
        format!("v{}{}", self.rng.below_u64(6), "-".repeat(length as usize)).into()
    }

    fn entry(&mut self, kind: EntryKind, data: Bytes) -> Entry {
        self.index += 1;
        Entry { term: self.term, index: self.index, kind, data }
    }

    /// Returns a request from `user`, with an auth revision that is never stale.
    fn for_user(&mut self, user: &str, kind: RequestKind, message: &impl Message) -> Entry {
        let caller = Caller { username: user.to_owned(), revision: 1 << 30 };
        let data =
            raft_request::encode_with_caller(self.index, &caller, kind, &message.encode_to_vec());
        self.entry(EntryKind::Normal, data)
    }

    fn for_any_user(&mut self, kind: RequestKind, message: &impl Message) -> Entry {
        let user = self.pick(&USERS);
        self.for_user(user, kind, message)
    }

    /// Clears all alarms, and disables authentication.
    fn clear_alarms_and_auth(&mut self, batch: &mut Vec<Entry>) {
        for member_id in 0..2 {
            for alarm in [pb::AlarmType::Nospace as i32, pb::AlarmType::Corrupt as i32] {
                let action = pb::alarm_request::AlarmAction::Deactivate as i32;
                let disarm = pb::AlarmRequest { action, member_id, alarm };
                batch.push(self.for_user("root", RequestKind::Alarm, &disarm));
            }
        }
        batch.push(self.for_user("root", RequestKind::AuthDisable, &pb::AuthDisableRequest {}));
    }

    /// Enables authentication, with users that have some permissions.
    fn enable_auth(&mut self, batch: &mut Vec<Entry>) {
        for (name, role) in [("root", "root"), ("alice", "reader"), ("bob", "writer")] {
            let name = name.to_owned();
            let role = role.to_owned();
            let user = pb::AuthUserAddRequest {
                name: name.clone(),
                hashed_password: "aGFzaA==".to_owned(),
                ..Default::default()
            };
            batch.push(self.for_user("root", RequestKind::AuthUserAdd, &user));
            let add = pb::AuthRoleAddRequest { name: role.clone() };
            batch.push(self.for_user("root", RequestKind::AuthRoleAdd, &add));
            let perm = Some(self.permission());
            let grant_permission = pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm };
            batch.push(self.for_user(
                "root",
                RequestKind::AuthRoleGrantPermission,
                &grant_permission,
            ));
            let grant = pb::AuthUserGrantRoleRequest { user: name, role };
            batch.push(self.for_user("root", RequestKind::AuthUserGrantRole, &grant));
        }
        batch.push(self.for_user("root", RequestKind::AuthEnable, &pb::AuthEnableRequest {}));
    }

    /// Returns a transaction that puts so many keys that compacting them takes more than one step.
    fn large_txn(&mut self) -> pb::TxnRequest {
        let put = |number| {
            let key = format!("b{number:03}").into();
            let value = self.value();
            let put = pb::PutRequest { key, value, ..Default::default() };
            pb::RequestOp { request: Some(Op::RequestPut(put)) }
        };
        pb::TxnRequest { success: (0..80).map(put).collect(), ..Default::default() }
    }

    fn permission(&mut self) -> authpb::Permission {
        let perm_type = self.rng.below_u64(3) as i32;
        authpb::Permission { perm_type, key: self.key(), range_end: self.end() }
    }

    fn next(&mut self) -> Entry {
        match self.rng.below_u64(100) {
            0..40 => {
                let put = self.put(true);
                self.for_any_user(RequestKind::Put, &put)
            }
            40..46 => {
                let delete = self.delete();
                self.for_any_user(RequestKind::DeleteRange, &delete)
            }
            46..64 => {
                let (txn, _) = self.txn(3, false);
                self.for_any_user(RequestKind::Txn, &txn)
            }
            64..75 => self.lease(),
            75..79 => self.compaction(),
            79..81 => self.alarm(),
            81..89 => self.users(),
            89..92 => self.cluster(),
            92..97 => self.member(),
            97..99 => self.unusual_entry(),
            _ => {
                // The leader changes.
                self.term += 1 + self.rng.below_u64(3);
                self.entry(EntryKind::Normal, Bytes::new())
            }
        }
    }

    fn put(&mut self, may_keep: bool) -> pb::PutRequest {
        let lease = if self.rng.chance(30) { self.pick(&LEASES) } else { 0 };
        pb::PutRequest {
            key: self.key(),
            value: self.value(),
            lease,
            prev_kv: self.rng.chance(20),
            ignore_value: may_keep && self.rng.chance(15),
            ignore_lease: may_keep && self.rng.chance(15),
        }
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        let key = self.key();
        let range_end = self.end();
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.rng.chance(20) }
    }

    /// Generates a transaction, and also returns whether keys may have been deleted by the end of it. Later puts need
    /// this information, because `ignore_value` and `ignore_lease` cannot be used on a deleted key.
    fn txn(&mut self, depth: u32, deleted: bool) -> (pb::TxnRequest, bool) {
        let compare = (0..self.rng.below_u64(3)).map(|_| self.compare()).collect();
        let (success, success_deleted) = self.branch(depth, deleted);
        let (failure, failure_deleted) = self.branch(depth, deleted);
        (pb::TxnRequest { compare, success, failure }, success_deleted || failure_deleted)
    }

    fn branch(&mut self, depth: u32, mut deleted: bool) -> (Vec<pb::RequestOp>, bool) {
        let mut ops = Vec::new();
        for _ in 0..self.rng.below_u64(4) {
            let op = match self.rng.below_u64(10) {
                0..4 => Op::RequestPut(self.put(!deleted)),
                4..6 => {
                    deleted = true;
                    Op::RequestDeleteRange(self.delete())
                }
                6..8 if depth > 0 => {
                    let (nested, nested_deleted) = self.txn(depth - 1, deleted);
                    deleted = nested_deleted;
                    Op::RequestTxn(nested)
                }
                _ => {
                    let key = self.key();
                    let range_end = self.end();
                    // A compacted revision fails the whole transaction.
                    let revision =
                        if self.rng.chance(85) { 0 } else { self.below(self.revision + 10) };
                    Op::RequestRange(pb::RangeRequest {
                        key,
                        range_end,
                        revision,
                        ..Default::default()
                    })
                }
            };
            ops.push(pb::RequestOp { request: Some(op) });
        }
        (ops, deleted)
    }

    fn compare(&mut self) -> pb::Compare {
        let recent_revision = (self.revision - self.below(20)).max(0);
        let target = self.rng.below_u64(5) as i32;
        let operand = match target {
            0 => TargetUnion::Version(self.below(4)),
            1 => TargetUnion::CreateRevision(self.below(2) * recent_revision),
            2 => TargetUnion::ModRevision(self.below(2) * recent_revision),
            3 => TargetUnion::Value(self.value()),
            _ => TargetUnion::Lease(self.pick(&LEASES)),
        };
        let range_end = if self.rng.chance(30) { self.end() } else { Bytes::new() };
        let result = self.rng.below_u64(4) as i32;
        let key = self.key();
        pb::Compare { result, target, key, range_end, target_union: Some(operand) }
    }

    /// Returns a compaction, usually at an existing revision.
    fn compaction(&mut self) -> Entry {
        let revision = match self.rng.below_u64(10) {
            0 => self.revision + 1_000_000,
            1 => self.floor,
            _ => self.floor + 1 + self.below((self.revision - self.floor).max(1)),
        };
        let request = pb::CompactionRequest { revision, physical: self.rng.chance(50) };
        self.for_user("root", RequestKind::Compaction, &request)
    }

    fn lease(&mut self) -> Entry {
        let id = self.pick(&LEASES);
        match self.rng.below_u64(10) {
            0..6 => {
                let ttl = self.pick(&[-1, 0, 10, 3600, 7200, 9_000_000_000, 9_000_000_001]);
                self.for_any_user(RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id, ttl })
            }
            6..8 => self.for_any_user(RequestKind::LeaseRevoke, &pb::LeaseRevokeRequest { id }),
            _ => {
                let checkpoint = |_| {
                    let id = self.pick(&LEASES);
                    let remaining_ttl = self.below(5000) - 1;
                    pb::LeaseCheckpoint { id, remaining_ttl }
                };
                let checkpoints = (0..4).map(checkpoint).collect();
                let request = pb::LeaseCheckpointRequest { checkpoints };
                self.for_any_user(RequestKind::LeaseCheckpoint, &request)
            }
        }
    }

    /// Returns an alarm request. Deactivation is the most likely action, because an active alarm blocks most later
    /// requests.
    fn alarm(&mut self) -> Entry {
        let action = self.pick(&[0, 1, 2, 2, 2]);
        let alarm = self.rng.below_u64(3) as i32;
        let request = pb::AlarmRequest { action, member_id: self.rng.below_u64(2), alarm };
        self.for_any_user(RequestKind::Alarm, &request)
    }

    fn users(&mut self) -> Entry {
        let name = self.pick(&USERS).to_owned();
        let role = self.pick(&ROLES).to_owned();
        let hashed_password = self.pick(&["", "aGFzaA==", "b3RoZXI=", "no base64"]).to_owned();
        let password = String::new();
        match self.rng.below_u64(9) {
            0 => {
                let options = Some(authpb::UserAddOptions { no_password: self.rng.chance(50) });
                let user = pb::AuthUserAddRequest { name, password, hashed_password, options };
                self.for_user("root", RequestKind::AuthUserAdd, &user)
            }
            1 => self.for_user(
                "root",
                RequestKind::AuthUserDelete,
                &pb::AuthUserDeleteRequest { name },
            ),
            2 => {
                let change = pb::AuthUserChangePasswordRequest { name, password, hashed_password };
                self.for_user("root", RequestKind::AuthUserChangePassword, &change)
            }
            3 => {
                let grant = pb::AuthUserGrantRoleRequest { user: name, role };
                self.for_user("root", RequestKind::AuthUserGrantRole, &grant)
            }
            4 => {
                let revoke = pb::AuthUserRevokeRoleRequest { name, role };
                self.for_user("root", RequestKind::AuthUserRevokeRole, &revoke)
            }
            5 => self.for_user(
                "root",
                RequestKind::AuthRoleAdd,
                &pb::AuthRoleAddRequest { name: role },
            ),
            6 => self.for_user(
                "root",
                RequestKind::AuthRoleDelete,
                &pb::AuthRoleDeleteRequest { role },
            ),
            7 => {
                let perm = Some(self.permission());
                let grant_permission = pb::AuthRoleGrantPermissionRequest { name: role, perm };
                self.for_user("root", RequestKind::AuthRoleGrantPermission, &grant_permission)
            }
            _ => {
                let key = self.key();
                let range_end = self.end();
                let revoke_permission =
                    pb::AuthRoleRevokePermissionRequest { role, key, range_end };
                self.for_user("root", RequestKind::AuthRoleRevokePermission, &revoke_permission)
            }
        }
    }

    fn cluster(&mut self) -> Entry {
        let ver = self.pick(&["3.6.0", "3.7.0"]).to_owned();
        match self.rng.below_u64(3) {
            0 => {
                let enabled = self.rng.chance(50);
                let set = membershippb::DowngradeInfoSetRequest { enabled, ver };
                self.for_user("", RequestKind::DowngradeInfoSet, &set)
            }
            1 => {
                let set = membershippb::ClusterVersionSetRequest { ver };
                self.for_user("", RequestKind::ClusterVersionSet, &set)
            }
            _ => {
                let client_urls = vec![format!("http://127.0.0.{}:1", self.rng.below_u64(9))];
                let attributes = membershippb::Attributes { name: "named".to_owned(), client_urls };
                let set = membershippb::ClusterMemberAttrSetRequest {
                    member_id: self.pick(&OTHER_MEMBER_IDS),
                    member_attributes: Some(attributes),
                };
                self.for_user("", RequestKind::ClusterMemberAttrSet, &set)
            }
        }
    }

    /// Returns a membership change, which never targets a running member.
    fn member(&mut self) -> Entry {
        use ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode, UpdateNode};
        let kind =
            self.pick(&[AddNode, AddNode, AddLearnerNode, AddLearnerNode, UpdateNode, RemoveNode]);
        let node_id = self.pick(&OTHER_MEMBER_IDS);
        let member = Member {
            id: node_id,
            peer_urls: vec![format!("http://127.0.0.{}:9", 2 + self.rng.below_u64(6))],
            is_learner: kind == AddLearnerNode,
            ..Member::default()
        };
        let promotes = kind == AddNode && self.rng.chance(50);
        let context = if promotes {
            etched_cluster::conf_change::promotion_context(node_id)
        } else {
            member.json()
        };
        let change = ConfChange { id: self.index, kind, node_id, context };
        self.entry(EntryKind::ConfChange, change.encode())
    }

    /// Returns an entry in a form that etched never writes, but must be able to read.
    fn unusual_entry(&mut self) -> Entry {
        let put = self.put(false);
        let grant = pb::LeaseGrantRequest { id: 3, ttl: 7000 };
        let put = raft_request::encode_message(1, RequestKind::Put, &put);
        let grant = raft_request::encode_message(2, RequestKind::LeaseGrant, &grant);
        let mut data = BytesMut::new();
        match self.rng.below_u64(4) {
            // Only one of several requests in an entry takes effect.
            0 => data.extend([grant, put].concat()),
            // The request is preceded by an unknown field that is not itself a request, such as a later release might
            // add.
            1 => {
                encode_key(99, WireType::Varint, &mut data);
                encode_varint(7, &mut data);
                data.extend(put);
            }
            // A read request, which is normally never in the log.
            2 => {
                encode_key(3, WireType::LengthDelimited, &mut data);
                encode_varint(0, &mut data);
            }
            _ => {
                let path = format!("/0/members/{:x}/attributes", self.pick(&OTHER_MEMBER_IDS));
                let json = r#"{"name":"old","clientURLs":["http://old:1"]}"#;
                for (tag, text) in [(2, "PUT"), (3, &path[..]), (4, json)] {
                    encode_key(tag, WireType::LengthDelimited, &mut data);
                    encode_varint(text.len() as u64, &mut data);
                    data.put_slice(text.as_bytes());
                }
            }
        }
        self.entry(EntryKind::Normal, data.freeze())
    }
}
