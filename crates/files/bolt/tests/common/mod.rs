//! Files with random contents.
#![allow(dead_code, unreachable_pub, reason = "each test file uses its part")]
#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use std::collections::BTreeMap;

use etched_bolt::{Builder, Database, Layout, Result, Source};
use etched_fuzz::Rng;

/// Buckets with their pairs.
pub type Contents = BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>>;

fn bytes(rng: &mut Rng, length: usize) -> Vec<u8> {
    (0..length).map(|_| rng.next_u64() as u8).collect()
}

/// Generates pairs of all relevant sizes: small, about one page, and several pages.
pub fn contents(rng: &mut Rng, buckets: usize, pairs: usize) -> Contents {
    let mut contents = Contents::new();
    for _ in 0..buckets {
        let mut bucket = BTreeMap::new();
        let long_keys = rng.below(4) == 0;
        for _ in 0..rng.below(pairs + 1) {
            let length = 1 + if long_keys { rng.below(3000) } else { rng.below(40) };
            let key = bytes(rng, length);
            let length = match rng.below(100) {
                0 => rng.below(20_000),
                1..=5 => 3900 + rng.below(300),
                _ => rng.below(200),
            };
            bucket.insert(key, bytes(rng, length));
        }
        let length = 1 + rng.below(12);
        contents.insert(bytes(rng, length), bucket);
    }
    contents
}

fn fill<W: std::io::Write>(contents: &Contents, mut builder: Builder<W>) -> Result<(Layout, W)> {
    for (name, pairs) in contents {
        builder.bucket(name)?;
        for (key, value) in pairs {
            builder.put(key, value)?;
        }
    }
    builder.finish()
}

/// Builds a file that contains these buckets.
pub fn file_of(contents: &Contents) -> Vec<u8> {
    let (layout, _) = fill(contents, Builder::measure()).unwrap();
    let (_, file) = fill(contents, Builder::write(layout, Vec::new()).unwrap()).unwrap();
    assert_eq!(file.len() as u64, layout.size());
    file
}

/// Reads the contents of a file without nested buckets.
pub fn contents_of<S: Source>(database: &Database<S>) -> Result<Contents> {
    let mut contents = Contents::new();
    let mut buckets = database.root().entries()?;
    while let Some(bucket) = buckets.next()? {
        let name = bucket.key.to_vec();
        let mut pairs = BTreeMap::new();
        if let Some(bucket) = buckets.bucket()? {
            let mut entries = bucket.entries()?;
            while let Some(entry) = entries.next()? {
                pairs.insert(entry.key.to_vec(), entry.value.to_vec());
            }
        }
        contents.insert(name, pairs);
    }
    Ok(contents)
}
