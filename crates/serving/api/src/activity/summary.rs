//! Finds the heaviest names in a stream of any length, in bounded memory.
//!
//! This is the summary of Misra and Gries, for several measures at once. When the table is full, the same amount is
//! subtracted from all weights of a measure, and the names without any weight left are evicted. That frees at least half
//! of the table, so an addition takes constant time on average.
//!
//! Invariant: a name with more than `2 * N / NAMES_MAX` of the total of any measure is in the table, and its sums lack at
//! most that share. The sums never exceed the true ones, and are exact until the first eviction.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;

/// Maximum number of names. Beyond it, the lightest are evicted.
const NAMES_MAX: usize = 1024;

/// The sums of `N` measures for each name.
pub(super) struct Summary<K, const N: usize> {
    rows: HashMap<K, Row<N>>,
    pub(super) has_evicted: bool,
}

struct Row<const N: usize> {
    /// Since the name entered the table.
    sums: [u64; N],
    /// The sums, less what evictions have subtracted.
    weights: [u64; N],
}

impl<K: Hash + Eq, const N: usize> Summary<K, N> {
    pub(super) fn new() -> Self {
        Self { rows: HashMap::new(), has_evicted: false }
    }

    pub(super) fn add<Q>(&mut self, name: &Q, amounts: [u64; N])
    where
        Q: Hash + Eq + ToOwned<Owned = K> + ?Sized,
        K: Borrow<Q>,
    {
        if let Some(row) = self.rows.get_mut(name) {
            add(&mut row.sums, amounts);
            add(&mut row.weights, amounts);
            return;
        }
        if self.rows.len() == NAMES_MAX {
            self.evict();
        }
        self.rows.insert(name.to_owned(), Row { sums: amounts, weights: amounts });
    }

    fn evict(&mut self) {
        self.has_evicted = true;
        let cuts: [u64; N] = std::array::from_fn(|measure| {
            let mut weights: Vec<u64> =
                self.rows.values().map(|row| row.weights[measure]).collect();
            *weights.select_nth_unstable_by(NAMES_MAX / (2 * N), |a, b| b.cmp(a)).1
        });
        self.rows.retain(|_, row| {
            row.weights = std::array::from_fn(|at| row.weights[at].saturating_sub(cuts[at]));
            row.weights != [0; N]
        });
    }

    /// The names and their sums, in any order.
    pub(super) fn into_rows(self) -> impl Iterator<Item = (K, [u64; N])> {
        self.rows.into_iter().map(|(name, row)| (name, row.sums))
    }
}

pub(super) fn add<const N: usize>(sums: &mut [u64; N], amounts: [u64; N]) {
    sums.iter_mut().zip(amounts).for_each(|(sum, amount)| *sum += amount);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_are_exact_while_all_names_fit() {
        let mut summary = Summary::new();
        (0..3 * NAMES_MAX).for_each(|number| summary.add(&(number % NAMES_MAX), [1, 10]));
        assert!(!summary.has_evicted);
        assert!(summary.into_rows().all(|(_, sums)| sums == [3, 30]));
    }

    #[test]
    fn heavy_names_of_each_measure_survive_a_flood_of_light_ones() {
        const FREQUENT: u64 = u64::MAX;
        const LARGE: u64 = u64::MAX - 1;
        let mut summary = Summary::new();
        // These fill the table first, and each is heavier than a newcomer is between two evictions.
        (0..NAMES_MAX as u64).for_each(|name| summary.add(&name, [20 + name % 7, 20]));
        for name in 10_000..210_000 {
            summary.add(&name, [1, 100]);
            if name % 100 == 0 {
                summary.add(&FREQUENT, [1, 0]);
            }
            if name % 50_000 == 0 {
                summary.add(&LARGE, [1, 500_000]);
            }
            assert!(summary.rows.len() <= NAMES_MAX);
        }
        assert!(summary.has_evicted);
        let rows: HashMap<_, _> = summary.into_rows().collect();
        let requests_error = 230_000 / 256;
        let bytes_error = 22_100_000 / 256;
        assert!((2000 - requests_error..=2000).contains(&rows[&FREQUENT][0]));
        assert!((2_000_000 - bytes_error..=2_000_000).contains(&rows[&LARGE][1]));
    }
}
