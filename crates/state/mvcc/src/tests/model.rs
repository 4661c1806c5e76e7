//! A simple model of etcd: a map for every revision, and every record that was ever made.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use etched_proto::etcdserverpb::request_op::Request;
use etched_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
    compare::TargetUnion, response_op::Response,
};
use etched_proto::mvccpb::KeyValue;
use prost::Message;

use crate::{Error, KvHash, Revision};

pub(super) type State = BTreeMap<Vec<u8>, KeyValue>;

#[derive(Debug, Clone)]
pub(super) struct Change {
    pub(super) revision: Revision,
    pub(super) key: Vec<u8>,
    pub(super) tombstone: bool,
    pub(super) bytes: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct Model {
    /// The keys at each main revision. 0 and 1 are empty.
    pub(super) states: Vec<State>,
    pub(super) changes: Vec<Change>,
    /// The records in the database of an etcd whose compactions are complete.
    stored: Vec<Change>,
    pub(super) compact_revision: i64,
    pub(super) hashes: Vec<KvHash>,
    pub(super) granted: BTreeSet<i64>,
}

/// A revision under construction.
struct Run<'m> {
    model: &'m Model,
    state: State,
    changes: Vec<Change>,
}

impl Model {
    pub(super) fn new() -> Self {
        Self {
            states: vec![State::new(), State::new()],
            changes: Vec::new(),
            stored: Vec::new(),
            compact_revision: -1,
            hashes: Vec::new(),
            granted: BTreeSet::new(),
        }
    }

    pub(super) fn current(&self) -> i64 {
        self.states.len() as i64 - 1
    }

    pub(super) fn now(&self) -> &State {
        &self.states[self.states.len() - 1]
    }

    fn run(&self) -> Run<'_> {
        Run { model: self, state: self.now().clone(), changes: Vec::new() }
    }

    fn commit(&mut self, state: State, changes: Vec<Change>) {
        if !changes.is_empty() {
            self.states.push(state);
            self.stored.extend(changes.iter().cloned());
            self.changes.extend(changes);
        }
    }

    pub(super) fn put(&mut self, request: &PutRequest) -> Result<PutResponse, Error> {
        self.check_put(request)?;
        let mut run = self.run();
        let reply = run.put(request)?;
        let state = run.state;
        let change = run.changes;
        self.commit(state, change);
        Ok(PutResponse { header: None, ..reply })
    }

    pub(super) fn delete_range(&mut self, request: &DeleteRangeRequest) -> DeleteRangeResponse {
        let mut run = self.run();
        let reply = run.delete_range(request);
        let state = run.state;
        let change = run.changes;
        self.commit(state, change);
        DeleteRangeResponse { header: None, ..reply }
    }

    pub(super) fn revoke(&mut self, lease: i64) {
        let keys = self.now().values().filter(|kv| kv.lease == lease).map(|kv| kv.key.clone());
        let keys: Vec<_> = keys.collect();
        let mut run = self.run();
        for key in keys {
            run.delete_range(&DeleteRangeRequest { key, ..DeleteRangeRequest::default() });
        }
        let state = run.state;
        let change = run.changes;
        self.commit(state, change);
        self.granted.remove(&lease);
    }

    pub(super) fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, Error> {
        self.check_txn(request)?;
        self.check_panics(request)?;
        let mut run = self.run();
        let reply = run.txn(request)?;
        let state = run.state;
        let change = run.changes;
        self.commit(state, change);
        Ok(TxnResponse { header: None, ..reply })
    }

    fn branch<'r>(&self, request: &'r TxnRequest) -> (bool, &'r [RequestOp]) {
        let holds = request.compare.iter().all(|compare| self.compare(compare));
        (holds, if holds { &request.success } else { &request.failure })
    }

    fn check_txn(&self, request: &TxnRequest) -> Result<(), Error> {
        for op in self.branch(request).1 {
            match &op.request {
                Some(Request::RequestRange(range)) => {
                    if range.revision > self.current() {
                        return Err(Error::FutureRevision);
                    }
                    if range.revision != 0 && range.revision < self.compact_revision {
                        return Err(Error::Compacted);
                    }
                }
                Some(Request::RequestPut(put)) => self.check_put(put)?,
                Some(Request::RequestTxn(txn)) => self.check_txn(txn)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn check_panics(&self, request: &TxnRequest) -> Result<(), Error> {
        for op in self.branch(request).1 {
            match &op.request {
                None => return Err(Error::EmptyOperation),
                Some(Request::RequestRange(range)) if !(0..5).contains(&range.sort_target) => {
                    return Err(Error::UnknownSortTarget);
                }
                Some(Request::RequestTxn(txn)) => self.check_panics(txn)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn check_put(&self, put: &PutRequest) -> Result<(), Error> {
        if put.lease != 0 && !self.granted.contains(&put.lease) {
            return Err(Error::LeaseNotFound);
        }
        let keeps = put.ignore_value || put.ignore_lease;
        if keeps && !self.now().contains_key(&put.key[..]) {
            return Err(Error::KeyNotFound);
        }
        Ok(())
    }

    fn compare(&self, compare: &Compare) -> bool {
        let kvs = select(self.now(), &compare.key, &compare.range_end);
        if kvs.is_empty() {
            return compare.target != 3 && compare_kv(compare, &KeyValue::default());
        }
        kvs.iter().all(|kv| compare_kv(compare, kv))
    }

    pub(super) fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        if request.revision > self.current() {
            return Err(Error::FutureRevision);
        }
        if request.revision > 0 && request.revision < self.compact_revision {
            return Err(Error::Compacted);
        }
        if !(0..5).contains(&request.sort_target) {
            return Err(Error::UnknownSortTarget);
        }
        Ok(range_in(self.now(), &self.states, request))
    }

    pub(super) fn compact(&mut self, revision: i64) -> Result<KvHash, Error> {
        if revision <= self.compact_revision {
            return Err(Error::Compacted);
        }
        if revision > self.current() {
            return Err(Error::FutureRevision);
        }
        let keep = self.keep(revision, true);
        let hash = self.hash(revision, self.compact_revision, (!keep.is_empty()).then_some(&keep));
        self.stored
            .retain(|change| change.revision.main > revision || keep.contains(&change.revision));
        self.compact_revision = revision;
        Ok(hash)
    }

    pub(super) fn stored_revisions(&self) -> Vec<Revision> {
        self.stored.iter().map(|change| change.revision).collect()
    }

    pub(super) fn keep_hash(&mut self, hash: KvHash) {
        self.hashes.push(hash);
        self.hashes.sort_by_key(|hash| hash.revision);
        if self.hashes.len() > 10 {
            self.hashes.remove(0);
        }
    }

    pub(super) fn hash_kv(&self, revision: i64) -> Result<KvHash, Error> {
        if let Some(hash) = self.hashes.iter().find(|hash| hash.revision == revision) {
            return Ok(*hash);
        }
        if revision > 0 && revision < self.compact_revision {
            return Err(Error::Compacted);
        }
        if revision > self.current() {
            return Err(Error::FutureRevision);
        }
        let revision = if revision == 0 { self.current() } else { revision };
        let keep = self.keep(revision, false);
        // A key that this revision deletes does not count, even if the revision puts it again.
        let deleted = |key: &[u8]| {
            let mut at_revision =
                self.stored.iter().filter(|change| change.revision.main == revision);
            at_revision.any(|change| change.tombstone && change.key == key)
        };
        let mut kept = self.stored.iter().filter(|change| keep.contains(&change.revision));
        let filters = kept.any(|change| !deleted(&change.key));
        Ok(self.hash(revision, self.compact_revision, filters.then_some(&keep)))
    }

    /// The newest stored change of each key up to the revision. A tombstone counts only at this revision, and only if
    /// `tombstones` is set.
    fn keep(&self, revision: i64, tombstones: bool) -> BTreeSet<Revision> {
        let mut newest: BTreeMap<&[u8], &Change> = BTreeMap::new();
        for change in self.stored.iter().filter(|change| change.revision.main <= revision) {
            newest.insert(&change.key, change);
        }
        let kept = newest
            .values()
            .filter(|change| !change.tombstone || (tombstones && change.revision.main == revision));
        kept.map(|change| change.revision).collect()
    }

    /// Hashes all records if `keep` is None.
    fn hash(&self, revision: i64, compacted: i64, keep: Option<&BTreeSet<Revision>>) -> KvHash {
        let mut hashed = b"key".to_vec();
        for change in &self.stored {
            let Revision { main, sub } = change.revision;
            let skip = main > revision
                || (main <= compacted && keep.is_some_and(|keep| !keep.contains(&change.revision)))
                || (main == compacted && change.tombstone);
            if skip {
                continue;
            }
            hashed.extend(main.to_be_bytes());
            hashed.push(b'_');
            hashed.extend(sub.to_be_bytes());
            hashed.extend(change.tombstone.then_some(b't'));
            hashed.extend(&change.bytes);
        }
        KvHash { hash: crc32c::crc32c(&hashed), compact_revision: compacted, revision }
    }
}

impl Run<'_> {
    fn visible_revision(&self) -> i64 {
        self.model.current() + i64::from(!self.changes.is_empty())
    }

    fn record_change(&mut self, kv: &KeyValue, tombstone: bool) {
        let revision = Revision { main: self.model.current() + 1, sub: self.changes.len() as i64 };
        let key = kv.key.to_vec();
        let bytes = kv.encode_to_vec();
        self.changes.push(Change { revision, key, tombstone, bytes });
    }

    fn put(&mut self, put: &PutRequest) -> Result<PutResponse, Error> {
        let prev = self.state.get(&put.key[..]).cloned();
        let kept = match &prev {
            Some(prev) => prev.clone(),
            None if put.ignore_value || put.ignore_lease => return Err(Error::KeptKeyDeleted),
            None => KeyValue::default(),
        };
        let main = self.model.current() + 1;
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: prev.as_ref().map_or(main, |prev| prev.create_revision),
            mod_revision: main,
            version: prev.as_ref().map_or(0, |prev| prev.version) + 1,
            value: if put.ignore_value { kept.value } else { put.value.clone() },
            lease: if put.ignore_lease { kept.lease } else { put.lease },
        };
        self.record_change(&kv, false);
        self.state.insert(put.key.to_vec(), kv);
        Ok(PutResponse { header: header(main), prev_kv: prev.filter(|_| put.prev_kv) })
    }

    fn delete_range(&mut self, delete: &DeleteRangeRequest) -> DeleteRangeResponse {
        let removed = select(&self.state, &delete.key, &delete.range_end);
        for kv in &removed {
            self.record_change(&KeyValue { key: kv.key.clone(), ..KeyValue::default() }, true);
            self.state.remove(&kv.key[..]);
        }
        DeleteRangeResponse {
            header: header(self.visible_revision()),
            deleted: removed.len() as i64,
            prev_kvs: if delete.prev_kv { removed } else { Vec::new() },
        }
    }

    fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, Error> {
        let (succeeded, ops) = self.model.branch(request);
        let mut responses = Vec::new();
        for op in ops {
            let response =
                match op.request.as_ref().expect("empty operations were rejected earlier") {
                    Request::RequestRange(range) => {
                        let reply = range_in(&self.state, &self.model.states, range);
                        let header = header(self.visible_revision());
                        Response::ResponseRange(RangeResponse { header, ..reply })
                    }
                    Request::RequestPut(put) => Response::ResponsePut(self.put(put)?),
                    Request::RequestDeleteRange(delete) => {
                        Response::ResponseDeleteRange(self.delete_range(delete))
                    }
                    Request::RequestTxn(txn) => Response::ResponseTxn(self.txn(txn)?),
                };
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
    }
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

pub(super) fn select(state: &State, key: &[u8], range_end: &[u8]) -> Vec<KeyValue> {
    let from = Bound::Included(key);
    let until = match range_end {
        [] => return state.get(key).cloned().into_iter().collect(),
        [0] => Bound::Unbounded,
        end if end <= key => return Vec::new(),
        end => Bound::Excluded(end),
    };
    state.range::<[u8], _>((from, until)).map(|(_, kv)| kv.clone()).collect()
}

fn compare_kv(compare: &Compare, kv: &KeyValue) -> bool {
    use std::cmp::Ordering::{Equal, Greater, Less};
    let number = match compare.target_union {
        Some(TargetUnion::Version(number)) if compare.target == 0 => number,
        Some(TargetUnion::CreateRevision(number)) if compare.target == 1 => number,
        Some(TargetUnion::ModRevision(number)) if compare.target == 2 => number,
        Some(TargetUnion::Lease(number)) if compare.target == 4 => number,
        _ => 0,
    };
    let ordering = match compare.target {
        0 => kv.version.cmp(&number),
        1 => kv.create_revision.cmp(&number),
        2 => kv.mod_revision.cmp(&number),
        3 => match &compare.target_union {
            Some(TargetUnion::Value(value)) => kv.value.cmp(value),
            _ => kv.value.cmp(&bytes::Bytes::new()),
        },
        4 => kv.lease.cmp(&number),
        _ => Equal,
    };
    match compare.result {
        0 => ordering == Equal,
        1 => ordering == Greater,
        2 => ordering == Less,
        3 => ordering != Equal,
        _ => true,
    }
}

/// Serves a range after the check of its revision. `now` may be the state inside a transaction.
fn range_in(now: &State, states: &[State], request: &RangeRequest) -> RangeResponse {
    let at = usize::try_from(request.revision).ok().filter(|revision| *revision > 0);
    let state = at.map_or(now, |revision| &states[revision]);
    let mut kvs = select(state, &request.key, &request.range_end);
    let count = kvs.len() as i64;
    if request.count_only {
        return RangeResponse { count, ..RangeResponse::default() };
    }
    let above = |bound: i64, revision: i64| bound != 0 && revision > bound;
    let below = |bound: i64, revision: i64| bound != 0 && revision < bound;
    kvs.retain(|kv| {
        !above(request.max_mod_revision, kv.mod_revision)
            && !below(request.min_mod_revision, kv.mod_revision)
            && !above(request.max_create_revision, kv.create_revision)
            && !below(request.min_create_revision, kv.create_revision)
    });
    let order =
        if request.sort_target != 0 { request.sort_order.max(1) } else { request.sort_order };
    if order == 1 || order == 2 {
        kvs.sort_by(|a, b| {
            let ordering = match request.sort_target {
                0 => a.key.cmp(&b.key),
                1 => a.version.cmp(&b.version),
                2 => a.create_revision.cmp(&b.create_revision),
                3 => a.mod_revision.cmp(&b.mod_revision),
                _ => a.value.cmp(&b.value),
            };
            if order == 2 { ordering.reverse() } else { ordering }
        });
    }
    let more = request.limit > 0 && kvs.len() as i64 > request.limit;
    if more {
        kvs.truncate(request.limit as usize);
    }
    if request.keys_only {
        for kv in &mut kvs {
            kv.value.clear();
        }
    }
    RangeResponse { header: None, kvs, more, count }
}
