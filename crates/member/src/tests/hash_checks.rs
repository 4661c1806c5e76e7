//! Tests how a running member reacts to its peers' hashes.

use std::sync::Arc;

use etched_apply::raft_request::RequestKind;
use etched_proto::etcdserverpb::{AlarmType, PutRequest};
use etched_settings::Gate::SelfRepair;
use tokio::task::spawn_local;

use super::captured_log;
use super::fake_peers::assert_has;
use super::running::{Running, caller, sleep_ms, with_member};
use crate::lifecycle::Transition;
use crate::repair::detect::compare;
use crate::repair::evidence::damage::{Damage, DamageKind, DataFault};
use crate::repair::evidence::history::LogHistory;
use crate::repair::protocol::{
    Hashed, ROLLING_HASH, RollingHash, RollingRequest, STORE_HASH, StoreHash, StoreHashRequest,
};

impl Running {
    async fn put(&self) -> i64 {
        let put = PutRequest { key: "key".into(), ..Default::default() };
        crate::testing::propose(&self.state, RequestKind::Put, &put).await.unwrap()
    }

    /// Writes a key, and returns the hash of the store.
    async fn put_and_hash(&self) -> StoreHash {
        let revision = self.put().await;
        let request =
            StoreHashRequest { history: LogHistory::default(), caller: caller(2), revision };
        self.json(STORE_HASH, &request).await.unwrap()
    }

    /// Starts the comparison. The peers report the same state as the local member.
    fn compare(&self) {
        let hashes = self.state.repair.hashes.lock();
        self.set_rolling_hashes([hashes.get(hashes.last(), hashes.last()); 2], 1);
        spawn_local(compare::run(Arc::clone(&self.state)));
    }

    fn set_rolling_hashes(&self, hashes: [RollingHash; 2], nonce: u64) {
        for (id, hash) in [2, 3].into_iter().zip(hashes) {
            self.others.set_response(id, ROLLING_HASH, &Hashed { hash, nonce });
        }
    }

    fn set_store_hash(&self, ids: &[u64], hash: StoreHash) {
        for id in ids {
            self.others.set_response(*id, STORE_HASH, &Hashed { hash, nonce: 1 });
        }
    }

    /// Applies and compares one more entry. The peers respond with `nonce`, and their change hashes differ in `bits`.
    async fn apply(&self, bits: [u32; 2], nonce: u64) {
        self.set_rolling_hashes(Default::default(), nonce);
        let from = self.state.repair.hashes.lock().last();
        self.put().await;
        let own = self.state.repair.hashes.lock().get(from, from + 1);
        let flipped = |bits: u32| {
            let flip = |hash: Option<u32>| hash.map(|hash| hash ^ bits);
            let without_leases = own.without_leases.map(|[state, changes]| [state, flip(changes)]);
            RollingHash { state: own.state, changes: flip(own.changes), without_leases }
        };
        self.set_rolling_hashes(bits.map(flipped), nonce);
        sleep_ms(1000).await;
    }

    fn verdict(&self) -> &'static str {
        match self.state.repair.fault.get() {
            Some(DataFault::Damage(Damage { kind: DamageKind::Divergence, .. })) => "repair",
            Some(DataFault::Outvoted(_)) => "stop",
            Some(other) => panic!("{other}"),
            None if self.state.cluster.read().has_alarm(AlarmType::Corrupt) => "alarm",
            None => "none",
        }
    }
}

#[test]
fn diverged_store_is_repaired_only_if_it_matched_since_the_peers_started() {
    // `nonces` holds the nonce that the peers report first for a matching entry, and then for a differing entry.
    for (stores_were_compared, nonces, expected) in [
        (true, [1, 1], "repair"),
        (true, [1, 2], "stop"),
        (true, [2, 2], "repair"),
        (false, [1, 1], "stop"),
    ] {
        with_member(&[], async |member| {
            let own = member.put_and_hash().await;
            member.set_store_hash(if stores_were_compared { &[2, 3] } else { &[] }, own);
            member.compare();
            sleep_ms(1000).await;
            member.apply([0, 0], nonces[0]).await;
            assert_eq!(member.verdict(), "none");
            member.apply([1, 1], nonces[1]).await;
            assert_eq!(member.verdict(), expected, "{stores_were_compared}, {nonces:?}");
        });
    }
}

#[test]
fn initially_empty_stores_count_as_having_matched() {
    for (gates, expected) in [(&[][..], "repair"), (&[SelfRepair], "none")] {
        with_member(gates, async |member| {
            member.compare();
            sleep_ms(1000).await;
            member.apply([1, 1], 1).await;
            assert_eq!(member.verdict(), expected);
        });
    }
}

#[test]
fn store_that_differs_at_startup_is_not_repaired() {
    for (differing, compacted, expected) in
        [(&[2, 3][..], 0, "stop"), (&[2, 3], 1, "none"), (&[2], 0, "alarm")]
    {
        with_member(&[], async |member| {
            let StoreHash { hash, compact_revision } = member.put_and_hash().await;
            member.compare();
            // The first attempts get no response.
            sleep_ms(1000).await;
            member.set_rolling_hashes(Default::default(), 1);
            member.set_store_hash(
                differing,
                StoreHash { hash: !hash, compact_revision: compact_revision + compacted },
            );
            sleep_ms(5000).await;
            assert_ne!(member.verdict(), "alarm", "the third member may still respond");
            sleep_ms(10_000).await;
            assert_eq!(member.verdict(), expected);
        });
    }
}

#[test]
fn hash_mismatch_raises_the_alarm_only_if_no_quorum_agrees() {
    with_member(&[], async |member| {
        member.compare();
        sleep_ms(1000).await;
        for (bits, expected) in [([0, 1], "none"), ([1, 2], "alarm")] {
            member.apply(bits, 1).await;
            assert_eq!(member.verdict(), "none");
            sleep_ms(3000).await;
            assert_eq!(member.verdict(), expected);
        }
    });
}

#[test]
fn idle_member_requests_hashes_only_to_detect_peer_upgrades() {
    with_member(&[], async |member| {
        member.set_store_hash(&[2], member.put_and_hash().await);
        member.compare();
        member.others.refuse(3, ROLLING_HASH, 404);
        member.others.delay(1100);
        sleep_ms(25_000).await;
        assert_eq!(member.others.take_requests(ROLLING_HASH), [2, 3]);
        sleep_ms(10_000).await;
        assert_eq!(member.others.take_requests(ROLLING_HASH), [2, 3]);
        assert_eq!(member.others.take_requests(STORE_HASH), [2]);
    });
}

#[test]
fn peer_applied_indexes_are_recorded_only_after_the_member_is_published() {
    with_member(&[], async |member| {
        let repair = &member.state.repair;
        let lifecycle = &member.state.lifecycle;
        lifecycle.unpublish();
        member.compare();
        sleep_ms(1000).await;
        lifecycle.advance(Transition::Published);
        repair.hashes.lock().push([7; 2], [1; 2]);
        member.set_rolling_hashes(
            [
                RollingHash {
                    state: Some(1),
                    changes: Some(7),
                    without_leases: Some([Some(1), Some(7)]),
                },
                RollingHash::default(),
            ],
            1,
        );
        sleep_ms(1000).await;
        assert_eq!(*repair.applied.lock(), [(2, repair.hashes.lock().last())].into());
    });
}

#[test]
fn rolling_hash_request_waits_briefly_for_an_unapplied_entry() {
    with_member(&[], async |member| {
        let hashes = &member.state.repair.hashes;
        for (delay_ms, expected) in [(100, Some(7)), (300, None)] {
            let from = hashes.lock().last();
            let request = RollingRequest {
                history: LogHistory::default(),
                caller: caller(2),
                from,
                to: from + 1,
            };
            let apply = async {
                sleep_ms(delay_ms).await;
                hashes.lock().push([7; 2], [1; 2]);
            };
            let (response, ()) =
                tokio::join!(member.json::<RollingHash>(ROLLING_HASH, &request), apply);
            assert_eq!(response.unwrap().changes, expected);
        }
    });
}

#[test]
fn mismatch_with_two_of_five_voters_does_not_stop_the_member() {
    with_member(&[], async |member| {
        (4..=5).for_each(|id| member.change(id, |_| ()));
        member.compare();
        sleep_ms(1000).await;
        member.apply([1, 1], 1).await;
        assert_eq!(member.verdict(), "none");
    });
}

#[test]
fn store_hash_is_requested_until_every_reachable_peer_responds() {
    with_member(&[], async |member| {
        (4..=7).for_each(|id| member.change(id, |_| ()));
        let own = member.put_and_hash().await;
        member.set_store_hash(&[2], own);
        member.compare();
        sleep_ms(300).await;
        member.set_store_hash(&[3], own);
        sleep_ms(5000).await;
        assert_eq!(member.others.take_requests(STORE_HASH), [2, 3, 2, 3]);
    });
}

#[test]
fn member_that_joined_empty_is_repaired_without_prior_agreement() {
    with_member(&[], async |member| {
        member.state.repair.history.lock().origin = None;
        member.put().await;
        member.compare();
        sleep_ms(1000).await;
        member.apply([1, 1], 1).await;
        assert_eq!(member.verdict(), "repair");
    });
}

#[test]
fn majority_member_logs_the_id_of_the_diverged_peer() {
    with_member(&[], async |member| {
        member.compare();
        sleep_ms(1000).await;
        member.apply([0, 0], 1).await;
        assert_eq!(captured_log::take("different data"), [""; 0]);
        member.apply([0, 1], 1).await;
        assert_has(&captured_log::take("different data").concat(), r#"peer-ids={"3"}"#);
    });
}
