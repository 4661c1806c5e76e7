//! Round-trip tests for keys and values of all sizes.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use etched_bolt::{Builder, Database, Error};
use etched_fuzz::Rng;

use crate::common::{Contents, contents, contents_of, file_of};

#[test]
fn random_contents_round_trip() {
    let mut rng = Rng::for_test("random_contents_round_trip");
    for _ in 0..12 {
        let buckets = rng.below(12);
        let pairs = [5, 60, 2000][rng.below(3)];
        let written = contents(&mut rng, buckets, pairs);
        let database = Database::open(file_of(&written)).unwrap();
        database.check().unwrap();
        assert_eq!(contents_of(&database).unwrap(), written);
        for (name, pairs) in &written {
            let bucket = database.root().bucket(name).unwrap().expect("the bucket was written");
            for (key, value) in pairs.iter().step_by(7) {
                assert_eq!(bucket.get(key).unwrap().as_ref(), Some(value));
            }
            let other = rng.next_u64().to_le_bytes();
            assert_eq!(bucket.get(&other).unwrap().as_ref(), pairs.get(&other[..]));
        }
    }
}

#[test]
fn multi_level_tree_is_read_in_order() {
    let pairs = (0..60_000_u64).map(|n| (n.to_be_bytes().to_vec(), vec![7; 8])).collect();
    let written = Contents::from([(b"key".to_vec(), pairs)]);
    let database = Database::open(file_of(&written)).unwrap();
    database.check().unwrap();
    assert!(contents_of(&database).unwrap() == written);
    let bucket = database.root().bucket(b"key").unwrap().unwrap();
    assert_eq!(bucket.get(&47_777_u64.to_be_bytes()).unwrap(), Some(vec![7; 8]));
    assert_eq!(bucket.get(&60_000_u64.to_be_bytes()).unwrap(), None);
}

#[test]
fn page_overhead_is_bounded_for_all_value_sizes() {
    for size in [60, 300, 1000, 1400, 2100, 4100, 9000, 70_000] {
        let pairs = (0..2000_u64).map(|n| (n.to_be_bytes().to_vec(), vec![7; size])).collect();
        let written = Contents::from([(b"key".to_vec(), pairs)]);
        let file = file_of(&written);
        let needed = 2000 * (size + 24);
        assert!(file.len() * 2 < needed * 3, "{size}: {} for {needed}", file.len());
        assert!(contents_of(&Database::open(file).unwrap()).unwrap() == written);
    }
}

#[test]
fn builder_rejects_out_of_order_keys() {
    let mut builder = Builder::measure();
    assert!(
        matches!(builder.put(b"a", b""), Err(Error::Unwritable(_))),
        "a put needs an open bucket"
    );
    builder.bucket(b"b").unwrap();
    builder.put(b"b", b"").unwrap();
    for key in [&b"b"[..], b"a", b"", &[b'c'; 32769]] {
        assert!(matches!(builder.put(key, b""), Err(Error::Unwritable(_))));
    }
    assert!(matches!(builder.bucket(b"b"), Err(Error::Unwritable(_))));
}

#[test]
fn builder_rejects_contents_that_differ_from_measured_layout() {
    let (layout, _) = Builder::measure().finish().unwrap();
    let mut builder = Builder::write(layout, Vec::new()).unwrap();
    builder.bucket(b"key").unwrap();
    for n in 0..1000_u32 {
        builder.put(&n.to_be_bytes(), b"some value").unwrap();
    }
    assert!(matches!(builder.finish(), Err(Error::Changed)));
}
