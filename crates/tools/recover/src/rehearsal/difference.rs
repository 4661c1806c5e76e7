//! Compares etcd's database with etched's: every revision of every key, plus leases, users, roles and alarms.
//!
//! A difference identifies the key, lease or user, but never includes a value. Compacted records are ignored, because
//! each server removes them at its own pace.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::ops::ControlFlow;

use bytes::Bytes;
use etched_bolt::etcd;
use etched_mvcc::{Record, Revision};
use etched_proto::mvccpb::KeyValue;
use etched_proto::{authpb, leasepb};
use etched_storage::Table;
use prost::Message as _;

use crate::state_file::{EtcdDatabase, StateFile};

/// Maximum number of differences to describe. The rest are only counted.
const NAMED_MAX: usize = 10;

const ONLY: [&str; 2] = ["is only in etcd's data", "is only in etched's data"];

/// The differences between two databases.
#[derive(Debug, Clone, Default)]
pub struct Differences {
    /// Total number of differences.
    pub count: u64,
    /// Descriptions of the first differences.
    pub named: Vec<String>,
}

impl Differences {
    fn add(&mut self, subject: &str, difference: &str) {
        self.count += 1;
        if self.named.len() < NAMED_MAX {
            self.named.push(format!("{subject} {difference}"));
        }
    }

    fn add_key(&mut self, key: &[u8], at: Revision, difference: &str) {
        self.add(&format!("key \"{}\" at revision {}", key.escape_ascii(), at.main), difference);
    }
}

pub(super) fn between(
    theirs: &EtcdDatabase,
    ours: &StateFile,
    without_passwords: bool,
) -> Result<Differences, Box<dyn Error>> {
    let meta = theirs.rows(Table::Meta)?;
    let floor = meta.iter().find(|(key, _)| key == etcd::meta::SCHEDULED_COMPACT_REV);
    let floor = floor.and_then(|(_, value)| etcd::Revision::parse(value)).map_or(0, |at| at.main);
    let mut found = records(theirs, ours, floor)?;
    for table in Table::ALL {
        let [theirs, ours] = [theirs.rows(table)?, ours.rows(table)?].map(|rows| {
            BTreeMap::from_iter(
                rows.into_iter().filter_map(|row| comparable_row(table, row, without_passwords)),
            )
        });
        for name in theirs.keys().chain(ours.keys()).collect::<BTreeSet<_>>() {
            match (theirs.get(name), ours.get(name)) {
                (Some(left), Some(other)) if left == other => {}
                (Some(_), Some(_)) if table == Table::Lease => {
                    found.add(name, "has a different TTL; the shortest TTL depends on the member's election timeout");
                }
                (Some(_), Some(_)) => found.add(name, "differs"),
                (left, _) => found.add(name, ONLY[usize::from(left.is_none())]),
            }
        }
    }
    Ok(found)
}

/// Returns a row's name and the part of its value that is the same on all members, or `None` if the row is not
/// compared.
fn comparable_row(
    table: Table,
    (key, value): (Bytes, Bytes),
    without_passwords: bool,
) -> Option<(String, Bytes)> {
    let name = key.escape_ascii();
    Some(match table {
        // Whether the remaining TTL is stored depends on a per-member setting, so it is not compared.
        Table::Lease => match leasepb::Lease::decode(value.clone()) {
            Ok(lease) => (format!("lease {:x}", lease.id), lease.ttl.to_string().into()),
            Err(_) => (format!("lease \"{name}\""), value),
        },
        Table::AuthUsers => {
            let user = authpb::User::decode(value.clone()).map(|mut user| {
                user.options.get_or_insert_default();
                if without_passwords {
                    user.password.clear();
                }
                user.encode_to_vec().into()
            });
            (format!("user \"{name}\""), user.unwrap_or(value))
        }
        Table::AuthRoles => (format!("role \"{name}\""), value),
        Table::Auth => (name.to_string(), value),
        Table::Alarm => (format!("alarm \"{name}\""), value),
        Table::Meta if key == etcd::meta::SCHEDULED_COMPACT_REV => {
            ("the compact revision".to_owned(), value)
        }
        Table::Meta | Table::Members | Table::MembersRemoved | Table::Cluster => return None,
    })
}

/// Compares the records of both databases in revision order.
fn records(
    theirs: &EtcdDatabase,
    ours: &StateFile,
    floor: i64,
) -> Result<Differences, Box<dyn Error>> {
    let bucket =
        theirs.0.root().bucket(etcd::KEY.as_bytes())?.ok_or("the copy has no key bucket")?;
    let mut entries = bucket.entries()?;
    let mut failure = None;
    let mut next = || -> Result<_, Box<dyn Error>> {
        let Some(entry) = entries.next()? else { return Ok(None) };
        let etcd::Revision { main, sub, tombstone } =
            etcd::Revision::parse(entry.key).ok_or("a record has no revision")?;
        Ok(Some((
            Revision { main, sub },
            Record { tombstone, bytes: Bytes::copy_from_slice(entry.value) },
        )))
    };
    let mut theirs = std::iter::from_fn(|| next().map_err(|error| failure = Some(error)).ok()?)
        .fuse()
        .peekable();
    let mut walk = RecordComparer { floor, ..RecordComparer::default() };
    ours.records().scan(
        Revision::start_of(0),
        Revision::start_of(i64::MAX),
        &mut |at, record| {
            while let Some((earlier, unmatched)) = theirs.next_if(|(other, _)| *other < at) {
                walk.revision(earlier, [Some(unmatched), None]);
            }
            walk.revision(
                at,
                [
                    theirs.next_if(|(other, _)| *other == at).map(|(_, other)| other),
                    Some(record.copied()),
                ],
            );
            ControlFlow::Continue(())
        },
    )?;
    theirs.for_each(|(at, unmatched)| walk.revision(at, [Some(unmatched), None]));
    failure.map_or_else(|| Ok(walk.finish()), Err)
}

#[derive(Default)]
struct RecordComparer {
    /// The compact revision.
    floor: i64,
    /// For each key that exists at the compact revision, the revision of its value at that point in etcd's database and
    /// in etched's database.
    at_floor: BTreeMap<Box<[u8]>, [Option<Revision>; 2]>,
    found: Differences,
}

impl RecordComparer {
    /// Compares etcd's and etched's records at the next revision.
    fn revision(&mut self, at: Revision, records: [Option<Record>; 2]) {
        let key = |record: &Record| KeyValue::decode(record.bytes.clone()).unwrap_or_default().key;
        if let [Some(left), Some(right)] = &records
            && (left.tombstone, &left.bytes) != (right.tombstone, &right.bytes)
        {
            self.found.add_key(&key(left), at, "differs");
        }
        for (side, record) in records.iter().enumerate() {
            match record {
                // An empty record only marks the revision bump of a restore.
                Some(record) if at.main <= self.floor && !record.bytes.is_empty() => {
                    let revisions = self.at_floor.entry(key(record)[..].into()).or_default();
                    revisions[side] = (!record.tombstone).then_some(at);
                }
                Some(record) if at.main > self.floor && records[1 - side].is_none() => {
                    self.found.add_key(&key(record), at, ONLY[side]);
                }
                _ => {}
            }
        }
    }

    fn finish(mut self) -> Differences {
        for (key, [theirs, ours]) in self.at_floor {
            if let Some(newer) = theirs.max(ours).filter(|_| theirs != ours) {
                self.found.add_key(&key, newer, ONLY[usize::from(theirs < ours)]);
            }
        }
        self.found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the differences between two histories of one key. Each character is a revision: `d` is a deletion, `-` is
    /// no record, and any other character is a put. The third revision is the compact revision.
    fn differences(theirs: &str, ours: &str) -> u64 {
        let bytes =
            Bytes::from(KeyValue { key: "k".into(), ..KeyValue::default() }.encode_to_vec());
        let record = |letter| {
            (letter != '-').then(|| Record { tombstone: letter == 'd', bytes: bytes.clone() })
        };
        let mut walk = RecordComparer { floor: 3, ..RecordComparer::default() };
        for ((left, right), main) in theirs.chars().zip(ours.chars()).zip(1..) {
            walk.revision(Revision::start_of(main), [record(left), record(right)]);
        }
        walk.finish().count
    }

    #[test]
    fn only_client_visible_records_count_as_differences() {
        for (left, right, count) in [
            ("pppp", "--pp", 0),
            ("pd-p", "---p", 0),
            ("--d-", "----", 0),
            ("p---", "----", 1),
            ("pd--", "p---", 1),
            ("pp--", "p---", 1),
            ("p--d", "p---", 1),
            ("p--d", "p--p", 1),
        ] {
            assert_eq!(
                [differences(left, right), differences(right, left)],
                [count; 2],
                "{left} {right}"
            );
        }
    }
}
