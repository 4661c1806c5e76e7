//! The model's keys: every version of every key, and the effect of Range, Put, DeleteRange and Txn on them.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::event::EventType;
use etched_proto::mvccpb::{Event, KeyValue};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use pb::response_op::Response;

use super::State;

/// A range of keys, as in a request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Span {
    pub(crate) key: Bytes,
    pub(crate) end: Bytes,
}

impl Span {
    pub(crate) fn new(key: &Bytes, end: &Bytes) -> Self {
        Self { key: key.clone(), end: end.clone() }
    }

    pub(crate) fn key(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), end: Bytes::new() }
    }

    /// `prefix` must end in a slash.
    pub(crate) fn prefix(prefix: &str) -> Self {
        Self { key: prefix.to_owned().into(), end: prefix.replace('/', "0").into() }
    }

    pub(crate) fn contains(&self, key: &Bytes) -> bool {
        match self.end[..] {
            [] => *key == self.key,
            [0] => *key >= self.key,
            _ => (&self.key..&self.end).contains(&key),
        }
    }
}

/// The values of each key by revision. `None` is a deletion. A compaction removes nothing.
#[derive(Default)]
pub(crate) struct Versions(BTreeMap<Bytes, BTreeMap<i64, Option<KeyValue>>>);

impl Versions {
    pub(super) fn add(&mut self, revision: i64, events: &[Event]) {
        for (key, value) in events.iter().map(change) {
            self.0.entry(key.clone()).or_default().insert(revision, value.cloned());
        }
    }

    pub(crate) fn get(&self, key: &Bytes, revision: i64) -> Option<KeyValue> {
        self.0.get(key)?.range(..=revision).next_back()?.1.clone()
    }

    pub(crate) fn range(&self, span: &Span, revision: i64) -> Vec<KeyValue> {
        let keys = self.0.range(span.key.clone()..).map(|(key, _)| key);
        keys.take_while(|key| span.contains(key))
            .filter_map(|key| self.get(key, revision))
            .collect()
    }

    /// The keys of a lease, in order.
    pub(crate) fn attached(&self, lease: i64, revision: i64) -> Vec<Bytes> {
        let all = self.0.keys().filter_map(|key| self.get(key, revision));
        all.filter(|kv| kv.lease == lease).map(|kv| kv.key).collect()
    }

    /// Returns the revision that deleted this generation of a key.
    pub(crate) fn deletion(&self, kv: &KeyValue) -> Option<i64> {
        let mut later = self.0[&kv.key].range(kv.create_revision..);
        later.find(|(_, value)| value.is_none()).map(|(revision, _)| *revision)
    }
}

/// The changes that one command makes to a state.
pub(super) struct Transaction<'a> {
    versions: &'a Versions,
    before: &'a State,
    events: Vec<Event>,
}

impl<'a> Transaction<'a> {
    pub(super) const fn new(versions: &'a Versions, before: &'a State) -> Self {
        Self { versions, before, events: Vec::new() }
    }

    pub(super) fn execute(&mut self, request: &Request) -> Result<Response, Error> {
        let mut response = match request {
            // Only outside a transaction does a negative revision mean the current one.
            Request::RequestRange(range) if range.revision < 0 => {
                Response::ResponseRange(self.range(range))
            }
            _ => self.run(request)?,
        };
        if let Response::ResponseTxn(txn) = &mut response {
            txn.header = Some(self.header());
        }
        Ok(response)
    }

    pub(super) fn delete_attached(&mut self, lease: i64) {
        for key in self.versions.attached(lease, self.before.revision) {
            self.delete(&Span::key(key));
        }
    }

    pub(super) fn into_events(self) -> Vec<Event> {
        self.events
    }

    pub(super) fn revision(&self) -> i64 {
        self.before.revision + i64::from(!self.events.is_empty())
    }

    /// Comparisons and errors depend only on the state before the command. Reads also see its earlier writes.
    fn run(&mut self, request: &Request) -> Result<Response, Error> {
        Ok(match request {
            Request::RequestRange(range) => {
                if range.revision > self.before.revision {
                    return Err(Error::FutureRevision);
                }
                if range.revision != 0 && range.revision < self.before.compacted {
                    return Err(Error::Compacted);
                }
                Response::ResponseRange(self.range(range))
            }
            Request::RequestPut(put) => Response::ResponsePut(self.put(put)?),
            Request::RequestDeleteRange(delete) => {
                let deleted = self.delete(&Span::new(&delete.key, &delete.range_end));
                Response::ResponseDeleteRange(pb::DeleteRangeResponse {
                    header: Some(self.header()),
                    deleted: deleted.len() as i64,
                    prev_kvs: if delete.prev_kv { deleted } else { Vec::new() },
                })
            }
            Request::RequestTxn(txn) => {
                let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
                let mut responses = Vec::new();
                for request in requests(if succeeded { &txn.success } else { &txn.failure }) {
                    responses.push(pb::ResponseOp { response: Some(self.run(request)?) });
                }
                let header = Some(pb::ResponseHeader::default());
                Response::ResponseTxn(pb::TxnResponse { header, succeeded, responses })
            }
        })
    }

    fn put(&mut self, put: &pb::PutRequest) -> Result<pb::PutResponse, Error> {
        if put.lease != 0 && !self.before.leases.contains(&put.lease) {
            return Err(Error::LeaseNotFound);
        }
        let revision = self.before.revision + 1;
        let previous = self.read(&Span::key(put.key.clone())).pop();
        let old = match &previous {
            Some(kv) => kv.clone(),
            None if put.ignore_value || put.ignore_lease => return Err(Error::KeyNotFound),
            None => KeyValue { create_revision: revision, ..KeyValue::default() },
        };
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: old.create_revision,
            mod_revision: revision,
            version: old.version + 1,
            value: if put.ignore_value { old.value } else { put.value.clone() },
            lease: if put.ignore_lease { old.lease } else { put.lease },
        };
        self.events.push(Event { kv: Some(kv), ..Event::default() });
        Ok(pb::PutResponse {
            header: Some(self.header()),
            prev_kv: previous.filter(|_| put.prev_kv),
        })
    }

    fn delete(&mut self, span: &Span) -> Vec<KeyValue> {
        let deleted = self.read(span);
        let mod_revision = self.before.revision + 1;
        for old in &deleted {
            let kv = Some(KeyValue { key: old.key.clone(), mod_revision, ..KeyValue::default() });
            self.events.push(Event { r#type: EventType::Delete as i32, kv, prev_kv: None });
        }
        deleted
    }

    fn range(&self, range: &pb::RangeRequest) -> pb::RangeResponse {
        let span = Span::new(&range.key, &range.range_end);
        let all = match range.revision {
            ..=0 => self.read(&span),
            revision => self.versions.range(&span, revision),
        };
        let count = all.len() as i64;
        let mut kvs = if range.count_only { Vec::new() } else { select(range, all) };
        let more = range.limit > 0 && kvs.len() as i64 > range.limit;
        if more {
            kvs.truncate(range.limit as usize);
        }
        if range.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
        pb::RangeResponse { header: Some(self.header()), kvs, more, count }
    }

    fn holds(&self, compare: &pb::Compare) -> bool {
        let span = Span::new(&compare.key, &compare.range_end);
        let kvs = self.versions.range(&span, self.before.revision);
        if kvs.is_empty() {
            return compare.target() != CompareTarget::Value
                && matches(compare, &KeyValue::default());
        }
        kvs.iter().all(|kv| matches(compare, kv))
    }

    /// The keys of a span, including the changes so far.
    fn read(&self, span: &Span) -> Vec<KeyValue> {
        let mut kvs = self.versions.range(span, self.before.revision);
        for (key, value) in self.events.iter().map(change).filter(|(key, _)| span.contains(key)) {
            kvs.retain(|kv| kv.key != key);
            kvs.extend(value.cloned());
        }
        kvs.sort_by_key(|kv| kv.key.clone());
        kvs
    }

    fn header(&self) -> pb::ResponseHeader {
        pb::ResponseHeader { revision: self.revision(), ..Default::default() }
    }
}

/// The operations of both branches.
pub(super) fn operations(txn: &pb::TxnRequest) -> impl Iterator<Item = &Request> {
    requests(&txn.success).chain(requests(&txn.failure))
}

pub(super) fn requests(branch: &[pb::RequestOp]) -> impl Iterator<Item = &Request> {
    branch.iter().filter_map(|operation| operation.request.as_ref())
}

fn change(event: &Event) -> (&Bytes, Option<&KeyValue>) {
    let kv = event.kv.as_ref().expect("an event has a key");
    (&kv.key, (event.r#type() == EventType::Put).then_some(kv))
}

/// Filters and sorts the keys of a range. Equal keys stay in key order.
fn select(range: &pb::RangeRequest, mut kvs: Vec<KeyValue>) -> Vec<KeyValue> {
    let modified = [range.min_mod_revision, range.max_mod_revision];
    let created = [range.min_create_revision, range.max_create_revision];
    let is_within =
        |revision: i64, [min, max]: [i64; 2]| min <= revision && (max == 0 || revision <= max);
    kvs.retain(|kv| is_within(kv.mod_revision, modified) && is_within(kv.create_revision, created));
    kvs.sort_by(|left, right| {
        let ascending = match range.sort_target() {
            SortTarget::Key => left.key.cmp(&right.key),
            SortTarget::Version => left.version.cmp(&right.version),
            SortTarget::Create => left.create_revision.cmp(&right.create_revision),
            SortTarget::Mod => left.mod_revision.cmp(&right.mod_revision),
            SortTarget::Value => left.value.cmp(&right.value),
        };
        if range.sort_order() == SortOrder::Descend { ascending.reverse() } else { ascending }
    });
    kvs
}

/// An operand for another target counts as zero or empty.
fn matches(compare: &pb::Compare, kv: &KeyValue) -> bool {
    let mut operand = KeyValue::default();
    match compare.target_union.clone() {
        Some(TargetUnion::Version(version)) => operand.version = version,
        Some(TargetUnion::CreateRevision(revision)) => operand.create_revision = revision,
        Some(TargetUnion::ModRevision(revision)) => operand.mod_revision = revision,
        Some(TargetUnion::Value(value)) => operand.value = value,
        Some(TargetUnion::Lease(lease)) => operand.lease = lease,
        None => {}
    }
    let order = match compare.target() {
        CompareTarget::Version => kv.version.cmp(&operand.version),
        CompareTarget::Create => kv.create_revision.cmp(&operand.create_revision),
        CompareTarget::Mod => kv.mod_revision.cmp(&operand.mod_revision),
        CompareTarget::Value => kv.value.cmp(&operand.value),
        CompareTarget::Lease => kv.lease.cmp(&operand.lease),
    };
    match compare.result() {
        CompareResult::Equal => order == Ordering::Equal,
        CompareResult::NotEqual => order != Ordering::Equal,
        CompareResult::Greater => order == Ordering::Greater,
        CompareResult::Less => order == Ordering::Less,
    }
}
