//! Tests of the cost of looking up leases for a `keys_only` range.

use etched_proto::etcdserverpb::request_op::Request;
use etched_proto::etcdserverpb::{PutRequest, RangeRequest};

use super::fake::Rig;
use super::specs::{everything, put, range, txn};

#[test]
fn keys_only_range_reads_storage_only_for_leased_keys() {
    let mut rig = Rig::new();
    rig.leases.granted.insert(-7);
    rig.put("a", vec![0; 1000]);
    rig.txn(vec![Request::RequestPut(PutRequest { lease: -7, ..put("b", vec![0; 1000]) })])
        .unwrap();
    rig.flush(8);
    let reader = rig.store.reader();
    let all = RangeRequest { keys_only: true, ..everything() };
    assert_eq!(range(&reader, &all).iter().map(|kv| kv.lease).collect::<Vec<_>>(), [0, -7]);

    *rig.records.broken.lock() = true;
    assert!(reader.range(&all).is_err() && reader.range_bounded(&all, 0).is_err());
    assert_eq!(range(&reader, &RangeRequest { limit: 1, ..all.clone() }).len(), 1);
    assert!(matches!(
        reader.measure(&all),
        Ok(crate::RangeMeasurement { count: 2, bytes: 1000..1100 })
    ));
    assert!(matches!(reader.range_if_small(&all, 500), Ok(None)));
    assert!(matches!(reader.txn_if_small(&txn(vec![Request::RequestRange(all)]), 500), Ok(None)));
}
