//! Fuzzes the row and record decoders with arbitrary bytes. For damage to redb's pages, see `tests/damage.rs`.

use etched_fuzz::{Target, outcome, shape};
use etched_mvcc::{RawRecord, Revision};
use etched_proto::raftpb::ConfState;

use crate::blocks::{Entries, Span};
use crate::codec::{
    FileState, decode_record, decode_row, encode_record, encode_row, record_crc, revision_bytes,
};
use crate::types::Applied;

/// Tests each input both unchanged and with a valid checksum, because decoding stops at an invalid one.
#[test]
fn fuzzed_records_and_rows_are_what_was_stored_or_refused() {
    let at = Revision { main: 7, sub: 1 };
    let mut put = Vec::new();
    let mut tombstone = Vec::new();
    let mut packed = Vec::new();
    encode_record(&mut put, at, false, b"abc");
    encode_record(&mut tombstone, at, true, b"abc");
    encode_record(&mut packed, at, false, &b"abc".repeat(300));
    let seeds = [put, tombstone, packed, encode_row("lease", b"key", b"value")];
    // An LZ4 block can expand to 255 times its size. This test holds three copies, one of them sized for the largest
    // result.
    Target::new(env!("CARGO_MANIFEST_DIR"), "rows").seeds(seeds).memory(64 << 10, 800).run(
        |input| {
            if let Ok(value) = decode_row("lease", b"key", input) {
                assert_eq!(encode_row("lease", b"key", value), input);
                return 1;
            }
            let plain = record(at, input);
            let Some((_, rest)) = input.split_first_chunk::<4>() else { return plain };
            assert_eq!(
                decode_row("lease", b"key", &encode_row("lease", b"key", rest)).ok(),
                Some(rest)
            );
            record(at, &[&record_crc(at, rest).to_le_bytes()[..], rest].concat())
        },
    );
}

fn record(at: Revision, stored: &[u8]) -> u64 {
    match decode_record(at, stored, &mut Vec::new()) {
        Ok(RawRecord { tombstone, bytes }) => {
            // A record has several valid stored forms: another version of etched may compress a record that this
            // version does not.
            let mut reencoded = Vec::new();
            let mut space = Vec::new();
            encode_record(&mut reencoded, at, tombstone, bytes);
            assert_eq!(
                decode_record(at, &reencoded, &mut space),
                Ok(RawRecord { tombstone, bytes })
            );
            shape(&[2, usize::from(tombstone), bytes.len()])
        }
        Err(what) => outcome(&what.to_string()),
    }
}

/// The checksum is verified at row level, so the state decoder must handle arbitrary bytes.
#[test]
fn fuzzed_states_read_back() {
    let conf_state = ConfState { voters: vec![1, 2], ..ConfState::default() };
    let state = FileState {
        applied: Applied { index: 9, term: 2 },
        conf_state: Some(conf_state),
        ..FileState::default()
    };
    let seeds = [state.encode(), FileState::default().encode()];
    Target::new(env!("CARGO_MANIFEST_DIR"), "states").seeds(seeds).run(|input| {
        let Some(state) = FileState::decode(input) else { return 0 };
        assert_eq!(FileState::decode(&state.encode()), Some(state.clone()));
        shape(&[1, state.conf_state.map_or(0, |conf_state| conf_state.voters.len())])
    });
}

/// The input is the row of a span followed by its entries. Both get a valid checksum.
#[test]
fn fuzzed_spans_have_only_entries_within_them() {
    const SPAN_ROW_BYTES: usize = 74;
    let first = Revision { main: 7, sub: 1 };
    let entries = [0_u32, 0, 10, 1, 0, 30].map(u32::to_le_bytes).concat();
    let seed = [[3_u64, 30, 2, 0].map(u64::to_le_bytes).concat(), vec![0; 42], entries].concat();
    Target::new(env!("CARGO_MANIFEST_DIR"), "spans").seeds([seed]).run(|input| {
        let Some((row, entries)) = input.split_at_checked(SPAN_ROW_BYTES) else { return 0 };
        let row = encode_row("spans", &revision_bytes(first), row);
        let Ok(span) = Span::decode(first, &row) else { return 1 };
        assert_eq!(span.encode(), row);
        let entries = span.encode_entries(entries);
        let Ok(entries) = Entries::decode(&span, &entries) else { return 2 };
        let bytes = u32::from_le_bytes(*input[8..].first_chunk().unwrap()) as usize;
        for number in 0..entries.len() {
            assert!(entries.extent(number).end <= bytes);
            assert!(entries.revision(number) >= first);
            assert!(entries.count_below(entries.revision(number)) <= entries.len());
        }
        shape(&[3, entries.len()])
    });
}
