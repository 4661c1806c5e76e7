//! Fuzz tests of WAL segments with arbitrary contents.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

mod common;

use std::path::Path;

use bytes::Bytes;
use common::{DIR, open, options, small_log};
use etched_fuzz::{Target, outcome, shape};
use etched_sim::SimDisk;
use etched_wal::disk::Disk as _;
use etched_wal::{Entry, SnapshotMark, Wal};

const FIRST: &str = "/data/wal/0000000000000000-0000000000000000.wal";
const SECOND: &str = "/data/wal/0000000000000001-0000000000000006.wal";

/// Returns the two segments of a WAL that contains a record of each kind.
fn segments() -> [Vec<u8>; 2] {
    let disk = SimDisk::new();
    small_log(&disk);
    [FIRST, SECOND].map(|path| {
        let bytes = disk.read(Path::new(path)).unwrap();
        let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 8);
        bytes[..end.min(bytes.len())].to_vec()
    })
}

/// A WAL that opens once must reopen with the same contents, and must preserve a record appended to it. The input's
/// first byte selects a segment, and the remaining bytes replace that segment's contents.
#[test]
fn fuzzed_segments_open_for_good_or_not_at_all() {
    let [first, second] = segments();
    let seeds = [[&[0][..], &first].concat(), [&[1][..], &second].concat()];
    let fixture = include_bytes!("../../../files/wal/testdata/etcd-3.7.1.wal");
    let seeds = seeds.into_iter().chain([[&[0][..], fixture].concat()]);
    // The memory allowance covers the in-memory disk, and the copy that is made of a torn segment.
    Target::new(env!("CARGO_MANIFEST_DIR"), "segments")
        .inputs(500)
        .seeds(seeds)
        .bytes_max(8192)
        .memory(4 << 20, 64)
        .run(|input| {
            let Some((selector, bytes)) = input.split_first() else { return 0 };
            let disk = SimDisk::new();
            for dir in ["/data", DIR] {
                disk.create_dir(Path::new(dir)).unwrap();
            }
            match selector % 4 {
                0 => disk.put(Path::new(FIRST), bytes).unwrap(),
                1 => {
                    disk.put(Path::new(FIRST), &first).unwrap();
                    disk.put(Path::new(SECOND), bytes).unwrap();
                }
                _ => {
                    disk.put(Path::new(FIRST), bytes).unwrap();
                    disk.put(Path::new(SECOND), &second).unwrap();
                }
            }
            let _ = etched_wal::valid_snapshots(&disk, Path::new(DIR));
            let read_only = etched_wal::read(&disk, Path::new(DIR), &SnapshotMark::default(), 0);
            let contents = match open(&disk) {
                Ok(contents) => contents,
                Err(error) => return outcome(&error.to_string()),
            };
            let read_only = read_only.expect("a WAL that opens is also readable in read-only mode");
            assert_eq!(
                (&read_only.entries, read_only.hard_state),
                (&contents.entries, contents.hard_state)
            );
            let reopened = open(&disk).expect("the WAL reopens");
            assert_eq!(reopened.repair, None, "the second open needs no repair");
            assert_eq!(
                (&reopened.entries, reopened.hard_state),
                (&contents.entries, contents.hard_state)
            );
            let mark = SnapshotMark::default();
            let (mut wal, _) = Wal::open(disk.clone(), Path::new(DIR), &mark, &options()).unwrap();
            let last = contents.entries.last().map_or((0, 1), |entry| (entry.index, entry.term));
            let index = last.0 + 1;
            let term = contents.hard_state.term.max(last.1);
            if index > u64::from(u32::MAX) {
                return 1;
            }
            let next = Entry { term, index, data: Bytes::from_static(b"next"), ..Entry::default() };
            wal.save(None, std::slice::from_ref(&next), false).unwrap();
            drop(wal);
            assert_eq!(open(&disk).unwrap().entries.last(), Some(&next));
            shape(&[contents.entries.len(), usize::from(contents.repair.is_some())])
        });
}
