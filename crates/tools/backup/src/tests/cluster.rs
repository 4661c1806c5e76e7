//! The history of a small cluster: what its watch reports, its snapshots, and its keys at each revision.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use etched_bolt::snapshot::HashingWriter;
use etched_bolt::{Builder, etcd};
use etched_proto::mvccpb::event::EventType;
use etched_proto::mvccpb::{Event, KeyValue};
use prost::Message as _;

/// The first revision with changes, as in etcd.
pub(super) const FIRST: i64 = 2;

pub(super) struct Cluster {
    /// The events of each revision from [`FIRST`] on.
    revisions: Vec<Vec<Event>>,
}

impl Cluster {
    /// Generates a deterministic history up to revision `revisions`, with up to four changes per transaction.
    pub(super) fn new(revisions: i64) -> Self {
        let mut cluster = Self { revisions: Vec::new() };
        let mut keys: BTreeMap<Bytes, KeyValue> = BTreeMap::new();
        for main in FIRST..=revisions {
            let mut events = Vec::new();
            for sub in 0..=main * 7 % 4 {
                let key = Bytes::from(format!("/registry/pods/{:02}", (main * 13 + sub) % 41));
                // Every third change deletes its key, if the key exists.
                let deletes = (main + sub) % 3 == 0 && keys.remove(&key).is_some();
                let kind = if deletes { EventType::Delete } else { EventType::Put };
                let mut kv = KeyValue { key, mod_revision: main, ..KeyValue::default() };
                if !deletes {
                    let old = keys.get(&kv.key);
                    kv.create_revision = old.map_or(main, |old| old.create_revision);
                    kv.version = old.map_or(0, |old| old.version) + 1;
                    kv.value = format!("value {main}.{sub} ").repeat(20).into();
                    kv.lease = main % 5;
                    keys.insert(kv.key.clone(), kv.clone());
                }
                events.push(Event { r#type: kind.into(), kv: Some(kv), ..Event::default() });
            }
            cluster.revisions.push(events);
        }
        cluster
    }

    pub(super) fn events(&self, revision: i64) -> Vec<Event> {
        self.revisions[usize::try_from(revision - FIRST).unwrap()].clone()
    }

    pub(super) fn keys(&self, revision: i64) -> Vec<KeyValue> {
        let mut keys = BTreeMap::new();
        for event in (FIRST..=revision).flat_map(|revision| self.events(revision)) {
            let deleted = event.r#type() == EventType::Delete;
            let kv = event.kv.unwrap();
            match deleted {
                true => keys.remove(&kv.key),
                false => keys.insert(kv.key.clone(), kv),
            };
        }
        keys.into_values().collect()
    }

    /// A snapshot at `revision`, in which everything below `floor` was compacted.
    pub(super) fn snapshot(&self, revision: i64, floor: i64) -> Vec<u8> {
        let kept = self.keys(floor);
        let mut rows = Vec::new();
        for main in FIRST..=revision {
            for (sub, event) in self.events(main).into_iter().enumerate() {
                let tombstone = event.r#type() == EventType::Delete;
                let kv = event.kv.unwrap();
                if main > floor || kept.contains(&kv) {
                    let at = etcd::Revision { main, sub: sub as i64, tombstone };
                    let key = kv.key.clone();
                    let kv = if tombstone { KeyValue { key, ..KeyValue::default() } } else { kv };
                    rows.push((at, kv.encode_to_vec()));
                }
            }
        }
        let (layout, _) = fill(Builder::measure(), &rows, floor);
        let mut file = HashingWriter::new(Vec::new());
        fill(Builder::write(layout, &mut file).unwrap(), &rows, floor);
        let (mut snapshot, hash) = file.finish();
        snapshot.extend_from_slice(&hash);
        snapshot
    }
}

fn fill<W: io::Write>(
    mut builder: Builder<W>,
    rows: &[(etcd::Revision, Vec<u8>)],
    floor: i64,
) -> (etched_bolt::Layout, W) {
    builder.bucket(etcd::KEY.as_bytes()).unwrap();
    let mut buffer = [0; etcd::Revision::BYTES_MAX];
    for (revision, value) in rows {
        builder.put(revision.encode(&mut buffer), value).unwrap();
    }
    builder.bucket(etcd::META.as_bytes()).unwrap();
    let floor = etcd::Revision { main: floor, sub: 0, tombstone: false };
    let key = etcd::meta::FINISHED_COMPACT_REV.as_bytes();
    builder.put(key, floor.encode(&mut buffer)).unwrap();
    builder.finish().unwrap()
}
