//! The names and attributes of the child spans of a call. They match etcd's.

use bytes::Bytes;
use etched_apply::raft_request::RequestKind;
use etched_mvcc::check;
use etched_proto::{etcdserverpb as pb, txn as deep_txn};
use opentelemetry::KeyValue;
use prost::Message as _;

use pb::request_op::Request;

/// Maximum length of a key in an attribute. Longer keys are truncated, to bound the size of the spans queued for the
/// collector.
const KEY_BYTES_MAX: usize = 1024;
/// The lease that etcd shows for a transaction without a put.
const NO_PUT: i64 = -1;

/// The name and the attributes of a span.
pub(super) struct Operation {
    pub(super) name: &'static str,
    pub(super) attributes: Vec<KeyValue>,
}

/// The span for a request that is proposed. None if etcd has no span for it.
pub(super) fn proposed(kind: RequestKind, body: &[u8]) -> Option<Operation> {
    let (name, attributes) = match kind {
        RequestKind::Put => {
            let request = pb::PutRequest::decode(body).ok()?;
            ("put", vec![key("key", &request.key)])
        }
        RequestKind::DeleteRange => {
            let request = pb::DeleteRangeRequest::decode(body).ok()?;
            let range = [key("range_begin", &request.key), key("range_end", &request.range_end)];
            ("delete_range", range.into())
        }
        RequestKind::Txn => {
            let request = deep_txn::decode(Bytes::copy_from_slice(body)).ok()?;
            return Some(txn(&request, check::is_read_only(&request)));
        }
        RequestKind::Compaction => {
            let request = pb::CompactionRequest::decode(body).ok()?;
            let physical = KeyValue::new("is_physical", request.physical);
            ("compact", vec![physical, KeyValue::new("rev", request.revision)])
        }
        RequestKind::LeaseGrant => {
            let request = pb::LeaseGrantRequest::decode(body).ok()?;
            let id = KeyValue::new("id", request.id);
            ("lease_grant", vec![id, KeyValue::new("ttl", request.ttl)])
        }
        RequestKind::LeaseRevoke => {
            let request = pb::LeaseRevokeRequest::decode(body).ok()?;
            ("lease_revoke", vec![KeyValue::new("id", request.id)])
        }
        _ => return None,
    };
    Some(Operation { name, attributes })
}

pub(super) fn range(request: &pb::RangeRequest) -> Operation {
    let mut operation = range_stream(request);
    operation.name = "range";
    operation.attributes.push(KeyValue::new("keys_only", request.keys_only));
    operation
}

pub(super) fn range_stream(request: &pb::RangeRequest) -> Operation {
    let attributes = vec![
        key("range_begin", &request.key),
        key("range_end", &request.range_end),
        KeyValue::new("rev", request.revision),
        KeyValue::new("limit", request.limit),
        KeyValue::new("count_only", request.count_only),
    ];
    Operation { name: "range_streaming", attributes }
}

pub(super) fn txn(request: &pb::TxnRequest, read_only: bool) -> Operation {
    let length = |name, length: usize| KeyValue::new(name, length as i64);
    let compared = request.compare.iter().map(|compare| &compare.key[..]);
    let operations = || request.success.iter().filter_map(|op| op.request.as_ref());
    let lease = operations().find_map(|operation| match operation {
        Request::RequestPut(put) => Some(put.lease),
        _ => None,
    });
    let attributes = vec![
        key("compare_first_key", first(compared)),
        key("success_first_key", first(operations().map(key_of))),
        KeyValue::new("success_first_type", operations().next().map_or("", type_of)),
        KeyValue::new("success_first_lease", lease.unwrap_or(NO_PUT)),
        length("compare_len", request.compare.len()),
        length("success_len", request.success.len()),
        length("failure_len", request.failure.len()),
        KeyValue::new("read_only", read_only),
    ];
    Operation { name: "txn", attributes }
}

/// The first key that is not empty.
fn first<'a>(mut keys: impl Iterator<Item = &'a [u8]>) -> &'a [u8] {
    keys.find(|key| !key.is_empty()).unwrap_or_default()
}

fn key_of(operation: &Request) -> &[u8] {
    match operation {
        Request::RequestPut(put) => &put.key,
        Request::RequestRange(range) => &range.key,
        Request::RequestDeleteRange(delete) => &delete.key,
        Request::RequestTxn(_) => &[],
    }
}

const fn type_of(operation: &Request) -> &'static str {
    match operation {
        Request::RequestPut(_) => "put",
        Request::RequestRange(_) => "range",
        Request::RequestDeleteRange(_) => "delete_range",
        Request::RequestTxn(_) => "txn",
    }
}

pub(super) fn lease_renew(lease: i64) -> Operation {
    Operation { name: "lease_renew", attributes: vec![KeyValue::new("id", lease)] }
}

pub(super) fn watch(request: &pb::WatchCreateRequest) -> Operation {
    // Match etcd, which reports an empty key as the smallest key, and an open-ended range with an empty `range_end`.
    let first = if request.key.is_empty() { b"\0" } else { &request.key[..] };
    let end = if *request.range_end == *b"\0" { b"" } else { &request.range_end[..] };
    let attributes = vec![
        key("key", first),
        key("range_end", end),
        KeyValue::new("start_rev", request.start_revision),
        KeyValue::new("progress_notify", request.progress_notify),
        KeyValue::new("prev_kv", request.prev_kv),
        KeyValue::new("fragment", request.fragment),
    ];
    Operation { name: "watch", attributes }
}

/// Converts a key to a text attribute, replacing invalid UTF-8. etcd's exporter fails on invalid UTF-8, and loses its
/// whole batch of spans.
fn key(name: &'static str, key: &[u8]) -> KeyValue {
    let truncated = &key[..key.len().min(KEY_BYTES_MAX)];
    KeyValue::new(name, String::from_utf8_lossy(truncated).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_attribute_is_lossy_utf8_of_bounded_length() {
        let value = |bytes: &[u8]| key("key", bytes).value.as_str().into_owned();
        assert_eq!(value(b"a\xffb"), "a\u{fffd}b");
        assert_eq!(value(&[b'x'; 5000]).len(), KEY_BYTES_MAX);
    }
}
