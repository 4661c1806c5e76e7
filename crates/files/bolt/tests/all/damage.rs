//! Tests that specific kinds of corruption are detected. `robustness.rs` and `fuzz.rs` cover random corruption.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use etched_bolt::{Database, snapshot};
use etched_fuzz::Rng;

use crate::common::{Contents, contents_of, file_of};

fn fixtures() -> Vec<Vec<u8>> {
    vec![
        include_bytes!("../fixtures/etcd-3.7.1.snapshot").to_vec(),
        include_bytes!("../fixtures/pages-1024.db").to_vec(),
        include_bytes!("../fixtures/pages-4096.db").to_vec(),
        include_bytes!("../fixtures/pages-16384.db").to_vec(),
    ]
}

#[test]
fn truncated_file_is_rejected() {
    for file in fixtures() {
        for length in (0..file.len() - snapshot::HASH_BYTES).step_by(509) {
            let shorter = file[..length].to_vec();
            assert!(Database::open(&shorter).is_err(), "{length} of {} bytes", file.len());
            assert!(snapshot::verify(&shorter).is_err());
        }
    }
}

#[test]
fn snapshot_verify_detects_bit_flips() {
    let file = fixtures().swap_remove(0);
    let mut rng = Rng::for_test("snapshot_verify_detects_bit_flips");
    for _ in 0..300 {
        let mut damaged = file.clone();
        let bit = rng.below(file.len() * 8);
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(snapshot::verify(&damaged).is_err(), "bit {bit}");
    }
}

#[test]
fn cyclic_or_invalid_page_reference_is_an_error() {
    // Use sequential keys, because random keys from another page could happen to be in range.
    let pairs = |start: u64| (start..start + 20_000).map(|n| (n.to_be_bytes().to_vec(), vec![7]));
    let bucket = |name: &[u8], start| (name.to_vec(), pairs(start).collect());
    let file = file_of(&Contents::from([bucket(b"a", 0), bucket(b"b", 1 << 20)]));
    let pages = file.len() / 4096;
    for page in (2..pages).filter(|&page| file[page * 4096 + 8] == 1) {
        let child = page * 4096 + 24..page * 4096 + 32;
        for target in [page, pages - 1, 2, 0, 1, pages, usize::MAX] {
            let mut damaged = file.clone();
            damaged[child.clone()].copy_from_slice(&(target as u64).to_le_bytes());
            if damaged == file {
                continue;
            }
            let database = Database::open(damaged).unwrap();
            assert!(database.check().is_err(), "page {page} to {target}");
            assert!(contents_of(&database).is_err(), "page {page} to {target}");
        }
    }
}

#[test]
fn empty_or_foreign_file_is_an_invalid_database() {
    for bytes in [vec![], vec![0; 100], vec![7; 100_000]] {
        assert_eq!(Database::open(bytes).unwrap_err().to_string(), "invalid database");
    }
}
