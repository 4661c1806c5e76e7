//! Random numbers from a seed.

use std::io::Write as _;

/// A generator whose numbers depend on the seed alone (splitmix64).
#[derive(Debug, Clone)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator from `seed`.
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Creates a generator for one test run. The seed is `ETCHED_SEED`, or 1 by default. The seed is written directly
    /// to standard error, because the captured output of a test is lost when the process dies.
    pub fn for_test(test: &str) -> Self {
        let seed_override = std::env::var("ETCHED_SEED").ok().and_then(|text| text.parse().ok());
        let seed = seed_override.unwrap_or(1);
        let _ = writeln!(std::io::stderr(), "{test}: ETCHED_SEED={seed}");
        Self::new(seed)
    }

    /// Returns a random `u64`.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    /// Returns a random number less than `bound`, which must not be 0.
    pub fn below(&mut self, bound: usize) -> usize {
        self.below_u64(bound as u64) as usize
    }

    /// Like `below`, for `u64`.
    pub fn below_u64(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }

    /// Returns a reference to a random element of `items`, which must not be empty.
    pub fn one_of<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len())]
    }

    /// Returns a copy of a random element of `items`, which must not be empty.
    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        *self.one_of(items)
    }

    /// Returns true with a probability of `percent` percent.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.below_u64(100) < percent
    }

    /// True with a probability of one in `cases`.
    pub fn one_in(&mut self, cases: usize) -> bool {
        self.below(cases) == 0
    }

    /// Returns `count` random bytes, which cannot be compressed.
    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        std::iter::repeat_with(|| self.next_u64() as u8).take(count).collect()
    }
}
