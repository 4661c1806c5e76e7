//! A member's state as named facts, which can be compared one by one.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use etched_bolt::etcd;
use etched_datadir::buckets::{self, Sink};
use etched_datadir::snapshot;
use etched_member::state::member::MemberState;
use etched_proto::etcdserverpb::RangeRequest;

/// Facts by name. The values stay raw bytes, because only those that differ need to be displayed.
pub(super) type Facts = BTreeMap<String, Bytes>;

/// Describes the first fact that differs.
pub(super) fn difference(expected: &Facts, actual: &Facts) -> Option<String> {
    let names = expected.keys().chain(actual.keys());
    let differs = |name: &&String| expected.get(*name) != actual.get(*name);
    let name = names.filter(differs).min()?;
    Some(format!("{name}: {:?}, not {:?}", actual.get(name), expected.get(name)))
}

/// Collects all state that depends only on the raft log. Pending writes must have been flushed to the database file.
/// `is_swept` means that the file contains no compacted records.
pub(super) fn collect(member: &MemberState, is_swept: bool) -> Facts {
    let mut rows = Rows { bucket: "", is_swept, facts: Facts::new() };
    buckets::write_to(&member.store.view(), &mut rows).expect("the store file is readable");
    let mut facts = rows.facts;
    collect_keys(member, &mut facts);
    check_snapshot(member, is_swept);
    let lessor = member.leases.lessor();
    for id in lessor.leases() {
        let lease = lessor.time_to_live(id, Duration::ZERO, true).expect("a listed lease exists");
        let mut keys = lease.keys;
        keys.sort_unstable();
        facts.insert(format!("lease {id}"), format!("{} s, {keys:?}", lease.granted).into());
    }
    facts.insert("cluster".to_owned(), format!("{:?}", *member.cluster.read()).into());
    let auth = (member.auth.is_enabled(), member.auth.revision());
    facts.insert("auth".to_owned(), format!("{auth:?}").into());
    facts
}

/// Checks that a snapshot is identical whether its size is computed from the key index or from the database file.
/// Comparing the last chunk is enough, because that chunk is the snapshot's hash.
fn check_snapshot(member: &MemberState, is_swept: bool) {
    let view = member.store.view();
    if is_swept && let Some(last) = view.last().expect("the store file is readable") {
        assert!(member.reader.record_sizes(last, view.counts().records as usize).is_some());
    }
    let [by_file, by_index] = [0, usize::MAX].map(|memory_max| {
        let mut last = Vec::new();
        let written = snapshot::write_with_index(&view, &member.reader, memory_max, |part| {
            last = part.bytes.to_vec();
            Ok(())
        });
        (written.expect("the store file is readable"), last)
    });
    assert_eq!(by_index, by_file);
}

/// Collects the range results and hashes at the current revision, and at some readable older revisions.
fn collect_keys(member: &MemberState, facts: &mut Facts) {
    let reader = &member.reader;
    let compact_revision = reader.compact_revision();
    let current = reader.current_revision();
    facts.insert(
        "revisions".to_owned(),
        format!("{compact_revision} to {current}, {}", reader.key_count()).into(),
    );
    let hash = reader.hash_now(&|| true).expect("the records are readable");
    facts.insert("hash now".to_owned(), format!("{hash:?}").into());
    let stride = (current - compact_revision) as usize / 4 + 1;
    for revision in (compact_revision.max(1)..=current).rev().step_by(stride) {
        // Skip the hash at the compact revision. As in etcd, a member that has not restarted returns the hash that it
        // computed just before compacting.
        if revision > compact_revision {
            let hash = reader.hash_kv(revision);
            facts.insert(format!("hash at {revision}"), format!("{hash:?}").into());
        }
        let key = Bytes::from_static(b"\0");
        let range_end = Bytes::from_static(b"\0");
        let all = RangeRequest { key, range_end, revision, ..RangeRequest::default() };
        let (found, _) = reader.range(&all).expect("the revision is readable");
        facts.insert(format!("keys at {revision}"), found.kvs.concat().into());
    }
}

struct Rows {
    bucket: &'static str,
    is_swept: bool,
    facts: Facts,
}

impl Sink for Rows {
    type Error = etched_storage::Error;

    fn bucket(&mut self, name: &'static str) -> Result<(), Self::Error> {
        self.bucket = name;
        Ok(())
    }

    fn pair(&mut self, key: &[u8], value: &[u8]) -> Result<(), Self::Error> {
        let is_finish = key == etcd::meta::FINISHED_COMPACT_REV.as_bytes();
        if self.is_swept || !(self.bucket == etcd::KEY || is_finish) {
            let name = format!("{} {:?}", self.bucket, Bytes::copy_from_slice(key));
            self.facts.insert(name, Bytes::copy_from_slice(value));
        }
        Ok(())
    }
}
