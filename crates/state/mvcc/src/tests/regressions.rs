//! Regression tests for etcd bugs, with their issue numbers. More are in the modules for their topics.

use bytes::Bytes;
use etched_proto::etcdserverpb::RangeRequest;
use etched_proto::etcdserverpb::request_op::Request;
use etched_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::fake::Rig;
use super::specs::{everything, put, range, txn};
use crate::{Error, ResponseMode};

fn write(key: &'static str) -> Request {
    Request::RequestPut(put(key, "v"))
}

/// etcd issue 18667. The members have pruned different records, and only one of them responds to a client.
#[test]
fn no_member_applies_a_txn_that_reads_a_compacted_revision() {
    let read = |revision| {
        Request::RequestRange(RangeRequest { key: "a".into(), revision, ..Default::default() })
    };
    for (swept, mode) in
        [(true, ResponseMode::Full), (true, ResponseMode::Minimal), (false, ResponseMode::Minimal)]
    {
        let mut rig = Rig::new();
        (1..5).for_each(|value| rig.put("a", value.to_string()));
        if swept {
            rig.compact(4);
        } else {
            drop(rig.store.compact(4).unwrap());
        }
        let nested = Request::RequestTxn(txn(vec![read(4), read(2)]));
        for reads in [read(3), nested] {
            let reply = rig.store.txn(&txn(vec![write("b"), reads]), &mut rig.leases, mode);
            assert_eq!(reply.err(), Some(Error::Compacted), "swept: {swept}, {mode:?}");
            assert_eq!(rig.store.current_revision(), 5);
        }
        rig.txn(vec![write("b"), read(4)]).unwrap();
        assert_eq!(rig.store.current_revision(), 6);
    }
}

/// etcd issue 17247.
#[test]
fn nested_transactions_run_once_and_emit_each_event_once() {
    let mut rig = Rig::new();
    let nested = |requests| Request::RequestTxn(txn(requests));
    let inner = nested(vec![write("b"), nested(vec![write("c")]), write("d")]);
    rig.txn(vec![write("a"), inner, nested(vec![write("e")])]).unwrap();
    let events = rig.store.take_events();
    let key = |bytes: &Bytes| KeyValue::decode(bytes.clone()).unwrap().key;
    let keys: Vec<Bytes> = events.iter().map(|(_, record)| key(&record.bytes)).collect();
    assert_eq!(keys, ["a", "b", "c", "d", "e"]);
    assert!(rig.store.take_events().is_empty());
    assert!(range(&rig.store.reader(), &everything()).iter().all(|kv| kv.version == 1));
}
