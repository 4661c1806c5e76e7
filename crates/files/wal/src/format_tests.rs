//! Checks the format against bytes written by etcd.

use std::path::Path;

use bytes::Bytes;
use etched_proto::raftpb::ConfState;

use crate::disk::{Disk as _, OpenMode, RealDisk};
use crate::record::{Encoder, decode_entry, decode_snapshot, decode_state};
use crate::segment::{Record, SegmentReader, Step};
use crate::{Entry, EntryKind, HardState, SnapshotMark};

/// The used part of the first segment of a single-member etcd 3.7.1 cluster. The member processed puts, a delete and a
/// lease, created snapshots, and was killed and restarted.
const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/etcd-3.7.1.wal");

fn encoded(encode: impl FnOnce(&mut Encoder)) -> Vec<u8> {
    let mut encoder = Encoder::default();
    encode(&mut encoder);
    encoder.buf
}

/// Returns the payload of the only record in `frame`, given the payload's length.
fn data(frame: &[u8], len: usize) -> Bytes {
    let header = u64::from_le_bytes(*frame.first_chunk().unwrap());
    let end = 8 + (header & 0xff) as usize;
    Bytes::copy_from_slice(&frame[end - len..end])
}

#[test]
fn log_starts_with_zero_crc_record() {
    let bytes = encoded(|encoder| encoder.segment_head(b"\x08\x01\x10\x02"));
    assert_eq!(bytes[..16], *b"\x04\0\0\0\0\0\0\x84\x08\x04\x10\0\0\0\0\0");
    // Metadata: length 14 (type, checksum of five bytes, data), two bytes of padding.
    assert_eq!(bytes[16..27], *b"\x0e\0\0\0\0\0\0\x82\x08\x01\x10");
    assert_eq!(bytes.len(), 40);
}

#[test]
fn entry_encoding_omits_default_type_and_empty_data() {
    let normal =
        Entry { term: 2, index: 300, data: Bytes::from_static(b"abc"), ..Entry::default() };
    let bytes = encoded(|encoder| encoder.entry(&normal));
    assert_eq!(data(&bytes, 10), b"\x10\x02\x18\xac\x02\x22\x03abc".as_slice());
    let empty = Entry { term: 2, index: 3, ..Entry::default() };
    assert_eq!(data(&encoded(|encoder| encoder.entry(&empty)), 4), b"\x10\x02\x18\x03".as_slice());
    let change = Entry { kind: EntryKind::ConfChange, data: Bytes::from_static(b"x"), ..empty };
    let bytes = encoded(|encoder| encoder.entry(&change));
    assert_eq!(data(&bytes, 9), b"\x08\x01\x10\x02\x18\x03\x22\x01x".as_slice());
}

#[test]
fn hard_state_and_snapshot_encode_zero_fields() {
    let state = HardState { term: 1, vote: 0, commit: 1 };
    let bytes = encoded(|encoder| encoder.state(&state));
    assert_eq!(data(&bytes, 6), b"\x08\x01\x10\0\x18\x01".as_slice());
    let bytes = encoded(|encoder| encoder.snapshot(&SnapshotMark::default()));
    assert_eq!(data(&bytes, 4), b"\x08\0\x10\0".as_slice());
    let conf_state = ConfState { voters: vec![5], auto_leave: Some(false), ..ConfState::default() };
    let mark = SnapshotMark { index: 9, term: 2, conf_state: Some(conf_state) };
    let bytes = encoded(|encoder| encoder.snapshot(&mark));
    assert_eq!(data(&bytes, 10), b"\x08\x09\x10\x02\x1a\x04\x08\x05\x28\0".as_slice());
}

#[test]
fn entries_written_before_etcd_3_7_are_decoded() {
    let entry = |bytes: &'static [u8]| decode_entry(&Bytes::from_static(bytes));
    let expected = Entry { term: 2, index: 3, data: Bytes::from_static(b"x"), ..Entry::default() };
    assert_eq!(entry(b"\x08\0\x10\x02\x18\x03\x22\x01x"), Ok(expected.clone()));
    assert_eq!(entry(b"\x10\x02\x18\x03\x22\x01x"), Ok(expected.clone()));
    assert_eq!(entry(b"\x08\0\x10\x02\x18\x03"), Ok(Entry { data: Bytes::new(), ..expected }));
}

#[test]
fn wrong_message_type_or_extra_field_fails_to_decode() {
    let entry = |bytes: &'static [u8]| decode_entry(&Bytes::from_static(bytes)).is_err();
    let state = |bytes: &'static [u8]| decode_state(&Bytes::from_static(bytes)).is_err();
    let snapshot = |bytes: &'static [u8]| decode_snapshot(&Bytes::from_static(bytes)).is_err();
    let state_bytes = b"\x08\x02\x10\x07\x18\x09";
    assert!(entry(state_bytes) && snapshot(state_bytes) && !state(state_bytes));
    for entry_bytes in [
        &b"\x10\x02\x18\x03"[..],
        b"\x10\x02\x18\x03\x22\x01x",
        b"\x08\x01\x10\x02\x18\x03\x22\x01x",
        b"\x08\0\x10\x02\x18\x03\x22\x01x",
        b"\x08\0\x10\x02\x18\x03",
    ] {
        assert!(
            state(entry_bytes) && snapshot(entry_bytes) && !entry(entry_bytes),
            "{entry_bytes:02x?}"
        );
    }
    assert!(entry(b"\x10\x02\x18\x03\x22\x01x\x28\x01") && entry(b"\x10\x02\x18\x03\x22\x02x"));
    assert!(entry(b"\x10\x80\x80\x80\x80\x80\x80\x80\x80\x80\x02\x18\x03"));
}

/// Returns all records of a segment, and the offset at which they end.
fn read_all(path: &Path) -> (Vec<Record>, u64) {
    let file = RealDisk.open(path, OpenMode::Read).unwrap();
    let mut reader = SegmentReader::new(&file, None).unwrap();
    let mut records = Vec::new();
    loop {
        match reader.next().unwrap() {
            Step::Record { record, .. } => records.push(record),
            Step::End => return (records, reader.offset),
            Step::Bad { damage, .. } => panic!("{damage} at {}", reader.offset),
        }
    }
}

#[test]
fn etcd_records_reencode_to_identical_bytes() {
    let written = std::fs::read(FIXTURE).unwrap();
    let (records, end) = read_all(Path::new(FIXTURE));
    assert_eq!(end, written.len() as u64);
    let mut kinds = [0; 4];
    let reencoded = encoded(|encoder| {
        for record in &records {
            match record {
                Record::Metadata(metadata) => encoder.segment_head(metadata),
                Record::Entry(entry) => encoder.entry(entry),
                Record::State(state) => encoder.state(state),
                Record::Snapshot(mark) => encoder.snapshot(mark),
            }
            kinds[match record {
                Record::Metadata(_) => 0,
                Record::Entry(_) => 1,
                Record::State(_) => 2,
                Record::Snapshot(_) => 3,
            }] += 1;
        }
    });
    assert_eq!(reencoded, written);
    assert_eq!(kinds[0], 1);
    assert!(
        kinds[1..].iter().all(|&count| count > 2),
        "the fixture has too few records of some kind: {kinds:?}"
    );
}

#[test]
fn zero_term_zero_index_and_empty_frame_are_invalid() {
    for data in [b"\x10\x00\x18\x01", b"\x10\x01\x18\x00"] {
        assert!(decode_entry(&Bytes::from_static(data)).is_err(), "{data:?}");
    }
    assert!(!crate::record::Frame::parse(0).is_valid());
}
