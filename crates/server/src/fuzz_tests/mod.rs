//! Fuzz tests of raft log entries, gRPC message framing, request headers and complete calls.

mod calls;

use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use etched_apply::raft_request::{self, Request, RequestKind};
use etched_cluster::state::{BadRow, Cluster};
use etched_datadir::import::{self, Members};
use etched_datadir::rows;
use etched_fuzz::{Target, outcome, shape};
use etched_permissions::Caller;
use etched_proto::mvccpb::KeyValue;
use etched_proto::schema::Schema;
use etched_proto::{as_go, etcdserverpb as pb};
use etched_storage::Table;
use prost::Message as _;
use prost::encoding::{WireType, decode_key, decode_varint};
use tonic::{Code, Status};

use etched_net::grpc::{self, ChunkSource, Encoding, GrpcRequestBody, MessageReader};

const DIRECTORY: &str = env!("CARGO_MANIFEST_DIR");

fn transaction() -> pb::TxnRequest {
    let put = pb::PutRequest { key: "key".into(), value: "value".into(), ..Default::default() };
    let put = pb::request_op::Request::RequestPut(put);
    pb::TxnRequest {
        success: vec![pb::RequestOp { request: Some(put) }],
        ..pb::TxnRequest::default()
    }
}

/// Returns the tag and the bytes of the request that etcd would apply for this entry, as re-encoded by prost.
fn first_request_by_precedence(reference: &pb::InternalRaftRequest) -> Option<(u32, Vec<u8>)> {
    let mut fields = Bytes::from(reference.encode_to_vec());
    let mut found = std::collections::BTreeMap::new();
    while !fields.is_empty() {
        match decode_key(&mut fields).expect("prost's encoding is valid") {
            (tag, WireType::LengthDelimited) => {
                found.insert(
                    tag,
                    etched_proto::wire::take_body(&mut fields).expect("prost's encoding is valid"),
                );
            }
            (_, _) => drop(decode_varint(&mut fields)),
        }
    }
    raft_request::ETCD_PRECEDENCE.iter().find_map(|tag| Some((*tag, found.remove(tag)?.to_vec())))
}

/// Every log entry must be applied, so whenever etcd can decode an entry, etched must decode the same value in every
/// field.
#[test]
fn fuzzed_entries_are_what_prost_decodes() {
    let root = Caller { username: "root".to_owned(), revision: 300 };
    let grant = pb::LeaseGrantRequest { ttl: 60, id: 7 };
    let user = pb::AuthUserAddRequest { name: "u".to_owned(), ..Default::default() };
    let txn = raft_request::encode_with_caller(
        77,
        &root,
        RequestKind::Txn,
        &transaction().encode_to_vec(),
    );
    let grant = raft_request::encode_message(1, RequestKind::LeaseGrant, &grant);
    let seeds = [
        [&txn[..], &txn].concat(),
        [&grant[..], &txn].concat(),
        txn.to_vec(),
        grant.to_vec(),
        raft_request::encode_message(u64::MAX, RequestKind::AuthUserAdd, &user).to_vec(),
        raft_request::encode(1, RequestKind::ClusterVersionSet, b"\x0a\x053.7.0").to_vec(),
    ];
    let message = Schema::get()
        .find("etcdserverpb.InternalRaftRequest")
        .expect("the schema has this message");
    Target::new(DIRECTORY, "entries").seeds(seeds).memory(64 << 10, 400).run(|input| {
        let fast = raft_request::decode(Bytes::copy_from_slice(input));
        if fast.as_ref().is_ok_and(|decoded| decoded.unknown == Some(raft_request::V2_REQUEST)) {
            // etcd does not produce this form, so there is nothing to compare.
            return 3;
        }
        let lenient = raft_request::decode_as_etcd(input);
        if let (Ok(fast), Ok(lenient)) = (&fast, &lenient) {
            assert_eq!(fast, lenient);
        }
        let Ok(decoded) = fast.or(lenient) else {
            let error =
                as_go::rewrite(message, input).expect_err("only malformed input fails to decode");
            assert!(
                pb::InternalRaftRequest::decode(input).is_err(),
                "prost accepts an entry that the decoder rejects"
            );
            return outcome(&error.to_string());
        };
        let Ok(read) = as_go::rewrite(message, input) else {
            // Requests that are not applied are not decoded.
            assert!(decoded.request.is_none(), "{decoded:?}");
            return 1;
        };
        let Ok(reference) = pb::InternalRaftRequest::decode(read) else { return 2 };
        if let Ok(plain) = pb::InternalRaftRequest::decode(input) {
            assert_eq!(plain, reference);
        }
        assert_eq!(decoded.request.as_ref().map(Request::encoded), applied_request(&reference));
        let header = reference.header.unwrap_or_default();
        assert_eq!(decoded.id, if header.id == 0 { reference.id } else { header.id });
        assert_eq!(decoded.caller.username, header.username);
        assert_eq!(decoded.caller.revision, header.auth_revision);
        let unknown = decoded.unknown.unwrap_or_default() as usize;
        shape(&[2, unknown, decoded.request.map_or(0, |request| request.encoded().0 as usize)])
    });
}

/// Like `first_request_by_precedence`, but ignores requests that have no effect.
fn applied_request(reference: &pb::InternalRaftRequest) -> Option<(u32, Vec<u8>)> {
    first_request_by_precedence(reference)
        .filter(|(tag, _)| !raft_request::NO_OP_REQUESTS.contains(tag))
}

/// The rows of a snapshot are received from a peer. The result must not depend on how the byte stream is split into
/// chunks.
#[test]
fn fuzzed_rows_of_a_snapshot_fill_a_store_or_are_refused() {
    let item = |key: &[u8], value: &[u8]| {
        let lengths = [key, value].map(|bytes| (bytes.len() as u32).to_le_bytes());
        [&lengths.concat(), key, value].concat()
    };
    let key = etched_bolt::etcd::Revision { main: 2, sub: 0, tombstone: false };
    let create_revision = 2;
    let mod_revision = 2;
    let version = 1;
    let pair =
        KeyValue { key: "k".into(), create_revision, mod_revision, version, ..Default::default() };
    let rows = [
        item(b"", b"alarm"),
        item(b"", b"key"),
        item(key.encode(&mut [0; 18]), &pair.encode_to_vec()),
        item(b"", b"lease"),
        item(&7_u64.to_be_bytes(), b"a lease"),
        item(b"", b""),
    ];
    let rows = rows.concat();
    let seeds = [[&rows[..], &crc32c::crc32c(&rows).to_le_bytes()].concat(), rows];
    let read = |input: &[u8], size: usize| {
        let mut chunks = input.chunks(size).map(Bytes::copy_from_slice);
        let mut latest = 0;
        let read = import::fill(None, Members::Kept, &mut None, &mut |_| (), |filling| {
            let read = rows::read(&mut || Ok(chunks.next()), filling);
            latest = filling.last_revision;
            read
        });
        (read.map_err(|error| error.to_string()), latest)
    };
    assert_eq!(read(&seeds[0], 5), (Ok(()), 2));
    Target::new(DIRECTORY, "snapshot-rows").seeds(seeds).memory(64 << 10, 100).run(|input| {
        let read_at_once = read(input, usize::MAX);
        assert_eq!(read_at_once, read(input, 1 + input.len() % 13));
        read_at_once.0.map_or_else(|error| outcome(&error), |()| 1)
    });
}

/// The first byte selects the table, and the second is the length of the row's key.
#[test]
fn fuzzed_rows_of_the_cluster_are_read_or_refused() {
    const TABLES: [Table; 4] =
        [Table::Members, Table::MembersRemoved, Table::Cluster, Table::Alarm];
    let row = |table: u8, key: &str, value: &str| {
        [&[table, key.len() as u8], key.as_bytes(), value.as_bytes()].concat()
    };
    let seeds = [
        row(
            0,
            "8e9e05c52164694d",
            r#"{"id":10276657743932975437,"peerURLs":["http://a:1"],"name":"a","isLearner":true}"#,
        ),
        row(1, "8e9e05c52164694d", "removed"),
        row(2, "clusterVersion", "3.7.0"),
        row(2, "downgrade", r#"{"target-version":"3.6.0","enabled":true}"#),
        row(3, "\x08\x07\x10\x01", ""),
    ];
    Target::new(DIRECTORY, "cluster-rows").seeds(seeds).run(|input| {
        let Some(([table_index, length], rest)) = input.split_first_chunk::<2>() else { return 0 };
        let (key, value) = rest.split_at(rest.len().min(usize::from(*length)));
        let key = Bytes::copy_from_slice(key);
        let value = Bytes::copy_from_slice(value);
        let target_table = TABLES[usize::from(table_index % 4)];
        let rows = |table| {
            let row_in_table = (table == target_table).then(|| (key.clone(), value.clone()));
            Ok::<_, BadRow>(row_in_table.into_iter().collect())
        };
        match Cluster::restore(rows) {
            Ok(cluster) => {
                for member in cluster.members.values() {
                    let (_, _, json) = member.row();
                    let reparsed =
                        serde_json::from_slice(&json.expect("a member's row has a value"));
                    assert_eq!(reparsed.ok().as_ref(), Some(member));
                }
                shape(&[1, usize::from(table_index % 4), cluster.version.len()])
            }
            Err(error) => outcome(&error.to_string()),
        }
    });
}

/// A request body that is delivered in chunks.
struct Chunks(VecDeque<Bytes>);

impl ChunkSource for Chunks {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        Poll::Ready(self.0.pop_front().map(Ok))
    }
}

type Read = (Vec<Bytes>, Option<(Code, String)>);

/// Reads a body that arrives in chunks of `length` bytes. Returns the messages, and how the body ended.
fn read(body: &[u8], length: usize, encoding: Encoding) -> Read {
    /// Maximum message size in bytes.
    const LIMIT: usize = 2000;
    let chunks = body.chunks(length.max(1)).map(Bytes::copy_from_slice).collect();
    let body = GrpcRequestBody::Gateway(Box::pin(Chunks(chunks)));
    let mut reader = MessageReader::new(body, encoding, LIMIT);
    let mut messages = Vec::new();
    loop {
        let next = pin!(reader.next()).poll(&mut Context::from_waker(Waker::noop()));
        match next {
            Poll::Ready(Ok(Some(message))) => {
                assert!(message.len() <= LIMIT);
                messages.push(message);
            }
            Poll::Ready(Ok(None)) => return (messages, None),
            Poll::Ready(Err(status)) => {
                return (messages, Some((status.code(), status.message().to_owned())));
            }
            Poll::Pending => panic!("all chunks are ready"),
        }
    }
}

/// The first input byte selects the compression and the chunk size.
#[test]
fn fuzzed_bodies_are_the_same_messages_in_whatever_pieces() {
    let plain = grpc::frame(&transaction()).into_bytes();
    let compressed =
        grpc::frame(&transaction()).gzip().expect("compression in memory succeeds").into_bytes();
    let seeds = [
        [&[2][..], &plain, &plain].concat(),
        [&[7][..], &compressed, &plain].concat(),
        [&[4][..], &plain[..plain.len() - 2]].concat(),
    ];
    // The memory allowance covers zlib's internal tables.
    Target::new(DIRECTORY, "bodies").seeds(seeds).memory(512 << 10, 64).run(|input| {
        let Some((options, body)) = input.split_first() else { return 0 };
        let encoding = if options & 1 == 1 { Encoding::Gzip } else { Encoding::Identity };
        let unsplit = read(body, body.len(), encoding);
        assert_eq!(unsplit, read(body, usize::from(options >> 1), encoding));
        match unsplit.1 {
            None => shape(&[unsplit.0.len(), usize::from(options & 1)]),
            Some((code, text)) => outcome(&text) ^ code as u64,
        }
    });
}

/// Each input line is a `name: value` header. Lines that are not valid HTTP headers are ignored.
#[test]
fn fuzzed_heads_are_judged() {
    let seeds = [
        "content-type: application/grpc\ngrpc-timeout: 20m\ntoken: abc.17\nhasleader: true",
        "content-type: application/grpc+proto\ngrpc-encoding: gzip\nx-bin: AAE=\nauthorization: Bearer x",
        "content-type: text/plain\ngrpc-timeout: 99999999H\ngrpcgateway-accept: *",
    ];
    let words =
        ["\ngrpc-timeout: ", "\nx-bin: ", "\ntoken: ", "n", "H", "=", ",", "\ncontent-type: "];
    Target::new(DIRECTORY, "heads").seeds(seeds).dictionary(&words).bytes_max(512).run(|input| {
        let mut request = http::Request::post("http://localhost/etcdserverpb.KV/Range");
        for line in input.split(|byte| *byte == b'\n') {
            let Some(colon) = line.iter().position(|byte| *byte == b':') else { continue };
            let name = &line[..colon];
            let value = line[colon + 1..].trim_ascii();
            let name = http::HeaderName::from_bytes(name);
            let value = http::HeaderValue::from_bytes(value);
            if let (Ok(name), Ok(value)) = (name, value) {
                request = request.header(name, value);
            }
        }
        let Ok(request) = request.body(()) else { return 0 };
        let head = grpc::GrpcHeaders::new(&request);
        let _ = etched_authentication::Credentials::new(
            head.token(),
            Some("name"),
            head.through_gateway,
        );
        match head.rejection(true) {
            Some(response) => {
                let text = response.headers().get("grpc-message").map(|text| text.as_bytes());
                outcome(&String::from_utf8_lossy(text.unwrap_or_default()))
            }
            None => {
                let timeout = head.call_timeout().map_or(0, |timeout| timeout.as_millis() as usize);
                shape(&[1, timeout, usize::from(head.encoding().is_ok())])
            }
        }
    });
}
