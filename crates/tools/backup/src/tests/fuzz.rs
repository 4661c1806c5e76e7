//! Fuzz tests of objects, their names and their messages. `etched-bolt` tests the snapshot in a base.

use std::str::FromStr;

use etched_fuzz::{Target, outcome, shape};
use etched_mvcc::Revision;
use etched_proto::leasepb::Lease;
use prost::Message;

use super::NAME;
use super::cluster::Cluster;
use crate::changes::assign_revisions;
use crate::format::{BaseContent, Batch, EncodedPiece, PieceContent, pack, unpack};
use crate::{Auth, Base, Piece, State, StateName, Timeline, TimelineName};

fn target(name: &'static str) -> Target {
    Target::new(env!("CARGO_MANIFEST_DIR"), name)
}

fn piece(start: i64, end: i64) -> Piece {
    let since = start * 10;
    let until = end * 10;
    Piece {
        start: Revision::start_of(start),
        end: Revision::start_of(end),
        since,
        until,
        checksum: None,
    }
}

/// Tests each input both unmodified and with a corrected checksum, because nothing is decompressed unless the checksum
/// is correct.
#[test]
fn fuzzed_objects_have_the_length_that_they_name_or_are_refused() {
    let contents = [&b""[..], b"abc", &b"a value, ".repeat(50)];
    let seeds = contents.map(|content| pack(content).unwrap());
    // Four bytes of zstd can expand to 128 KiB, and a growing vector uses up to three times the size of its contents.
    target("objects").seeds(seeds).bytes_max(512).memory(256 << 10, 96 << 10).run(|input| {
        let plain = unpack(input).map_or_else(|reason| outcome(&reason), |_| 1);
        let Some(covered) = input.get(16..).filter(|covered| covered.len() >= 4) else {
            return plain;
        };
        let crc = crc32c::crc32c(covered).to_le_bytes();
        match unpack(&[&input[..12], &crc, covered].concat()) {
            Ok(content) => {
                assert_eq!((content.len() as u32).to_le_bytes(), covered[..4]);
                shape(&[content.len()])
            }
            Err(reason) => outcome(&reason),
        }
    });
}

#[test]
fn fuzzed_pieces_have_changes_without_a_gap_or_are_refused() {
    let cluster = Cluster::new(12);
    let name = piece(7, 10);
    let batches = (7..10).map(|main| Batch { time: main, events: cluster.events(main) }).collect();
    let leases = vec![Lease { id: 7, ttl: 60, ..Lease::default() }];
    let seeds = [
        PieceContent { batches, leases, ..PieceContent::default() }.encode_to_vec(),
        BaseContent {
            bytes: 4096,
            parts: 1,
            auth: Some(Auth::default()),
            ..BaseContent::default()
        }
        .encode_to_vec(),
        State { revision: 9, members: vec![Default::default()], ..State::default() }
            .encode_to_vec(),
    ];
    // An event can be encoded in as few as two bytes.
    target("pieces").seeds(seeds).memory(64 << 10, 1024).run(|input| {
        let others = [BaseContent::decode(input).is_ok(), State::decode(input).is_ok()];
        let memory = EncodedPiece::decode(input).and_then(|piece| piece.memory());
        let Ok(content) = PieceContent::decode(input) else {
            return shape(&others.map(usize::from));
        };
        assert!(memory.is_ok(), "a merge takes each piece that a restore takes");
        let changes = match assign_revisions(name, content.batches) {
            Ok(changes) => changes,
            Err(reason) => return outcome(&reason),
        };
        let mut revisions: Vec<_> = changes.iter().map(|change| change.revision.main).collect();
        revisions.dedup();
        assert_eq!(revisions, [7, 8, 9]);
        assert!(changes.is_sorted_by(|previous, next| previous.revision < next.revision));
        shape(&[changes.len(), content.leases.len(), 2])
    });
}

/// Parses each line of `text` as a name of type `T`, and returns the valid ones, sorted.
fn names<T: FromStr + Ord>(text: &str) -> Vec<T> {
    let mut names: Vec<T> = text.lines().filter_map(|line| line.parse().ok()).collect();
    names.sort_unstable();
    names
}

#[test]
fn fuzzed_names_promise_only_revisions_that_a_base_reaches() {
    let base = |revision| Base { revision, floor: 3, time: revision * 10, id: 0xab }.to_string();
    let pieces = [piece(7, 10), piece(8, 12), piece(14, 20)].map(|piece| piece.to_string());
    let others =
        [NAME.to_string(), StateName { revision: 9, time: 90, checksum: Some(7) }.to_string()];
    let seed = [&[base(6), base(15)][..], &pieces, &others].concat().join("\n");
    target("names").seeds([seed]).dictionary(&[".zst\n", "-"]).bytes_max(1024).run(|input| {
        let text = &String::from_utf8_lossy(input);
        let name = names::<TimelineName>(text).pop().unwrap_or(NAME);
        let timeline = Timeline {
            name,
            bases: names(text),
            pieces: names(text),
            states: names(text),
            notes: Vec::new(),
            auth_time: None,
        };
        let spans = timeline.spans();
        for span in spans.iter().filter(|span| span.first <= span.last) {
            for revision in [span.first, span.first.midpoint(span.last), span.last] {
                assert!(timeline.newest_base(revision).is_ok(), "{revision} of {span:?}");
            }
        }
        assert!(timeline.clock_overlaps().iter().all(|(since, until)| since < until));
        let restorable_count = usize::from(timeline.last_span().is_ok());
        shape(&[spans.len(), timeline.pieces.len(), timeline.pauses().len(), restorable_count])
    });
}
