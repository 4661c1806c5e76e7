//! Handwritten and randomized tests of the JSON conversion.

use etched_fuzz::Rng;
use prost::Message as _;

use super::*;
use crate::authpb::{Permission, User, UserAddOptions};
use crate::etcdserverpb as pb;
use crate::mvccpb::{Event, KeyValue};
use crate::schema::{Field, Kind, MessageId, Schema};

fn id(name: &str) -> MessageId {
    Schema::get().find(name).expect("the message is in the schema")
}

fn to_wire(name: &str, text: &str) -> Result<Vec<u8>, String> {
    decode(id(name), text.as_bytes()).map_err(|error| error.to_string())
}

/// Decodes a range request from JSON.
fn range(text: &str) -> Result<pb::RangeRequest, String> {
    to_wire("etcdserverpb.RangeRequest", text)
        .map(|wire| pb::RangeRequest::decode(&*wire).expect("the output is valid protobuf"))
}

fn to_json(name: &str, wire: &[u8]) -> String {
    to_json_with(name, wire, Escape::Plain)
}

fn to_json_with(name: &str, wire: &[u8], escape: Escape) -> String {
    let mut encoder = Encoder::new(id(name), escape);
    let mut out = Vec::new();
    encoder.push(wire, &mut out).expect("the input is valid protobuf");
    encoder.finish(&mut out).expect("the message is complete");
    String::from_utf8(out).expect("JSON is UTF-8")
}

#[test]
fn proto_and_json_field_names_are_accepted_and_unknown_fields_skipped() {
    let expected = pb::RangeRequest {
        key: "a".into(),
        range_end: "b".into(),
        keys_only: true,
        sort_order: 2,
        ..Default::default()
    };
    let text = r#"{"key":"YQ==","rangeEnd":"Yg","keys_only":true,"nope":{"x":[{}, "]}"]},"sort_order":"DESCEND"}"#;
    assert_eq!(range(text), Ok(expected));
    assert_eq!(range(r#"{"Key":"YQ==","[a.b]":1,"":null}"#), Ok(pb::RangeRequest::default()));
    assert_eq!(range(r#"{"k\u0065y":"YQ=="}"#).map(|request| request.key), Ok("a".into()));
}

#[test]
fn integers_parse_from_numbers_or_strings_within_type_range() {
    let limit =
        |value: &str| range(&format!(r#"{{"limit":{value}}}"#)).map(|request| request.limit);
    assert_eq!(limit("5"), Ok(5));
    assert_eq!(limit("\"-9223372036854775808\""), Ok(i64::MIN));
    assert_eq!(limit("1.20e1"), Ok(12));
    assert_eq!(limit("\"5 apples\""), Ok(5));
    assert_eq!(limit("null"), Ok(0));
    for refused in ["1.5", "9223372036854775808", "\" 5\"", "\"\"", "\"x\"", "true"] {
        let expected =
            format!("proto: (line 1:10): invalid value for int64 field limit: {refused}");
        assert_eq!(limit(refused), Err(expected));
    }
}

#[test]
fn enums_parse_by_name_or_number_and_unknown_names_are_ignored() {
    let order = |value: &str| {
        range(&format!(r#"{{"sortOrder":{value}}}"#)).map(|request| request.sort_order)
    };
    assert_eq!(order("\"ASCEND\""), Ok(1));
    assert_eq!(order("77"), Ok(77));
    assert_eq!(order("\"ascend\""), Ok(0));
    assert!(order("\"1\"").is_ok_and(|order| order == 0));
    assert!(order("2147483648").is_err());
    let text = r#"{"createRequest":{"filters":["NOPUT","x",1,"NODELETE"]}}"#;
    let wire = to_wire("etcdserverpb.WatchRequest", text).expect("the JSON is a valid request");
    let request =
        pb::WatchRequest::decode(&*wire).expect("the input is valid protobuf").request_union;
    let Some(pb::watch_request::RequestUnion::CreateRequest(create)) = request else {
        panic!("{request:?}")
    };
    assert_eq!(create.filters, [0, 1, 1]);
    for ignored_filters in ["[]", r#"["x","y"]"#] {
        let text = format!(r#"{{"createRequest":{{"key":"YQ","filters":{ignored_filters}}}}}"#);
        let wire = to_wire("etcdserverpb.WatchRequest", &text);
        assert_eq!(wire.as_deref(), Ok(b"\x0a\x03\x0a\x01a".as_slice()), "{ignored_filters}");
    }
}

#[test]
fn schema_mismatch_error_messages_match_go() {
    for (text, expected) in [
        ("[]", "syntax error (line 1:1): unexpected token ["),
        ("null", "syntax error (line 1:1): unexpected token null"),
        (r#""key""#, "syntax error (line 1:1): unexpected token \"key\""),
        (r#"{"key":5}"#, "(line 1:8): invalid value for bytes field key: 5"),
        (r#"{"key":"*"}"#, "(line 1:8): invalid value for bytes field key: \"*\""),
        (r#"{"key":{}}"#, "(line 1:8): invalid value for bytes field key: {"),
        (r#"{"keysOnly":"true"}"#, "(line 1:13): invalid value for bool field keysOnly: \"true\""),
        ("{\"key\":\"\",\n \"é\":1, \"key\":\"\"}", "(line 2:9): duplicate field \"key\""),
        (r#"{"range_end":"","rangeEnd":""}"#, "(line 1:17): duplicate field \"rangeEnd\""),
        (
            "{\"x\":\"\\ud800\", \"key\":\"\"}",
            "syntax error (line 1:6): invalid escape code \"\\\", \\\"ke\" in string",
        ),
        ("{\"x\":\"\\ud800\"}", "unexpected EOF"),
    ] {
        assert_eq!(range(text), Err(format!("proto: {expected}")), "{text}");
    }
    let bytes = b"{\"x\":\"\xff\"}";
    let refused =
        decode(id("etcdserverpb.RangeRequest"), bytes).expect_err("invalid UTF-8 is rejected");
    assert_eq!(refused.to_string(), "proto: syntax error (line 1:6): invalid UTF-8 in string");
}

#[test]
fn oneof_accepts_one_field_and_ignores_null() {
    let compare = |text: &str| to_wire("etcdserverpb.Compare", text);
    let expected = "proto: (line 1:14): error parsing \"lease\", oneof etcdserverpb.Compare.target_union is already set";
    assert_eq!(compare(r#"{"version":1,"lease":2}"#), Err(expected.to_owned()));
    let wire = compare(r#"{"version":null,"value":"","lease":null}"#)
        .expect("only one field of the oneof is set");
    let target = pb::Compare::decode(&*wire).expect("the input is valid protobuf").target_union;
    // Unlike other fields, a oneof field is set even to its zero value.
    assert_eq!(target, Some(pb::compare::TargetUnion::Value(Default::default())));
}

#[test]
fn repeated_fields_reject_null_elements() {
    let member = |text: &str| to_wire("etcdserverpb.MemberAddRequest", text);
    let wire = member(r#"{"peerURLs":["http://a","b\n"],"isLearner":true}"#)
        .expect("only one field of the oneof is set");
    let expected =
        pb::MemberAddRequest { peer_urls: vec!["http://a".into(), "b\n".into()], is_learner: true };
    assert_eq!(pb::MemberAddRequest::decode(&*wire), Ok(expected));
    let refused = "proto: (line 1:14): invalid value for string field peerURLs: null";
    assert_eq!(member(r#"{"peerURLs":[null]}"#), Err(refused.to_owned()));
    assert_eq!(
        member(r#"{"peerURLs":{}}"#),
        Err("proto: syntax error (line 1:13): unexpected token {".to_owned())
    );
    let txn = to_wire("etcdserverpb.TxnRequest", r#"{"success":[null]}"#);
    assert_eq!(txn, Err("proto: syntax error (line 1:13): unexpected token null".to_owned()));
}

#[test]
fn large_nested_messages_round_trip() {
    let value = "x".repeat(100_000);
    let put = pb::PutRequest { key: "k".into(), value: value.clone().into(), ..Default::default() };
    let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
    let inner = pb::TxnRequest {
        failure: vec![op.clone(), pb::RequestOp::default()],
        ..Default::default()
    };
    let nested = pb::RequestOp { request: Some(pb::request_op::Request::RequestTxn(inner)) };
    let compare = pb::Compare { key: "k".into(), ..Default::default() };
    let txn =
        pb::TxnRequest { compare: vec![compare], success: vec![nested, op], ..Default::default() };
    let text = to_json("etcdserverpb.TxnRequest", &txn.encode_to_vec());
    assert_eq!(to_wire("etcdserverpb.TxnRequest", &text), Ok(txn.encode_to_vec()));
}

#[test]
fn nesting_is_bounded_in_encoder_and_decoder() {
    // In a debug build, this nesting needs more stack than a test thread has. Use the stack size of the server's
    // threads.
    let thread = std::thread::Builder::new().stack_size(8 << 20);
    thread
        .spawn(nest_too_deep)
        .expect("the thread starts")
        .join()
        .expect("the thread does not panic");
}

fn nest_too_deep() {
    let levels = 20 * NESTING_MAX;
    let text = r#"{"success":[{"requestTxn":"#.repeat(levels) + "{}" + &"}]}".repeat(levels);
    assert_eq!(
        to_wire("etcdserverpb.TxnRequest", &text),
        Err("proto: exceeded max recursion depth".to_owned())
    );
    for (levels, expected) in [(NESTING_MAX, Ok(())), (NESTING_MAX + 2, Err(Malformed))] {
        // Build transaction responses nested in response operations, starting with the innermost.
        let wire = (0..levels).fold(Vec::new(), |body: Vec<u8>, level| {
            let mut outer = vec![if level % 2 == 0 { 0x22 } else { 0x1a }];
            prost::encoding::encode_varint(body.len() as u64, &mut outer);
            [outer, body].concat()
        });
        let mut encoder = Encoder::new(id("etcdserverpb.TxnResponse"), Escape::Plain);
        assert_eq!(encoder.push(&wire, &mut Vec::new()), expected, "{levels} levels");
    }
}

#[test]
fn camel_case_encoder_uses_lower_camel_case_names() {
    let header = pb::ResponseHeader { cluster_id: 1, ..Default::default() };
    let response = pb::TxnResponse { header: Some(header), ..Default::default() }.encode_to_vec();
    let mut encoder = Encoder::new(id("etcdserverpb.TxnResponse"), Escape::Html).in_camel_case();
    let mut out = Vec::new();
    encoder.push(&response, &mut out).expect("the input is valid protobuf");
    encoder.finish(&mut out).expect("the message is complete");
    assert_eq!(out, br#"{"header":{"clusterId":"1"}}"#);
}

#[test]
fn zero_values_are_omitted_and_empty_messages_are_written() {
    let header = pb::ResponseHeader { cluster_id: 1, raft_term: u64::MAX, ..Default::default() };
    let status = pb::StatusResponse {
        header: Some(header),
        db_size: -1,
        errors: vec!["a\"<\u{1}\u{2028}".into(), String::new()],
        downgrade_info: Some(pb::DowngradeInfo::default()),
        ..Default::default()
    };
    let expected = "{\"header\":{\"cluster_id\":\"1\",\"raft_term\":\"18446744073709551615\"},\"dbSize\":\"-1\",\
                    \"errors\":[\"a\\\"<\\u0001\u{2028}\",\"\"],\"downgradeInfo\":{}}";
    assert_eq!(to_json("etcdserverpb.StatusResponse", &status.encode_to_vec()), expected);
    let html = to_json_with("etcdserverpb.StatusResponse", &status.encode_to_vec(), Escape::Html);
    assert_eq!(html, expected.replace('<', "\\u003c").replace('\u{2028}', "\\u2028"));
    assert_eq!(to_json("etcdserverpb.DefragmentResponse", b""), "{}");
    assert_eq!(to_json("mvccpb.KeyValue", &[0x10, 0]), "{}", "a zero that was written out");
}

#[test]
fn events_encode_bytes_as_base64_and_types_by_name() {
    let kv = KeyValue {
        key: "k".into(),
        mod_revision: 7,
        value: "\u{0}\u{ff}".into(),
        ..Default::default()
    };
    let events = vec![
        Event { kv: Some(kv.clone()), ..Default::default() },
        Event { r#type: 1, kv: Some(KeyValue::default()), prev_kv: Some(kv) },
        Event { r#type: 9, ..Default::default() },
    ];
    let response = pb::WatchResponse { watch_id: 3, events, ..Default::default() };
    let kv = r#"{"key":"aw==","mod_revision":"7","value":"AMO/"}"#;
    assert_eq!(
        to_json("etcdserverpb.WatchResponse", &response.encode_to_vec()),
        format!(
            r#"{{"watch_id":"3","events":[{{"kv":{kv}}},{{"type":"DELETE","kv":{{}},"prev_kv":{kv}}},{{"type":9}}]}}"#
        )
    );
}

#[test]
fn chunked_input_encodes_like_whole_input() {
    let kvs = (0..50).map(|n| KeyValue {
        key: format!("key{n}").into(),
        version: n,
        ..Default::default()
    });
    let header = Some(pb::ResponseHeader { revision: 5, ..Default::default() });
    let response = pb::RangeResponse { header, kvs: kvs.collect(), more: true, count: 50 };
    let wire = response.encode_to_vec();
    let whole = to_json("etcdserverpb.RangeResponse", &wire);
    for size in [1, 2, 3, 7, 64, wire.len()] {
        let mut encoder = Encoder::new(id("etcdserverpb.RangeResponse"), Escape::Plain);
        let mut out = Vec::new();
        for chunk in wire.chunks(size) {
            encoder.push(chunk, &mut out).expect("the input is valid protobuf");
        }
        encoder.finish(&mut out).expect("the message is complete");
        assert_eq!(String::from_utf8(out).as_ref(), Ok(&whole), "pieces of {size}");
    }
    let mut truncated = Encoder::new(id("etcdserverpb.RangeResponse"), Escape::Plain);
    truncated
        .push(&wire[..wire.len() - 1], &mut Vec::new())
        .expect("a prefix of a message is accepted");
    assert_eq!(truncated.finish(&mut Vec::new()), Err(Malformed));
}

#[test]
fn incomplete_value_is_written_as_it_arrives() {
    let prev_kv = Some(KeyValue { value: vec![7; 3000].into(), ..Default::default() });
    let wire = pb::PutResponse { header: None, prev_kv }.encode_to_vec();
    let mut encoder = Encoder::new(id("etcdserverpb.PutResponse"), Escape::Plain);
    let mut out = Vec::new();
    encoder.push(&wire[..wire.len() - 1], &mut out).expect("a prefix of a message is accepted");
    assert_eq!(out, [r#"{"prev_kv":{"value":""#, &"BwcH".repeat(999)].concat().as_bytes());
}

#[test]
fn malformed_protobuf_is_an_error() {
    for wire in [
        // A key that is longer than the message that contains it.
        &b"\x12\x04\x0a\x03a"[..],
        b"\x0a\x05",
        b"\x0b",
        b"\x08\x01",
        b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff",
    ] {
        let mut encoder = Encoder::new(id("etcdserverpb.PutResponse"), Escape::Plain);
        let pushed = encoder.push(wire, &mut Vec::new());
        assert!(pushed.is_err() || encoder.finish(&mut Vec::new()).is_err(), "{wire:?}");
    }
}

#[test]
fn authpb_messages_are_supported() {
    let user = User {
        name: "root".into(),
        roles: vec!["a".into()],
        options: Some(UserAddOptions { no_password: true }),
        ..Default::default()
    };
    let text = to_json("authpb.User", &user.encode_to_vec());
    assert_eq!(text, r#"{"name":"cm9vdA==","roles":["a"],"options":{"no_password":true}}"#);
    let permission = Permission { perm_type: 2, key: "k".into(), ..Default::default() };
    let text = to_json("authpb.Permission", &permission.encode_to_vec());
    assert_eq!(text, r#"{"permType":"READWRITE","key":"aw=="}"#);
    assert_eq!(to_wire("authpb.Permission", &text), Ok(permission.encode_to_vec()));
}

/// Generates a random JSON message with at most `depth` further levels of nesting.
fn message_text(rng: &mut Rng, id: MessageId, depth: usize) -> String {
    let message = Schema::get().message(id);
    let mut members = Vec::new();
    let mut oneofs = 0_u64;
    for field in &message.fields {
        let is_oneof_set = field.oneof.is_some_and(|oneof| oneofs & 1 << oneof != 0);
        let nested = matches!(field.kind, Kind::Message(_));
        if is_oneof_set || (nested && depth == 0) || rng.below(3) == 0 {
            continue;
        }
        oneofs |= field.oneof.map_or(0, |oneof| 1 << oneof);
        let name = if rng.below(2) == 0 { &field.name } else { &field.json_name };
        members.push(format!("\"{name}\":{}", field_text(rng, field, depth)));
    }
    let separator = rng.pick(&[",", " ,\n", ",\t"]);
    format!("{{{}}}", members.join(separator))
}

fn field_text(rng: &mut Rng, field: &Field, depth: usize) -> String {
    if !field.repeated {
        return value_text(rng, field, depth);
    }
    let values: Vec<_> = (0..rng.below(4)).map(|_| value_text(rng, field, depth)).collect();
    format!("[{}]", values.join(", "))
}

fn value_text(rng: &mut Rng, field: &Field, depth: usize) -> String {
    let small = rng.below(3) as u64;
    let any = rng.next_u64() >> rng.below(64);
    let number = rng.pick(&[small, any]);
    match field.kind {
        Kind::Bool => (number % 2 == 1).to_string(),
        Kind::Int32 | Kind::Enum(_) => (number as i32).to_string(),
        Kind::Uint32 => (number as u32).to_string(),
        Kind::Int64 => format!("\"{}\"", number as i64),
        Kind::Uint64 => number.to_string(),
        Kind::String => {
            rng.pick(&[r#""""#, r#""\u00e9\ud83d\ude00\n""#, r#""<a&b>""#, "\"é\""]).to_string()
        }
        Kind::Bytes => rng.pick(&[r#""""#, r#""YWJj""#, r#""-_8""#, r#""YQ==""#]).to_string(),
        Kind::Message(id) => message_text(rng, id, depth - 1),
    }
}

fn json_of(id: MessageId, wire: &[u8]) -> Vec<u8> {
    let mut encoder = Encoder::new(id, Escape::Plain);
    let mut out = Vec::new();
    encoder.push(wire, &mut out).expect("the input is valid protobuf");
    encoder.finish(&mut out).expect("the message is complete");
    for size in [1, 5] {
        let mut encoder = Encoder::new(id, Escape::Plain);
        let mut chunked = Vec::new();
        for chunk in wire.chunks(size) {
            encoder.push(chunk, &mut chunked).expect("the input is valid protobuf");
        }
        encoder.finish(&mut chunked).expect("the message is complete");
        assert_eq!(chunked, out, "chunks of {size} bytes");
    }
    out
}

#[test]
fn random_messages_round_trip() {
    let names = [
        "etcdserverpb.TxnRequest",
        "etcdserverpb.TxnResponse",
        "etcdserverpb.WatchRequest",
        "etcdserverpb.WatchResponse",
        "etcdserverpb.StatusResponse",
        "etcdserverpb.AuthRoleGetResponse",
        "etcdserverpb.MemberListResponse",
        "v3electionpb.ProclaimRequest",
        "etcdserverpb.HashKVResponse",
    ];
    let mut rng = Rng::for_test("messages by chance");
    for _ in 0..2000 {
        let id = id(rng.pick(&names));
        let text = message_text(&mut rng, id, 4);
        let mut scanner = Scanner::default();
        assert_eq!(scanner.push(text.as_bytes()), Ok(Some(text.len())), "{text}");
        let wire = decode(id, text.as_bytes()).unwrap_or_else(|error| panic!("{error}: {text}"));
        let round_trip = json_of(id, &wire);
        assert_eq!(decode(id, &round_trip), Ok(wire), "{text}");
    }
}
