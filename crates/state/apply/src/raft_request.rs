//! The payload of a raft entry, `etcdserverpb.InternalRaftRequest`.
//!
//! An entry contains the request as the client encoded it, and a header with the id that routes the response to its
//! caller. The decoder extracts the one request that is set instead of filling a struct of thirty optional messages. An
//! entry with an unusual encoding is decoded a second time, by the rules of Go's decoder, so that the result is the
//! same as on etcd members.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use etched_permissions::Caller;
use etched_proto::as_go::{self, Malformed};
use etched_proto::schema::Schema;
use etched_proto::wire::{malformed, take_body};
use etched_proto::{etcdserverpb as pb, membershippb, txn};
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint,
    encoded_len_varint, key_len, skip_field,
};
use prost::{DecodeError, Message};

/// Field number of the header.
const HEADER: u32 = 100;
/// Field number of the legacy request id. No release since 3.0 writes it, but etcd still reads it.
const LEGACY_ID: u32 = 1;
/// Field number of a v2 request. If the entry is itself a v2 request, this field holds its method.
pub const V2_REQUEST: u32 = 2;
/// The only v2 method that this decoder recognizes.
const V2_METHOD: &[u8] = b"PUT";
/// Requests that do not change the replicated state, and are not applied: Range, DowngradeVersionTest.
pub const NO_OP_REQUESTS: [u32; 2] = [3, 9900];
/// Field numbers in order of precedence. If an entry contains several requests, etcd applies the one listed first.
pub const ETCD_PRECEDENCE: [u32; 30] = [
    1300, 1301, 1302, 9900, 3, 4, 5, 6, 7, 8, 9, 11, 10, 1012, 1000, 1011, 1013, 1100, 1101, 1103,
    1104, 1102, 1105, 1200, 1203, 1202, 1204, 1201, 1106, 1107,
];

macro_rules! requests {
    (
        { $($(#[$doc:meta])* $variant:ident($message:ty) = $tag:literal),* $(,)? }
        { $($(#[$auth_doc:meta])* $auth:ident($auth_message:ty) = $auth_tag:literal),* $(,)? }
    ) => {
        /// A replicated request. There is one variant for each field of the message.
        #[derive(Debug, Clone, PartialEq)]
        pub enum Request {
            $($(#[$doc])* $variant($message),)*
            /// A request about users and roles.
            Auth(Box<AuthRequest>),
        }

        /// A replicated request about users and roles.
        #[derive(Debug, Clone, PartialEq)]
        pub enum AuthRequest {
            $($(#[$auth_doc])* $auth($auth_message)),*
        }

        /// The kinds of requests. Each value is the request's field number in the message.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[allow(dead_code, reason = "some are only read so far, from logs of other members")]
        #[repr(u32)]
        pub enum RequestKind {
            $($(#[$doc])* $variant = $tag,)*
            $($(#[$auth_doc])* $auth = $auth_tag),*
        }

        impl AuthRequest {
            /// Returns the request's name as used in metrics.
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$auth(_) => stringify!($auth)),*
                }
            }
        }

        impl RequestKind {
            /// All names, indexed by [`RequestKind::ordinal`].
            pub const NAMES: &[&str] =
                &[$(stringify!($variant),)* $(stringify!($auth)),*];

            /// Returns the position of this kind in the list of all kinds.
            pub fn ordinal(self) -> usize {
                const ALL: &[RequestKind] = &[$(RequestKind::$variant,)* $(RequestKind::$auth),*];
                ALL.iter().position(|field| *field == self).unwrap_or_default()
            }
        }

        impl Request {
            fn decode(
                tag: u32,
                body: Bytes,
                txn: fn(Bytes) -> Result<pb::TxnRequest, DecodeError>,
            ) -> Result<Option<Self>, DecodeError> {
                Ok(Some(match tag {
                    _ if tag == RequestKind::Txn as u32 => Self::Txn(txn(body)?),
                    $($tag => Self::$variant(<$message>::decode(body)?),)*
                    $($auth_tag => {
                        let request = AuthRequest::$auth(<$auth_message>::decode(body)?);
                        Self::Auth(Box::new(request))
                    })*
                    _ => return Ok(None),
                }))
            }

            /// The field number, and the encoded request.
            pub fn encoded(&self) -> (u32, Vec<u8>) {
                match self {
                    $(Self::$variant(request) => ($tag, request.encode_to_vec()),)*
                    Self::Auth(request) => match &**request {
                        $(AuthRequest::$auth(request) => ($auth_tag, request.encode_to_vec()),)*
                    },
                }
            }
        }
    };
}

requests! {
    {
    /// A put.
    Put(pb::PutRequest) = 4,
    /// A deletion.
    DeleteRange(pb::DeleteRangeRequest) = 5,
    /// A transaction.
    Txn(pb::TxnRequest) = 6,
    /// A compaction.
    Compaction(pb::CompactionRequest) = 7,
    /// A new lease.
    LeaseGrant(pb::LeaseGrantRequest) = 8,
    /// The revocation of a lease, by a client or because it expired.
    LeaseRevoke(pb::LeaseRevokeRequest) = 9,
    /// A change of an alarm, or the list of alarms.
    Alarm(pb::AlarmRequest) = 10,
    /// A checkpoint of the remaining TTLs of leases.
    LeaseCheckpoint(pb::LeaseCheckpointRequest) = 11,
    /// The cluster's version.
    ClusterVersionSet(membershippb::ClusterVersionSetRequest) = 1300,
    /// A member's name and client URLs.
    ClusterMemberAttrSet(membershippb::ClusterMemberAttrSetRequest) = 1301,
    /// State of a downgrade.
    DowngradeInfoSet(membershippb::DowngradeInfoSetRequest) = 1302,
    }
    {
    /// Enables authentication.
    AuthEnable(pb::AuthEnableRequest) = 1000,
    /// Disables authentication.
    AuthDisable(pb::AuthDisableRequest) = 1011,
    /// The login of a user whose password was correct.
    Authenticate(pb::InternalAuthenticateRequest) = 1012,
    /// Asks whether authentication is enabled. Changes nothing.
    AuthStatus(pb::AuthStatusRequest) = 1013,
    /// A new user.
    AuthUserAdd(pb::AuthUserAddRequest) = 1100,
    /// Deletes a user.
    AuthUserDelete(pb::AuthUserDeleteRequest) = 1101,
    /// Asks for the roles of a user. Changes nothing.
    AuthUserGet(pb::AuthUserGetRequest) = 1102,
    /// Changes the password of a user.
    AuthUserChangePassword(pb::AuthUserChangePasswordRequest) = 1103,
    /// Grants a role to a user.
    AuthUserGrantRole(pb::AuthUserGrantRoleRequest) = 1104,
    /// Revokes a role from a user.
    AuthUserRevokeRole(pb::AuthUserRevokeRoleRequest) = 1105,
    /// Lists all users. Changes nothing.
    AuthUserList(pb::AuthUserListRequest) = 1106,
    /// Lists all roles. Changes nothing.
    AuthRoleList(pb::AuthRoleListRequest) = 1107,
    /// A new role.
    AuthRoleAdd(pb::AuthRoleAddRequest) = 1200,
    /// Deletes a role.
    AuthRoleDelete(pb::AuthRoleDeleteRequest) = 1201,
    /// Asks for the permissions of a role. Changes nothing.
    AuthRoleGet(pb::AuthRoleGetRequest) = 1202,
    /// Grants a permission to a role.
    AuthRoleGrantPermission(pb::AuthRoleGrantPermissionRequest) = 1203,
    /// Revokes a permission from a role.
    AuthRoleRevokePermission(pb::AuthRoleRevokePermissionRequest) = 1204,
    }
}

/// A decoded log entry.
#[derive(Debug, Clone, PartialEq)]
pub struct DecodedEntry {
    /// The id that matches the response to the waiting proposer, or 0 if none is waiting.
    pub id: u64,
    /// The user who made the request.
    pub caller: Caller,
    /// None if the entry changes nothing, or if `unknown` is set.
    pub request: Option<Request>,
    /// Field number of a request that this version does not know.
    pub unknown: Option<u32>,
}

/// Encodes an entry with the request `body` and without a user. `id` identifies the response.
pub fn encode(id: u64, kind: RequestKind, body: &[u8]) -> Bytes {
    encode_with_caller(id, &Caller::default(), kind, body)
}

/// Encodes an entry with the request `body` of `caller`. `id` identifies the response.
pub fn encode_with_caller(id: u64, caller: &Caller, kind: RequestKind, body: &[u8]) -> Bytes {
    let tag = kind as u32;
    let header_len = header_len(id, caller);
    let length = key_len(tag)
        + encoded_len_varint(body.len() as u64)
        + body.len()
        + key_len(HEADER)
        + encoded_len_varint(header_len as u64)
        + header_len;
    let mut out = BytesMut::with_capacity(length);
    encode_key(tag, WireType::LengthDelimited, &mut out);
    encode_varint(body.len() as u64, &mut out);
    out.put_slice(body);
    encode_key(HEADER, WireType::LengthDelimited, &mut out);
    encode_varint(header_len as u64, &mut out);
    encode_key(1, WireType::Varint, &mut out);
    encode_varint(id, &mut out);
    if !caller.username.is_empty() {
        encode_key(2, WireType::LengthDelimited, &mut out);
        encode_varint(caller.username.len() as u64, &mut out);
        out.put_slice(caller.username.as_bytes());
    }
    if caller.revision != 0 {
        encode_key(3, WireType::Varint, &mut out);
        encode_varint(caller.revision, &mut out);
    }
    debug_assert_eq!(out.len(), length);
    out.freeze()
}

/// Returns the encoded length of the request header. Empty fields are omitted.
fn header_len(id: u64, caller: &Caller) -> usize {
    let name = caller.username.len();
    let name_len = match name {
        0 => 0,
        _ => key_len(2) + encoded_len_varint(name as u64) + name,
    };
    let revision_len = match caller.revision {
        0 => 0,
        revision => key_len(3) + encoded_len_varint(revision),
    };
    key_len(1) + encoded_len_varint(id) + name_len + revision_len
}

/// Whether an entry from [`encode`] may add a lot of unflushed data to memory. Deletions are excluded, because they add
/// only their keys, and must succeed on a full disk.
pub fn adds_data(mut data: &[u8]) -> bool {
    let growing_kinds = [RequestKind::Put, RequestKind::Txn, RequestKind::LeaseGrant];
    decode_key(&mut data)
        .is_ok_and(|(tag, _)| growing_kinds.iter().any(|field| *field as u32 == tag))
}

/// The requests that pass through the log, but whose loss in a restart does no harm. They store nothing, except for a
/// member's attributes, which it publishes at each start.
pub const TRANSIENT_KINDS: [RequestKind; 7] = [
    RequestKind::ClusterMemberAttrSet,
    RequestKind::Authenticate,
    RequestKind::AuthStatus,
    RequestKind::AuthUserGet,
    RequestKind::AuthUserList,
    RequestKind::AuthRoleGet,
    RequestKind::AuthRoleList,
];

/// Whether an entry is of one of the [`TRANSIENT_KINDS`]. etcd puts the header before them, and etched after them.
pub fn is_transient(mut data: &[u8]) -> bool {
    while let Ok((tag, wire)) = decode_key(&mut data) {
        if tag != HEADER {
            return TRANSIENT_KINDS.iter().any(|kind| *kind as u32 == tag);
        }
        if skip_field(wire, tag, &mut data, DecodeContext::default()).is_err() {
            break;
        }
    }
    false
}

/// Whether an entry from [`encode`] revokes a lease.
pub fn is_lease_revoke(mut data: &[u8]) -> bool {
    decode_key(&mut data).is_ok_and(|(tag, _)| tag == RequestKind::LeaseRevoke as u32)
}

/// Whether an entry from [`encode`] grants a lease.
pub(crate) fn is_lease_grant(mut data: &[u8]) -> bool {
    decode_key(&mut data).is_ok_and(|(tag, _)| tag == RequestKind::LeaseGrant as u32)
}

/// Like [`encode`], but encodes `message` first.
pub fn encode_message(id: u64, kind: RequestKind, message: &impl Message) -> Bytes {
    encode(id, kind, &message.encode_to_vec())
}

/// Decodes a typical entry, which contains a single request and uses the expected wire type for each field.
///
/// # Errors
/// If the entry has any other form. [`decode_as_etcd`] may still be able to decode it.
pub fn decode(mut data: Bytes) -> Result<DecodedEntry, DecodeError> {
    let mut old_id = 0;
    let mut request = None;
    let mut unknown = None;
    let mut seen = false;
    let mut header = pb::RequestHeader::default();
    while data.has_remaining() {
        let (tag, wire) = decode_key(&mut data)?;
        match (tag, wire) {
            (LEGACY_ID, WireType::Varint) => old_id = decode_varint(&mut data)?,
            // protobuf merges a message that occurs twice.
            (HEADER, WireType::LengthDelimited) => header.merge(take_body(&mut data)?)?,
            // A second request, or the old id with the wrong wire type.
            (tag, WireType::LengthDelimited) if seen || tag == LEGACY_ID => return Err(malformed()),
            (V2_REQUEST, WireType::LengthDelimited) => {
                unknown = Some(tag);
                seen = true;
                // The entry is a v2 request.
                if take_body(&mut data)? == V2_METHOD {
                    break;
                }
            }
            (_, WireType::LengthDelimited) => {
                seen = true;
                match Request::decode(tag, take_body(&mut data)?, txn::decode)? {
                    None if NO_OP_REQUESTS.contains(&tag) => {}
                    None => unknown = Some(tag),
                    found => request = found,
                }
            }
            _ => skip_field(wire, tag, &mut data, DecodeContext::default())?,
        }
    }
    Ok(decoded(old_id, header, request, unknown))
}

/// Decodes an entry with an unusual encoding in the same way as etcd. It skips the same fields, merges a request that
/// occurs twice, and uses etcd's order of precedence if there are several requests. Transactions may be nested as
/// deeply as in etcd, so the caller must provide a large stack.
///
/// # Errors
/// Fails only for an entry that etcd cannot decode either. etcd panics on such an entry.
pub fn decode_as_etcd(data: &[u8]) -> Result<DecodedEntry, Malformed> {
    let message = Schema::get().find("etcdserverpb.InternalRaftRequest");
    let mut data = as_go::rewrite(message.expect("the message is in the schema"), data)?;
    let mut bodies: BTreeMap<u32, BytesMut> = BTreeMap::new();
    let read = || {
        let mut old_id = 0;
        while data.has_remaining() {
            match decode_key(&mut data)? {
                (LEGACY_ID, WireType::Varint) => old_id = decode_varint(&mut data)?,
                // protobuf decodes concatenated messages as one message with all their fields.
                (tag, WireType::LengthDelimited) => {
                    bodies.entry(tag).or_default().extend_from_slice(&take_body(&mut data)?);
                }
                (tag, wire) => skip_field(wire, tag, &mut data, DecodeContext::default())?,
            }
        }
        let header = bodies.remove(&HEADER).unwrap_or_default();
        let header = pb::RequestHeader::decode(header.freeze())?;
        let first = ETCD_PRECEDENCE.iter().find_map(|tag| Some((*tag, bodies.remove(tag)?)));
        let Some((tag, body)) = first else {
            return Ok(decoded(old_id, header, None, bodies.into_keys().next()));
        };
        let request = Request::decode(tag, body.freeze(), txn::decode_unbounded)?;
        Ok(decoded(old_id, header, request, None))
    };
    // `rewrite` has already reported any error that Go's decoder would find, so an error here comes from prost.
    read().map_err(|_: DecodeError| Malformed::Wire)
}

fn decoded(
    old_id: u64,
    header: pb::RequestHeader,
    request: Option<Request>,
    unknown: Option<u32>,
) -> DecodedEntry {
    let id = if header.id == 0 { old_id } else { header.id };
    let caller = Caller { username: header.username, revision: header.auth_revision };
    DecodedEntry { id, caller, request, unknown }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_round_trips_and_matches_generated_message() {
        let put = pb::PutRequest {
            key: Bytes::from_static(b"k"),
            value: Bytes::from_static(b"v"),
            lease: -3,
            ..Default::default()
        };
        let bytes = encode_message(77, RequestKind::Put, &put);
        let internal = pb::InternalRaftRequest::decode(bytes.clone())
            .expect("the entry is an InternalRaftRequest");
        assert_eq!(internal.put.as_ref(), Some(&put));
        assert_eq!(internal.header.as_ref().map(|header| header.id), Some(77));
        let decoded = decode(bytes).expect("the entry decodes");
        let expected = DecodedEntry {
            id: 77,
            caller: Caller::default(),
            request: Some(Request::Put(put)),
            unknown: None,
        };
        assert_eq!(decoded, expected);
    }

    #[test]
    fn header_carries_caller_and_omits_anonymous_caller() {
        let header = |caller: &Caller| {
            let bytes = encode_with_caller(77, caller, RequestKind::DeleteRange, b"");
            assert_eq!(decode(bytes.clone()).expect("the entry decodes").caller, *caller);
            let internal = pb::InternalRaftRequest::decode(bytes)
                .expect("the entry is an InternalRaftRequest");
            internal.header.expect("the request has a header")
        };
        let root = header(&Caller { username: "root".to_owned(), revision: 300 });
        assert_eq!((&root.username[..], root.auth_revision, root.id), ("root", 300, 77));
        let anonymous = header(&Caller::default());
        assert_eq!(anonymous, pb::RequestHeader { id: 77, ..Default::default() });
        let without_name = header(&Caller { username: String::new(), revision: 1 });
        assert_eq!(without_name.auth_revision, 1);
    }

    #[test]
    fn newer_request_type_is_distinguished_from_no_op_request() {
        let unknown = |message: pb::InternalRaftRequest| {
            decode(message.encode_to_vec().into()).expect("the entry decodes").unknown
        };
        let newer = Bytes::from_static(b"\xc2\x57\x00");
        assert_eq!(decode(newer).expect("the entry decodes").unknown, Some(1400));
        let range = pb::InternalRaftRequest {
            range: Some(pb::RangeRequest::default()),
            ..Default::default()
        };
        assert_eq!(unknown(range), None);
    }

    #[test]
    fn field_numbers_match_generated_message() {
        let entry = |field| encode(1, field, &[]);
        let decode_internal = |field| {
            pb::InternalRaftRequest::decode(entry(field))
                .expect("the entry is an InternalRaftRequest")
        };
        assert!(decode_internal(RequestKind::Txn).txn.is_some());
        assert!(decode_internal(RequestKind::Compaction).compaction.is_some());
        assert!(decode_internal(RequestKind::LeaseGrant).lease_grant.is_some());
        assert!(decode_internal(RequestKind::LeaseRevoke).lease_revoke.is_some());
        assert!(decode_internal(RequestKind::LeaseCheckpoint).lease_checkpoint.is_some());
        assert!(decode_internal(RequestKind::DeleteRange).delete_range.is_some());
        assert!(decode_internal(RequestKind::Alarm).alarm.is_some());
        assert!(decode_internal(RequestKind::ClusterVersionSet).cluster_version_set.is_some());
        assert!(
            decode_internal(RequestKind::ClusterMemberAttrSet).cluster_member_attr_set.is_some()
        );
        assert!(decode_internal(RequestKind::DowngradeInfoSet).downgrade_info_set.is_some());
    }

    #[test]
    fn adds_data_is_true_only_for_put_txn_and_lease_grant() {
        for field in [RequestKind::Put, RequestKind::Txn, RequestKind::LeaseGrant] {
            assert!(adds_data(&encode(1, field, &[])), "{field:?}");
        }
        for field in [
            RequestKind::DeleteRange,
            RequestKind::Compaction,
            RequestKind::Alarm,
            RequestKind::LeaseRevoke,
        ] {
            assert!(!adds_data(&encode(1, field, &[])), "{field:?}");
        }
    }

    #[test]
    fn truncated_entry_fails_to_decode() {
        let bytes = encode(1, RequestKind::Put, b"\x0a\x01k");
        for end in [1, 2, 3, 4, bytes.len() - 1] {
            assert!(decode(bytes.slice(..end)).is_err(), "cut at {end}");
            assert!(decode_as_etcd(&bytes[..end]).is_err(), "cut at {end}");
        }
    }

    fn as_etcd(bytes: &[&[u8]]) -> DecodedEntry {
        let bytes = bytes.concat();
        assert!(decode(Bytes::copy_from_slice(&bytes)).is_err(), "it is of the usual shape");
        decode_as_etcd(&bytes).expect("etcd's decoder accepts the entry")
    }

    fn put(key: &'static str, value: &'static str) -> pb::PutRequest {
        pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
    }

    #[test]
    fn decoder_skips_the_same_fields_as_etcd() {
        let bytes = encode(7, RequestKind::Put, b"\x08\x05\x0a\x01k\x1a\x01x");
        let found = as_etcd(&[b"\x0a\x01x\x20\x01\x2b\x2c", &bytes]);
        assert_eq!((found.id, found.request), (7, Some(Request::Put(put("k", "")))));
        assert_eq!(found.unknown, None);
    }

    #[test]
    fn txn_nesting_limit_in_log_entries_matches_etcd() {
        /// Deepest nesting that etcd's decoder accepts. Each transaction in the entry is two nested messages.
        const DEEPEST: usize = 5000;
        let entry = |depth: usize| {
            let wrap = |tag: u8, body: &[u8]| {
                let mut outer = vec![tag];
                encode_varint(body.len() as u64, &mut outer);
                [&outer[..], body].concat()
            };
            let txn = (1..depth).fold(Vec::new(), |txn, _| wrap(0x12, &wrap(0x22, &txn)));
            let data = encode(7, RequestKind::Txn, &txn);
            etched_consensus::Entry { data, ..Default::default() }
        };
        let depth = |decoded: Option<DecodedEntry>| {
            let Some(Request::Txn(mut txn)) = decoded.expect("the entry decodes").request else {
                panic!("a transaction")
            };
            let mut depth = 1;
            while let Some(op) = txn.success.pop() {
                let Some(pb::request_op::Request::RequestTxn(inner)) = op.request else { break };
                txn = inner;
                depth += 1;
            }
            Ok(depth)
        };
        for deep in [txn::DEPTH_MAX, txn::DEPTH_MAX + 1, DEEPEST] {
            let found = crate::entry::with_decoded(&entry(deep), depth);
            assert_eq!(found.expect("etcd's decoder accepts the entry"), deep);
        }
        let found = crate::entry::with_decoded(&entry(DEEPEST), |decoded| {
            drop(decoded);
            Ok(())
        });
        found.expect("the stack is large enough to drop the request");
        let error = crate::entry::with_decoded(&entry(DEEPEST + 1), depth);
        let error = error.expect_err("etcd's decoder rejects the entry").to_string();
        assert!(error.ends_with("proto: exceeded maximum recursion depth"), "{error}");
    }

    #[test]
    fn repeated_request_field_is_merged() {
        let one = put("k", "");
        let two = put("", "v");
        let [one, two] = [one, two].map(|put| encode_message(7, RequestKind::Put, &put));
        assert_eq!(as_etcd(&[&one, &two]).request, Some(Request::Put(put("k", "v"))));
    }

    #[test]
    fn entry_with_several_requests_follows_etcd_precedence() {
        let put = encode_message(7, RequestKind::Put, &put("k", "v"));
        let version = encode(7, RequestKind::ClusterVersionSet, b"");
        for entry in [[&put, &version], [&version, &put]] {
            let found = as_etcd(&[entry[0], entry[1]]);
            assert!(matches!(found.request, Some(Request::ClusterVersionSet(_))), "{found:?}");
        }
        let range = b"\x1a\x00";
        assert_eq!(as_etcd(&[&put, range]).request, None);
        let newer = b"\xc2\x57\x00";
        let found = as_etcd(&[newer, &put]);
        assert!(found.request.is_some() && found.unknown.is_none(), "{found:?}");
        assert_eq!(as_etcd(&[newer, newer]).unknown, Some(1400));
    }
}
