//! Tests of the lessor, one per behaviour.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use etched_lease::{
    CHECKPOINT_INTERVAL, Checkpoint, EXPIRED_PER_PASS, EXPIRED_RETRY_INTERVAL, Error,
    FULL_PASS_INTERVAL, Lessor, NO_LEASE, Options, RenewError, RestoreError, TTL_MAX, min_ttl,
};

const START: Duration = Duration::from_secs(1_000_000);
const OPTIONS: Options = Options { min_ttl: 2, checkpoints: None };
const WITH_CHECKPOINTS: Options = Options { min_ttl: 2, checkpoints: Some(CHECKPOINT_INTERVAL) };

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn key(name: &'static str) -> Bytes {
    Bytes::from_static(name.as_bytes())
}

fn follower() -> Lessor {
    Lessor::new(OPTIONS)
}

fn leader(options: Options) -> Lessor {
    let mut lessor = Lessor::new(options);
    lessor.promote(START, Duration::ZERO);
    lessor
}

fn with_leases(count: i64, ttl: i64) -> Lessor {
    let mut lessor = leader(OPTIONS);
    for id in 1..=count {
        lessor.grant(id, ttl, START).expect("the lease id is unused");
    }
    lessor
}

#[test]
fn min_ttl_is_one_and_a_half_election_timeouts_rounded_up() {
    let min_ttl_for = |heartbeat, election| {
        min_ttl(Duration::from_millis(heartbeat), Duration::from_millis(election))
    };
    assert_eq!(min_ttl_for(100, 1000), 2);
    assert_eq!(min_ttl_for(500, 5000), 8);
    assert_eq!(min_ttl_for(10, 100), 1);
    assert_eq!(
        min_ttl_for(300, 1000),
        2,
        "the election timeout is counted in whole ticks: 3 x 300 ms"
    );
    assert_eq!(min_ttl_for(1, 50_000), 75);
}

#[test]
fn small_zero_and_negative_ttls_are_raised_to_the_minimum() {
    let mut lessor = follower();
    for (id, requested) in [(1, 1), (2, 0), (3, -5), (4, i64::MIN)] {
        assert_eq!(lessor.grant(id, requested, START).unwrap().ttl, 2);
    }
    assert_eq!(lessor.grant(5, 3, START).unwrap().ttl, 3);
}

#[test]
fn max_ttl_is_granted_and_larger_ttl_is_rejected() {
    let mut lessor = leader(OPTIONS);
    assert_eq!(lessor.grant(1, TTL_MAX + 1, START), Err(Error::TtlTooLarge));
    assert_eq!(lessor.grant(1, TTL_MAX, START).unwrap().ttl, TTL_MAX);
    assert_eq!(lessor.time_to_live(1, START, false).unwrap().remaining, Some(TTL_MAX));
}

#[test]
fn duplicate_lease_id_is_rejected() {
    let mut lessor = follower();
    lessor.grant(7, 10, START).unwrap();
    assert_eq!(lessor.grant(7, 20, START), Err(Error::LeaseExists));
    assert_eq!(lessor.time_to_live(7, START, false).unwrap().granted, 10);
}

#[test]
fn lease_id_zero_is_rejected() {
    let mut lessor = leader(OPTIONS);
    assert_eq!(lessor.grant(NO_LEASE, 10, START), Err(Error::LeaseNotFound));
    assert_eq!(lessor.revoke(NO_LEASE), Err(Error::LeaseNotFound));
    assert_eq!(lessor.renew(NO_LEASE, START), Err(RenewError::LeaseNotFound));
}

#[test]
fn grant_error_precedence_matches_etcd() {
    let mut lessor = follower();
    lessor.grant(7, 10, START).unwrap();
    assert_eq!(lessor.grant(NO_LEASE, TTL_MAX + 1, START), Err(Error::LeaseNotFound));
    assert_eq!(lessor.grant(7, TTL_MAX + 1, START), Err(Error::TtlTooLarge));
}

#[test]
fn lease_row_encoding_matches_etcd() {
    let mut lessor = follower();
    let row = lessor.grant(-2, 1, START).unwrap().row;
    assert_eq!(row.key.as_ref(), [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xfe]);
    let id_of_minus_two = [0x08, 0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
    let value = row.value.unwrap();
    assert_eq!(value[..11], id_of_minus_two);
    assert_eq!(value[11..], [0x10, 2], "the TTL that was granted, not the one asked for");
}

#[test]
fn revoke_returns_sorted_keys_and_deletes_row() {
    let mut lessor = follower();
    lessor.grant(7, 10, START).unwrap();
    for name in ["b", "a\u{0}", "a", "\u{ff}", "B"] {
        lessor.attach(&key(name), 7).unwrap();
    }
    let revoked = lessor.revoke(7).unwrap();
    assert_eq!(revoked.keys, ["B", "a", "a\u{0}", "b", "\u{ff}"].map(key));
    assert_eq!(revoked.row.key.as_ref(), 7i64.to_be_bytes());
    assert_eq!(revoked.row.value, None);
    assert!(!lessor.exists(7));
    assert_eq!(lessor.lease_of(b"a"), NO_LEASE);
    assert_eq!(lessor.revoke(7), Err(Error::LeaseNotFound));
}

#[test]
fn reattaching_key_moves_it_to_new_lease() {
    let mut lessor = follower();
    lessor.grant(1, 10, START).unwrap();
    lessor.grant(2, 10, START).unwrap();
    lessor.attach(&key("k"), 1).unwrap();
    lessor.attach(&key("k"), 2).unwrap();
    assert_eq!(lessor.lease_of(b"k"), 2);
    assert!(lessor.revoke(1).unwrap().keys.is_empty());
    assert_eq!(lessor.revoke(2).unwrap().keys, [key("k")]);
}

#[test]
fn attached_keys_of_a_lease_are_listed() {
    let mut lessor = with_leases(2, 60);
    for (name, id) in [("b", 1), ("a", 1), ("c", 2), ("d", 1)] {
        lessor.attach(&key(name), id).expect("the lease exists");
    }
    lessor.detach(b"b", 1);
    let keys = |id| lessor.keys_of(id).cloned().collect::<BTreeSet<_>>();
    assert_eq!(keys(1), BTreeSet::from([key("a"), key("d")]));
    assert_eq!(keys(2), BTreeSet::from([key("c")]));
    assert_eq!(keys(3), BTreeSet::new());
}

#[test]
fn key_iteration_can_resume_while_keys_change() {
    let mut lessor = with_leases(2, 60);
    for name in ["a", "b", "c", "d", "e"] {
        lessor.attach(&key(name), 1).expect("the lease exists");
    }
    let keys: Vec<_> = lessor.keys_of(1).cloned().collect();
    let after = |lessor: &Lessor, name: &Bytes| {
        lessor.keys_after(1, name).map(|keys| keys.cloned().collect::<Vec<_>>())
    };
    assert_eq!(after(&lessor, &keys[1]).as_deref(), Some(&keys[2..]));
    lessor.attach(&key("new"), 1).expect("the lease exists");
    lessor.attach(&keys[1], 1).expect("the lease exists");
    lessor.detach(&keys[2], 1);
    assert_eq!(after(&lessor, &keys[1]).as_deref(), Some(&keys[3..]));
    assert_eq!(after(&lessor, &keys[2]), None, "the key is not attached");
    lessor.attach(&keys[1], 2).expect("the lease exists");
    assert_eq!(after(&lessor, &keys[1]), None, "the key is attached to another lease");
    assert_eq!(after(&lessor, &keys[4]), Some(Vec::new()));
}

#[test]
fn attach_is_idempotent() {
    let mut lessor = follower();
    lessor.grant(1, 10, START).unwrap();
    lessor.attach(&key("k"), 1).unwrap();
    lessor.attach(&key("k"), 1).unwrap();
    assert_eq!(lessor.attached_count(), 1);
    assert_eq!(lessor.revoke(1).unwrap().keys, [key("k")]);
}

#[test]
fn attach_to_unknown_lease_keeps_current_lease() {
    let mut lessor = follower();
    lessor.grant(1, 10, START).unwrap();
    lessor.attach(&key("k"), 1).unwrap();
    assert_eq!(lessor.attach(&key("k"), 2), Err(Error::LeaseNotFound));
    assert_eq!(lessor.lease_of(b"k"), 1);
}

#[test]
fn detach_touches_only_the_named_lease() {
    let mut lessor = follower();
    lessor.grant(1, 10, START).unwrap();
    lessor.attach(&key("k"), 1).unwrap();
    lessor.detach(b"k", 2);
    lessor.detach(b"other", 1);
    assert_eq!(lessor.lease_of(b"k"), 1);
    lessor.detach(b"k", 1);
    assert_eq!(lessor.lease_of(b"k"), NO_LEASE);
    assert!(lessor.revoke(1).unwrap().keys.is_empty());
}

#[test]
fn attach_does_not_copy_key_bytes() {
    let mut lessor = follower();
    lessor.grant(1, 10, START).unwrap();
    let original_key = Bytes::from(b"some key".to_vec());
    lessor.attach(&original_key, 1).unwrap();
    let stored_key = lessor.time_to_live(1, START, true).unwrap().keys.remove(0);
    assert_eq!(stored_key.as_ptr(), original_key.as_ptr());
}

#[test]
fn time_to_live_rounds_down_and_stops_at_zero() {
    let mut lessor = leader(OPTIONS);
    lessor.grant(1, 60, START).unwrap();
    let remaining = |millis| {
        lessor.time_to_live(1, START + Duration::from_millis(millis), false).unwrap().remaining
    };
    assert_eq!(remaining(0), Some(60));
    assert_eq!(remaining(1), Some(59));
    assert_eq!(remaining(59_500), Some(0));
    assert_eq!(remaining(70_000), Some(0), "expired, not yet revoked");
    assert_eq!(lessor.time_to_live(2, START, false), None);
}

#[test]
fn time_to_live_shows_keys_only_when_asked() {
    let mut lessor = leader(OPTIONS);
    lessor.grant(1, 60, START).unwrap();
    lessor.attach(&key("b"), 1).unwrap();
    lessor.attach(&key("a"), 1).unwrap();
    assert!(lessor.time_to_live(1, START, false).unwrap().keys.is_empty());
    assert_eq!(lessor.time_to_live(1, START, true).unwrap().keys, ["a", "b"].map(key));
}

#[test]
fn follower_reports_no_remaining_ttl() {
    let mut lessor = follower();
    lessor.grant(1, 60, START).unwrap();
    let seen = lessor.time_to_live(1, START, false).unwrap();
    assert_eq!((seen.granted, seen.remaining), (60, None));
}

#[test]
fn renew_resets_full_ttl() {
    let mut lessor = leader(OPTIONS);
    lessor.grant(1, 10, START).unwrap();
    let renewed = lessor.renew(1, START + secs(9)).unwrap();
    assert_eq!((renewed.ttl, renewed.clear_checkpoint), (10, false));
    assert!(lessor.expired(START + secs(18), 10).is_empty());
    assert_eq!(lessor.expired(START + secs(19), 10), [1]);
}

#[test]
fn renew_distinguishes_not_primary_not_found_and_expired() {
    let mut lessor = follower();
    lessor.grant(1, 10, START).unwrap();
    assert_eq!(lessor.renew(1, START), Err(RenewError::NotPrimary));
    lessor.promote(START, Duration::ZERO);
    assert_eq!(lessor.renew(2, START), Err(RenewError::LeaseNotFound));
    assert_eq!(lessor.renew(1, START + secs(10)), Err(RenewError::Expired));
    lessor.revoke(1).unwrap();
    assert_eq!(lessor.renew(1, START + secs(10)), Err(RenewError::LeaseNotFound));
}

#[test]
fn lease_expires_exactly_at_ttl() {
    let mut lessor = leader(OPTIONS);
    lessor.grant(1, 10, START).unwrap();
    assert_eq!(lessor.next_due(), Some(START + secs(10)));
    assert!(lessor.expired(START + Duration::from_nanos(9_999_999_999), 10).is_empty());
    assert_eq!(lessor.expired(START + secs(10), 10), [1]);
}

#[test]
fn expiry_does_not_revoke_lease() {
    let mut lessor = leader(OPTIONS);
    lessor.grant(1, 10, START).unwrap();
    lessor.attach(&key("k"), 1).unwrap();
    assert_eq!(lessor.expired(START + secs(20), 10), [1]);
    assert!(lessor.exists(1));
    assert_eq!(lessor.lease_of(b"k"), 1);
    assert_eq!(lessor.leases(), [1]);
}

#[test]
fn expired_lease_is_returned_again_only_after_retry_interval() {
    let mut lessor = leader(OPTIONS);
    lessor.grant(1, 10, START).unwrap();
    let offered = START + secs(10);
    assert_eq!(lessor.expired(offered, 10), [1]);
    assert!(lessor.expired(offered, 10).is_empty());
    let just_before = offered + EXPIRED_RETRY_INTERVAL - Duration::from_nanos(1);
    assert!(lessor.expired(just_before, 10).is_empty());
    assert_eq!(lessor.expired(offered + EXPIRED_RETRY_INTERVAL, 10), [1]);
    lessor.revoke(1).unwrap();
    assert!(lessor.expired(offered + 2 * EXPIRED_RETRY_INTERVAL, 10).is_empty());
    assert_eq!(lessor.next_due(), None);
}

#[test]
fn expired_leases_are_returned_earliest_first_up_to_the_limit() {
    let mut lessor = leader(OPTIONS);
    for (id, ttl) in [(1, 30), (2, 10), (3, 20)] {
        lessor.grant(id, ttl, START).unwrap();
    }
    assert_eq!(lessor.expired(START + secs(60), 2), [2, 3]);
    assert_eq!(lessor.expired(START + secs(60), 2), [1]);
}

#[test]
fn keys_per_expiry_batch_are_limited_even_for_overdue_leases() {
    let mut lessor = with_leases(3, 10);
    for number in 0..24_000 {
        lessor.attach(&number.to_string().into(), 1 + number % 3).unwrap();
    }
    assert_eq!(lessor.expired(START + secs(12), 10), [1, 2]);
    assert!(lessor.has_more_expired());
    assert_eq!(lessor.expired(START + secs(12), 10), [3]);
}

#[test]
fn leases_with_many_keys_expire_in_small_batches_unless_overdue() {
    let mut lessor = with_leases(7, 10);
    for number in 0..3500 {
        lessor.attach(&number.to_string().into(), 1 + number % 7).unwrap();
    }
    assert_eq!(lessor.expired(START + secs(10), 10), [1, 2]);
    assert!(lessor.has_more_expired());
    assert_eq!(lessor.expired(START + Duration::from_millis(10_999), 10), [3, 4]);
    assert_eq!(lessor.expired(START + secs(11), 10), [5, 6, 7]);
    assert!(!lessor.has_more_expired());
}

#[test]
fn hundred_thousand_leases_expire_within_two_seconds() {
    let mut lessor = with_leases(100_000, 10);
    let mut seen = 0;
    let mut passes = 0;
    loop {
        let ids = lessor.expired(START + secs(10), EXPIRED_PER_PASS);
        for id in &ids {
            lessor.revoke(*id).unwrap();
        }
        seen += ids.len();
        if ids.is_empty() {
            break;
        }
        passes += 1;
    }
    assert_eq!((seen, lessor.lease_count()), (100_000, 0));
    assert!(FULL_PASS_INTERVAL * passes <= Duration::from_secs(2));
}

#[test]
fn follower_expires_no_leases() {
    let mut lessor = follower();
    lessor.grant(1, 10, START).unwrap();
    assert!(lessor.expired(START + secs(100), 10).is_empty());
    assert_eq!(lessor.next_due(), None);
}

#[test]
fn demoted_leader_expires_no_leases() {
    let mut lessor = with_leases(3, 10);
    lessor.demote();
    assert!(!lessor.is_primary());
    assert!(lessor.expired(START + secs(100), 10).is_empty());
    lessor.revoke(1).unwrap();
    lessor.grant(4, 10, START).unwrap();
    assert_eq!(lessor.leases(), [2, 3, 4]);
}

#[test]
fn promotion_resets_leases_to_full_ttl_plus_extension() {
    let mut lessor = with_leases(1, 30);
    lessor.demote();
    let elected = START + secs(25);
    lessor.promote(elected, secs(1));
    assert_eq!(lessor.time_to_live(1, elected, false).unwrap().remaining, Some(31));
    assert!(lessor.expired(elected + secs(30), 10).is_empty());
    assert_eq!(lessor.expired(elected + secs(31), 10), [1]);
}

#[test]
fn new_leader_staggers_the_expiry_of_many_leases() {
    let mut lessor = with_leases(3000, 10);
    lessor.demote();
    lessor.promote(START, Duration::ZERO);
    let counts = [9_999, 10_000, 10_999, 11_000, 12_000, 13_000]
        .map(Duration::from_millis)
        .map(|after| lessor.expired(START + after, usize::MAX))
        .map(|ids| ids.into_iter().collect::<BTreeSet<_>>().len());
    assert_eq!(
        counts,
        [0, 750, 0, 750, 750, 750 + 750],
        "the last pass also retries the first 750 leases"
    );
}

#[test]
fn new_leader_does_not_stagger_the_expiry_of_a_few_leases() {
    let mut lessor = with_leases(999, 10);
    lessor.promote(START, Duration::ZERO);
    assert_eq!(lessor.expired(START + secs(10), usize::MAX).len(), 999);
}

#[test]
fn leases_are_listed_by_expiry() {
    let mut lessor = leader(OPTIONS);
    for (id, ttl) in [(5, 30), (-1, 10), (9, 20), (3, 20)] {
        lessor.grant(id, ttl, START).unwrap();
    }
    assert_eq!(lessor.leases(), [-1, 3, 9, 5]);
    lessor.renew(-1, START + secs(9)).unwrap();
    assert_eq!(lessor.leases(), [-1, 3, 9, 5], "19 s is still the earliest");
    lessor.renew(3, START + secs(15)).unwrap();
    assert_eq!(lessor.leases(), [-1, 9, 5, 3]);
}

#[test]
fn restart_restores_leases_with_full_ttl() {
    let mut before = leader(OPTIONS);
    let rows: Vec<_> = [(1, 100), (-7, 50)]
        .map(|(id, ttl)| before.grant(id, ttl, START).unwrap().row)
        .map(|row| (row.key, row.value.unwrap()))
        .to_vec();
    let mut after = Lessor::restore(OPTIONS, rows).unwrap();
    assert!(!after.is_primary());
    after.promote(START, secs(1));
    assert_eq!(after.time_to_live(1, START, false).unwrap().remaining, Some(101));
    assert_eq!(after.leases(), [-7, 1]);
}

#[test]
fn restored_ttl_is_raised_to_minimum() {
    let row = follower().grant(1, 2, START).unwrap().row;
    let longer_min_ttl = Options { min_ttl: 8, checkpoints: None };
    let lessor = Lessor::restore(longer_min_ttl, [(row.key, row.value.unwrap())]).unwrap();
    assert_eq!(lessor.time_to_live(1, START, false).unwrap().granted, 8);
}

#[test]
fn restore_rejects_corrupt_rows() {
    let restore = |key: &[u8], value: &[u8]| {
        Lessor::restore(OPTIONS, [(key.to_vec(), value.to_vec())]).map(|_| ()).unwrap_err()
    };
    assert_eq!(restore(b"short", b""), RestoreError::KeyLength(5));
    assert_eq!(
        restore(&3i64.to_be_bytes(), &[0x08, 4]),
        RestoreError::Mismatch { key: 3, value: 4 }
    );
    assert!(matches!(restore(&3i64.to_be_bytes(), &[0x08]), RestoreError::Value { id: 3, .. }));
}

/// etcd issue 9888.
#[test]
fn checkpoint_takes_effect_on_next_promotion() {
    let mut lessor = leader(WITH_CHECKPOINTS);
    lessor.grant(1, 600, START).unwrap();
    assert!(lessor.checkpoint(1, 100, true, START).unwrap().value.is_some());
    assert_eq!(lessor.time_to_live(1, START, false).unwrap().remaining, Some(600));
    lessor.demote();
    lessor.promote(START, Duration::ZERO);
    assert_eq!(lessor.time_to_live(1, START, false).unwrap().remaining, Some(100));
}

#[test]
fn persisted_checkpoint_survives_restart() {
    let mut lessor = leader(WITH_CHECKPOINTS);
    lessor.grant(1, 600, START).unwrap();
    assert_eq!(lessor.checkpoint(1, 100, false, START), None);
    assert_eq!(lessor.checkpoint(2, 100, true, START), None, "unknown lease: no error, no row");
    let row = lessor.checkpoint(1, 100, true, START).unwrap();
    let mut after = Lessor::restore(WITH_CHECKPOINTS, [(row.key, row.value.unwrap())]).unwrap();
    after.promote(START, Duration::ZERO);
    assert_eq!(after.time_to_live(1, START, false).unwrap().remaining, Some(100));
    assert_eq!(after.time_to_live(1, START, false).unwrap().granted, 600);
}

#[test]
fn renewal_asks_for_the_checkpoint_to_be_cleared() {
    let mut lessor = leader(WITH_CHECKPOINTS);
    lessor.grant(1, 600, START).unwrap();
    lessor.checkpoint(1, 100, true, START);
    let later = START + secs(300);
    assert!(lessor.renew(1, later).unwrap().clear_checkpoint);
    let remaining = lessor.time_to_live(1, later, false).unwrap().remaining;
    assert_eq!(
        remaining,
        Some(600),
        "the lease does not expire while its checkpoint is being cleared"
    );
    lessor.checkpoint(1, 0, true, later);
    assert!(!lessor.renew(1, later).unwrap().clear_checkpoint);
    assert_eq!(lessor.time_to_live(1, later, false).unwrap().remaining, Some(600));
}

#[test]
fn clearing_an_old_checkpoint_does_not_hide_one_in_flight() {
    let mut lessor = leader(WITH_CHECKPOINTS);
    lessor.grant(1, 1000, START).unwrap();
    let due = START + CHECKPOINT_INTERVAL;
    lessor.checkpoint(1, 900, true, START);
    assert!(lessor.renew(1, due - secs(2)).unwrap().clear_checkpoint);
    // The next checkpoint becomes due before the clearing checkpoint commits, so it comes later in the raft log.
    assert_eq!(lessor.due_checkpoints(due, 10), [Checkpoint { id: 1, remaining_ttl: 998 }]);
    lessor.checkpoint(1, 0, true, due);
    assert!(
        lessor.renew(1, due).unwrap().clear_checkpoint,
        "the checkpoint of 998 s is still in flight"
    );
    let later = due + CHECKPOINT_INTERVAL;
    assert!(
        lessor.due_checkpoints(later, 10).is_empty(),
        "only one checkpoint is in flight at a time"
    );
    lessor.checkpoint(1, 998, true, later);
    lessor.checkpoint(1, 0, true, later);
    assert!(!lessor.renew(1, later).unwrap().clear_checkpoint);
    assert_eq!(lessor.next_due(), Some(later + CHECKPOINT_INTERVAL));
}

#[test]
fn renew_clears_in_flight_checkpoint() {
    let mut lessor = leader(WITH_CHECKPOINTS);
    lessor.grant(1, 1000, START).unwrap();
    let due = START + CHECKPOINT_INTERVAL;
    assert_eq!(lessor.next_due(), Some(due));
    assert_eq!(lessor.due_checkpoints(due, 10).len(), 1);
    assert!(lessor.renew(1, due).unwrap().clear_checkpoint);
    // Apply them in raft log order.
    lessor.checkpoint(1, 700, true, due);
    lessor.checkpoint(1, 0, true, due);
    assert!(!lessor.renew(1, due).unwrap().clear_checkpoint);
    lessor.promote(due, Duration::ZERO);
    assert_eq!(lessor.time_to_live(1, due, false).unwrap().remaining, Some(1000));
}

#[test]
fn long_leases_are_checkpointed_every_five_minutes() {
    let mut lessor = leader(WITH_CHECKPOINTS);
    lessor.grant(1, 1000, START).unwrap();
    lessor.grant(2, 300, START).unwrap();
    let due = START + CHECKPOINT_INTERVAL;
    assert!(lessor.due_checkpoints(due - Duration::from_nanos(1), 10).is_empty());
    assert_eq!(lessor.due_checkpoints(due, 10), [Checkpoint { id: 1, remaining_ttl: 700 }]);
    assert!(
        lessor.due_checkpoints(due + secs(1), 10).is_empty(),
        "no new checkpoint is due until the last one is applied"
    );
    lessor.checkpoint(1, 700, true, due);
    let next = due + CHECKPOINT_INTERVAL;
    assert_eq!(lessor.due_checkpoints(next, 10), [Checkpoint { id: 1, remaining_ttl: 400 }]);
}

#[test]
fn skipped_checkpoint_is_retried_after_the_interval() {
    let mut lessor = leader(WITH_CHECKPOINTS);
    lessor.grant(1, 1000, START).unwrap();
    let due = START + CHECKPOINT_INTERVAL;
    lessor.skip_checkpoint(1, due);
    lessor.skip_checkpoint(2, due);
    assert_eq!(lessor.due_checkpoints(due, 10).len(), 1, "no checkpoint was due earlier");
    lessor.skip_checkpoint(1, due);
    assert!(!lessor.renew(1, due).unwrap().clear_checkpoint);
    let next = due + CHECKPOINT_INTERVAL;
    assert_eq!(lessor.due_checkpoints(next, 10), [Checkpoint { id: 1, remaining_ttl: 700 }]);
}

#[test]
fn just_renewed_lease_skips_due_checkpoint() {
    let mut lessor = leader(WITH_CHECKPOINTS);
    lessor.grant(1, 1000, START).unwrap();
    let due = START + CHECKPOINT_INTERVAL;
    lessor.renew(1, due).unwrap();
    assert!(lessor.due_checkpoints(due, 10).is_empty());
    let next = due + CHECKPOINT_INTERVAL;
    assert_eq!(lessor.due_checkpoints(next, 10), [Checkpoint { id: 1, remaining_ttl: 700 }]);
}

#[test]
fn no_checkpoints_after_revoke_or_demotion_or_without_feature_gate() {
    let due = START + CHECKPOINT_INTERVAL;
    let granted = |options| {
        let mut lessor = leader(options);
        lessor.grant(1, 1000, START).unwrap();
        lessor
    };
    let mut revoked = granted(WITH_CHECKPOINTS);
    revoked.revoke(1).unwrap();
    let mut demoted = granted(WITH_CHECKPOINTS);
    demoted.demote();
    let gate_off = granted(OPTIONS);
    for mut lessor in [revoked, demoted, gate_off] {
        assert!(lessor.due_checkpoints(due, 10).is_empty());
    }
}

#[test]
fn renew_clears_stale_checkpoint_without_feature_gate() {
    let mut lessor = leader(OPTIONS);
    lessor.grant(1, 600, START).unwrap();
    lessor.checkpoint(1, 100, true, START);
    assert!(lessor.renew(1, START).unwrap().clear_checkpoint);
    assert_eq!(lessor.time_to_live(1, START, false).unwrap().remaining, Some(600));
}

#[test]
fn expiry_delay_postpones_expiry() {
    let mut lessor = with_leases(1, 10);
    lessor.set_expiry_delay(secs(3));
    assert_eq!(lessor.expired(START + secs(12), 9), []);
    assert_eq!(
        lessor.renew(1, START + secs(12)).unwrap().ttl,
        10,
        "the delayed renewal still arrives in time"
    );
    // The new expiry counts from when the renewal was received.
    lessor.set_expiry_delay(Duration::ZERO);
    assert_eq!(lessor.expired(START + secs(21), 9), []);
    assert_eq!(lessor.expired(START + secs(22), 9), [1]);
}

#[test]
fn expired_lease_cannot_be_renewed_after_expiry_delay_grows() {
    let mut lessor = with_leases(1, 10);
    assert_eq!(lessor.expired(START + secs(10), 9), [1]);
    lessor.set_expiry_delay(secs(5));
    assert_eq!(lessor.renew(1, START + secs(10)), Err(RenewError::Expired));
}

#[test]
fn due_checkpoints_are_returned_in_limited_batches() {
    let mut lessor = leader(WITH_CHECKPOINTS);
    for id in 1..=3 {
        lessor.grant(id, 1000, START).unwrap();
    }
    let due = START + CHECKPOINT_INTERVAL;
    assert_eq!([(); 3].map(|()| lessor.due_checkpoints(due, 2).len()), [2, 1, 0]);
}

#[test]
fn expired_lease_gets_no_checkpoint() {
    let mut lessor = leader(WITH_CHECKPOINTS);
    lessor.grant(1, 400, START).unwrap();
    assert_eq!(lessor.due_checkpoints(START + secs(400), 10), []);
}

#[test]
fn lease_with_ttl_equal_to_interval_gets_no_checkpoint() {
    let mut lessor = leader(WITH_CHECKPOINTS);
    lessor.grant(1, CHECKPOINT_INTERVAL.as_secs() as i64, START).unwrap();
    lessor.renew(1, START + secs(100)).unwrap();
    assert_eq!(lessor.due_checkpoints(START + CHECKPOINT_INTERVAL, 10), []);
}

#[test]
fn lessor_reports_lease_count_for_metrics() {
    let mut lessor = with_leases(3, 60);
    assert_eq!((lessor.lease_count(), lessor.listing().count()), (3, 3));
    assert!(lessor.is_primary());
    lessor.demote();
    assert!(!lessor.is_primary());
}

#[test]
fn process_pause_extends_only_live_leases_that_would_expire() {
    let mut lessor = leader(OPTIONS);
    for (id, ttl) in [(1, 2), (2, 3), (3, 10), (4, 100)] {
        lessor.grant(id, ttl, START).expect("the lease id is unused");
    }
    assert_eq!(lessor.expired(START + secs(2), 9), [1]);
    lessor.record_running(START + secs(4));
    let now = START + secs(24);
    lessor.grant(5, 10, now).expect("the lease id is unused");
    lessor.record_running(now);
    let remaining = |id| lessor.time_to_live(id, now, false).and_then(|lease| lease.remaining);
    assert_eq!([3, 4, 5].map(remaining), [Some(6), Some(76), Some(10)]);
    assert_eq!(lessor.expired(now, 9), [1, 2]);
}

#[test]
fn short_scheduling_delays_do_not_extend_leases() {
    let mut lessor = with_leases(1, 9);
    for step in 0..=10 {
        lessor.record_running(START + step * Duration::from_millis(900));
    }
    assert_eq!(lessor.expired(START + secs(9), 9), [1]);
}

#[test]
fn unrenewed_lease_expires_despite_repeated_pauses() {
    for (pause, expires_after) in [(1, 10), (20, 2)] {
        let mut lessor = with_leases(2, 5);
        for step in 0..=expires_after {
            let now = START + secs(step * pause);
            lessor.record_running(now);
            lessor.renew(2, now).expect("the lease is extended by each pause");
            assert_eq!(lessor.expired(now, 9) == [1], step == expires_after, "{pause} {step}");
        }
    }
}
