//! Records deletions in the audit log if they were not caused by a local request. The keys are taken from the records
//! of each batch.

use etched_audit::{Audit, Deletion};
use etched_mvcc::{Record, Revision};
use etched_proto::mvccpb::KeyValue;
use prost::Message as _;

/// Logs one deletion. `records` are the records of the batch, in revision order.
pub(super) fn log(audit: &Audit, deletion: &Deletion, records: &[(Revision, Record)]) {
    let remaining =
        &records[records.partition_point(|(revision, _)| revision.main < deletion.revision)..];
    let at_revision =
        remaining.iter().take_while(|(revision, _)| revision.main == deletion.revision);
    let keys = at_revision.filter(|(_, record)| record.tombstone).map(|(_, record)| {
        KeyValue::decode(record.bytes.clone()).expect("the record was encoded in this batch").key
    });
    audit.log_deletion(deletion, keys);
}
