//! Tests of which pings the filter passes to h2, and when.

use super::bdp_ping::{FRAME, WRITTEN_BYTES_MIN};
use super::filter::{Filter, PREFACE};

const KEEPALIVE: &[u8] = &[0, 0, 8, 6, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
const WINDOW_UPDATE: &[u8] = &[0, 0, 4, 8, 0, 0, 0, 0, 0, 0, 0, 1, 0];

fn connected() -> Filter {
    let mut filter = Filter::default();
    assert_eq!(filtered(&mut filter, PREFACE), PREFACE);
    filter
}

fn filtered(filter: &mut Filter, bytes: &[u8]) -> Vec<u8> {
    let mut changed = Vec::new();
    let unchanged = filter.feed(bytes, &mut changed);
    [&bytes[..unchanged], &changed].concat()
}

#[test]
fn bdp_ping_is_held_until_enough_bytes_are_written() {
    let mut filter = connected();
    for _ in 0..2 {
        assert_eq!(filtered(&mut filter, &[WINDOW_UPDATE, FRAME].concat()), WINDOW_UPDATE);
        filter.bdp_ping.on_write(WRITTEN_BYTES_MIN - 1);
        assert_eq!(filtered(&mut filter, WINDOW_UPDATE), WINDOW_UPDATE);
        filter.bdp_ping.on_write(1);
        assert_eq!(filtered(&mut filter, WINDOW_UPDATE), [FRAME, WINDOW_UPDATE].concat());
        assert_eq!(filtered(&mut filter, WINDOW_UPDATE), WINDOW_UPDATE);
    }
}

#[test]
fn bdp_ping_is_not_held_during_a_large_response() {
    let mut filter = connected();
    for _ in 0..2 {
        filter.bdp_ping.on_write(WRITTEN_BYTES_MIN);
        assert_eq!(filtered(&mut filter, FRAME), FRAME);
    }
    assert!(filtered(&mut filter, FRAME).is_empty(), "the response has ended");
}

#[test]
fn keepalive_pings_are_not_held_and_ping_order_is_preserved() {
    let sent = [KEEPALIVE, FRAME, FRAME, KEEPALIVE].concat();
    for size in 1..=sent.len() {
        let mut filter = connected();
        let received: Vec<u8> =
            sent.chunks(size).flat_map(|piece| filtered(&mut filter, piece)).collect();
        assert_eq!(received, sent, "pieces of {size}");
    }
}
