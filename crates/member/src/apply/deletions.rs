//! Records deletions in the audit log if they were not caused by a local request. The keys are taken from the records
//! of each batch.

use etched_audit::{Audit, Deletion};
use etched_mvcc::{Record, Revision};
use etched_proto::mvccpb::KeyValue;
use prost::Message as _;

/// Logs one deletion. `records` are the records of the batch, in revision order.
pub(super) fn log(audit: &Audit, deletion: &Deletion, records: &[(Revision, Record)]) {
    let from = &records[records.partition_point(|(at, _)| at.main < deletion.revision)..];
    let own = from.iter().take_while(|(at, _)| at.main == deletion.revision);
    let keys = own.filter(|(_, record)| record.tombstone).map(|(_, record)| {
        KeyValue::decode(record.bytes.clone()).expect("this batch has encoded it").key
    });
    audit.log_deletion(deletion, keys);
}
