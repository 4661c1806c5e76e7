//! Runs random histories on the store and on the model, and compares every response.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use bytes::{Bytes, BytesMut};
use etched_proto::etcdserverpb::{DeleteRangeResponse, RangeRequest, RangeResponse};
use etched_proto::raw::{RawRangeResponse, Wire};
use proptest::prelude::*;
use prost::Message;

use super::fake::Rig;
use super::model::Model;
use super::requests::{
    Step, all, clamp_revisions, clamp_txn_revisions, initial_puts, step, use_one_key,
};
use crate::{Chunk, Error, HashJob, KvHash, RangeResult, Reader, ResponseMode, check};

/// Decodes a reply into the generated message.
pub(super) fn decoded<M: Message + Default>(reply: &impl Wire) -> M {
    let mut out = BytesMut::new();
    reply.write(&mut out);
    M::decode(out).expect("the response decodes")
}

/// Number of bytes reserved before the keys of a chunk.
pub(super) const PREFIX: usize = 7;

/// Decodes a chunk of a stream, without its header.
pub(super) fn reply_of(chunk: &Chunk) -> RangeResponse {
    let mut reply = RangeResponse::decode(&chunk.kvs[PREFIX..]).expect("the chunk decodes");
    assert_eq!(reply.kvs.len(), chunk.keys);
    reply.more = chunk.more;
    reply.count = chunk.count;
    reply
}

struct Replay {
    rig: Rig,
    model: Model,
    jobs: VecDeque<(HashJob, KvHash, bool)>,
}

impl Replay {
    fn new() -> Self {
        Self { rig: Rig::new(), model: Model::new(), jobs: VecDeque::new() }
    }

    fn step(&mut self, step: &Step) {
        let mut step = step.clone();
        match &mut step {
            Step::Range(range) | Step::Stream(range, _) => {
                clamp_revisions(range, self.model.current())
            }
            Step::Txn(txn) => clamp_txn_revisions(txn, self.model.current()),
            _ => {}
        }
        let rig = &mut self.rig;
        let model = &mut self.model;
        match &step {
            Step::Put(put) => {
                let reply = rig.store.put(put, &mut rig.leases, ResponseMode::Full);
                assert_eq!(reply.map(|reply| decoded(&reply)), model.put(put));
            }
            Step::Delete(delete) => {
                let reply = rig.store.delete_range(delete, &mut rig.leases, ResponseMode::Full);
                let reply: DeleteRangeResponse = decoded(&reply.unwrap());
                assert_eq!(reply, model.delete_range(delete));
            }
            Step::Txn(txn) => {
                let reader = rig.store.reader();
                let read_only = check::is_read_only(txn).then(|| {
                    let inline = reader.txn_if_small(txn, 100).transpose();
                    inline.unwrap_or_else(|| reader.txn_read_only(txn))
                });
                let reply = rig.store.txn(txn, &mut rig.leases, ResponseMode::Full);
                let reply = reply.map(|reply| decoded(&reply));
                assert_eq!(reply, model.txn(txn));
                if let Some(read_only) = read_only {
                    assert_eq!(read_only.map(|(reply, _)| decoded(&reply)), reply);
                }
            }
            Step::Grant(lease) => {
                model.granted.insert(*lease);
                rig.leases.granted.insert(*lease);
            }
            Step::Revoke(lease) => {
                let keys = rig.leases.attached.iter().filter(|(_, id)| *id == lease);
                let mut keys: Vec<Bytes> = keys.map(|(key, _)| key.clone().into()).collect();
                keys.reverse();
                let deleted = rig.store.delete_keys(&keys, &mut rig.leases);
                assert_eq!(deleted, keys.len() as i64);
                rig.leases.granted.remove(lease);
                model.revoke(*lease);
            }
            Step::Compact(below) => self.compact(*below),
            Step::Hash => self.run_job(),
            Step::Sweep(budget) => {
                rig.sweep(*budget);
            }
            Step::Remove(count) => rig.remove(*count),
            Step::Flush(part) => rig.flush(*part),
            Step::Reopen => {
                self.jobs.clear();
                rig.reopen();
                model.hashes.clear();
            }
            Step::Range(range) => {
                let reply = rig.store.reader().range(range);
                let reply = reply.map(|(reply, current)| {
                    assert_eq!(current, model.current());
                    check_windows(&rig.store.reader(), range, &reply);
                    decoded(&reply)
                });
                assert_eq!(reply, model.range(range));
            }
            Step::Stream(range, bytes) => self.stream(range, *bytes),
            Step::HashKv(below) => {
                let revision = if *below == 39 { 0 } else { model.current() - below };
                let hash = rig.store.reader().hash_kv(revision).map(|(hash, _)| hash);
                assert_eq!(hash, model.hash_kv(revision), "hash at {revision}");
            }
            Step::Events(from, until) => self.events(*from, *until),
        }
    }

    fn compact(&mut self, below: i64) {
        let revision = self.model.current() - below;
        let compact_state = self.rig.compact;
        let complete = self.rig.store.compaction_is_complete();
        match self.rig.store.compact(revision) {
            Ok(job) => {
                let hash = self
                    .model
                    .compact(revision)
                    .expect("the model accepts what the store accepted");
                self.jobs.push_back((job, hash, complete));
            }
            Err(error) => assert_eq!(Err(error), self.model.compact(revision), "{compact_state:?}"),
        }
    }

    fn run_job(&mut self) {
        if let Some((job, hash, has_hash)) = self.jobs.pop_front() {
            assert_eq!(job.run(&|| true).unwrap(), has_hash.then_some(hash));
            if has_hash {
                self.model.keep_hash(hash);
            }
        }
    }

    fn stream(&mut self, range: &RangeRequest, bytes: usize) {
        if check::range_stream(range).is_err() {
            return;
        }
        let expected = self.model.range(&RangeRequest { sort_target: 0, ..range.clone() });
        let mut stream = match self.rig.store.reader().range_stream(range, bytes) {
            Ok(stream) => stream,
            Err(error) => return assert_eq!(Err(error), expected),
        };
        let mut sent = RangeResponse::default();
        let mut ended = None;
        while let Some(chunk) = stream.next_chunk(PREFIX).unwrap() {
            assert_eq!(ended, None, "nothing follows the last chunk");
            let reply = reply_of(&chunk);
            assert!(chunk.final_revision.is_some() || (reply.count == 0 && !reply.more));
            assert!(
                chunk.final_revision.is_some() || !reply.kvs.is_empty(),
                "every chunk but the last has keys"
            );
            sent.kvs.extend(reply.kvs);
            sent.count = reply.count;
            sent.more = reply.more;
            ended = chunk.final_revision;
        }
        assert_eq!(ended, Some(self.model.current()));
        assert_eq!(sent, expected.expect("the model accepts what the store accepted"));
    }

    fn events(&mut self, from: i64, until: i64) {
        let mut seen = Vec::new();
        let reply = self.rig.store.reader().events(from, until, &mut |revision, record| {
            seen.push((revision, record.tombstone, record.bytes.to_vec()));
            ControlFlow::Continue(())
        });
        if from < self.model.compact_revision {
            return assert_eq!(reply, Err(Error::Compacted));
        }
        reply.unwrap();
        let made =
            self.model.changes.iter().filter(|made| (from..until).contains(&made.revision.main));
        let mut made: Vec<_> =
            made.map(|made| (made.revision, made.tombstone, made.bytes.clone())).collect();
        // At the compact revision, only the last change of each key is kept.
        let compact_revision = self.model.compact_revision;
        let at_compact_revision =
            seen.iter().filter(|(revision, ..)| revision.main == compact_revision).count();
        if at_compact_revision
            < made.iter().filter(|(revision, ..)| revision.main == compact_revision).count()
        {
            made.retain(|(revision, ..)| {
                revision.main != compact_revision || seen.iter().any(|(seen, ..)| seen == revision)
            });
        }
        assert_eq!(seen, made);
    }

    fn check_invariants(&self) {
        let store = &self.rig.store;
        let model = &self.model;
        let reader = store.reader();
        assert_eq!(store.current_revision(), model.current());
        assert_eq!(reader.compact_revision(), model.compact_revision);
        assert_eq!(reader.key_count(), model.now().len());
        let leases = model.now().values().filter(|kv| kv.lease != 0);
        let leases = leases.map(|kv| (kv.key.to_vec(), kv.lease)).collect();
        assert_eq!(self.rig.leases.attached, leases);
        for (key, kv) in model.now() {
            let record = reader.kv_at(key, model.current()).unwrap();
            assert_eq!(record, Some(Bytes::from(kv.encode_to_vec())));
        }
    }

    /// Completes the compaction, and checks that storage holds exactly the records that should survive it.
    fn finish_compaction(&mut self) {
        while !self.jobs.is_empty() {
            self.run_job();
        }
        while self.rig.sweep(2).is_some() {}
        self.rig.remove(usize::MAX);
        assert_eq!(self.rig.compact.scheduled, self.rig.compact.finished);
        let rows: Vec<_> = self.rig.records.rows.lock().keys().copied().collect();
        assert_eq!(rows, self.model.stored_revisions());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: etched_fuzz::gate_or_all(400, 1200), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn store_matches_full_history_model(
        steps in prop::collection::vec(step(), 1..90),
        one_key in prop::bool::weighted(0.3),
    ) {
        let mut replay = Replay::new();
        for mut step in initial_puts().into_iter().chain(steps) {
            if one_key {
                use_one_key(&mut step);
            }
            replay.step(&step);
        }
        replay.check_invariants();
        replay.finish_compaction();
        replay.check_invariants();
        replay.rig.reopen();
        replay.model.hashes.clear();
        replay.check_invariants();
        for revision in replay.model.compact_revision.max(1)..=replay.model.current() {
            let (key, range_end) = all();
            let range = RangeRequest { key, range_end, revision, ..RangeRequest::default() };
            let reply = replay.rig.store.reader().range(&range).map(|(reply, _)| decoded(&reply));
            prop_assert_eq!(reply, replay.model.range(&range));
            replay.step(&Step::HashKv(replay.model.current() - revision));
        }
    }
}

/// Checks that the windows of a response have the same bytes as the whole response, for any size of the windows.
fn check_windows(reader: &Reader, request: &RangeRequest, full_response: &RawRangeResponse) {
    let mut range = match reader.range_bounded(request, 0).unwrap().0 {
        RangeResult::Complete(reply) => return assert_eq!(&reply, full_response),
        RangeResult::LargeUnordered => return,
        RangeResult::Large(range) => range,
    };
    let mut sent = BytesMut::new();
    for bytes_max in [1, 30, 500].into_iter().cycle() {
        if range.is_done() {
            break;
        }
        let window = range.window(bytes_max, true).unwrap().unwrap();
        let again = range.window(bytes_max, false).unwrap();
        assert!(again.is_none_or(|again| again == window), "a window is the same each time");
        window.blocks.iter().for_each(|block| sent.extend_from_slice(block));
        range.advance(&window);
    }
    assert_eq!(sent.len(), range.bytes(), "the length was known before");
    range.head().write(&mut sent);
    let mut expected = BytesMut::new();
    full_response.write(&mut expected);
    assert_eq!(sent, expected);
}
