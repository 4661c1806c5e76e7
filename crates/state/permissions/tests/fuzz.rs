//! Fuzzes the rows of the auth tables, requests by the resulting users, and tokens.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use std::time::Duration;

use bytes::Bytes;
use etched_fuzz::{Target, outcome, shape};
use etched_permissions::{Action, Caller, Error, LeaseKeys, SimpleTokens, Store, split_token};
use etched_proto::authpb::{Permission, Role, User};
use etched_proto::etcdserverpb as pb;
use etched_proto::txn;
use pb::request_op::Request as Op;
use prost::Message as _;

struct FakeLeaseKeys;

impl LeaseKeys for FakeLeaseKeys {
    fn try_for_each_key(
        &self,
        lease: i64,
        check: &mut dyn FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let keys: &[&[u8]] = if lease == 7 { &[b"a", b"b"] } else { &[] };
        keys.iter().try_for_each(|key| check(key))
    }
}

/// Splits the input into parts, each prefixed by a length byte.
fn parts<const N: usize>(mut input: &[u8]) -> [Bytes; N] {
    std::array::from_fn(|_| {
        let Some((length, rest)) = input.split_first() else { return Bytes::new() };
        let (part, rest) = rest.split_at(rest.len().min(usize::from(*length)));
        input = rest;
        Bytes::copy_from_slice(part)
    })
}

fn joined(parts: &[&[u8]]) -> Vec<u8> {
    parts.iter().flat_map(|part| [&[part.len() as u8], *part].concat()).collect()
}

/// The input is a user row, a role row and a transaction. Authorizing the transaction exercises all three.
#[test]
fn fuzzed_rows_and_requests_are_allowed_or_denied() {
    let permission =
        |end: &'static str| Permission { perm_type: 2, key: "a".into(), range_end: end.into() };
    let key_permission = ["", "c", "\0"].map(permission).to_vec();
    let role = Role { name: "r".into(), key_permission }.encode_to_vec();
    let user =
        User { name: "u".into(), roles: vec!["r".into()], ..User::default() }.encode_to_vec();
    let put = pb::PutRequest { key: "b".into(), lease: 7, prev_kv: true, ..Default::default() };
    let range = pb::RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
    let op = |request| pb::RequestOp { request: Some(request) };
    let inner = pb::TxnRequest { failure: vec![op(Op::RequestRange(range))], ..Default::default() };
    let request = pb::TxnRequest {
        success: vec![op(Op::RequestPut(put)), op(Op::RequestTxn(inner))],
        ..Default::default()
    };
    let seed = joined(&[&user, &role, &request.encode_to_vec()]);
    let target = Target::new(env!("CARGO_MANIFEST_DIR"), "rows").seeds([seed]);
    target.memory(64 << 10, 400).run(|input| {
        let [user, role, request] = parts(input);
        let auth = [
            ("authEnabled", Bytes::from_static(&[1])),
            ("authRevision", Bytes::from_static(&[0; 8])),
        ];
        let store = match Store::restore(auth, [("u", user)], [("r", role)]) {
            Ok(store) => store,
            Err(error) => return outcome(&error.to_string()),
        };
        let Ok(txn) = txn::decode(request) else { return 1 };
        let caller = Caller { username: "u".to_owned(), revision: 1 };
        let verdict = store.authorize(&caller, Action::Txn(&txn), &FakeLeaseKeys);
        let root = store.authorize(&caller, Action::Admin, &FakeLeaseKeys).is_ok();
        assert!(!root || verdict.is_ok(), "root may do everything");
        match verdict {
            Ok(()) => shape(&[1, txn.success.len() + txn.failure.len()]),
            Err(error) => outcome(&error.to_string()),
        }
    });
}

#[test]
fn fuzzed_tokens_are_nobodys() {
    let mut tokens = SimpleTokens::new(Duration::from_secs(10));
    tokens.assign("abcdefghijklmnop".to_owned(), "alice", Duration::ZERO);
    let seeds = ["abcdefghijklmnop.17", "abcdefghijklmnop.18446744073709551615", "."];
    let target = Target::new(env!("CARGO_MANIFEST_DIR"), "tokens").seeds(seeds).bytes_max(64);
    target.run(|input| {
        let token = String::from_utf8_lossy(input);
        let Some((prefix, index)) = split_token(&token) else { return 0 };
        let user = tokens.lookup_user(prefix, Duration::from_secs(1));
        assert_eq!(user.is_some(), token.starts_with("abcdefghijklmnop."), "{token}");
        shape(&[1, index as usize])
    });
}
