//! The order in which etcd keeps the permissions of a role.
//!
//! etcd appends a new permission, and sorts all permissions by key with Go's `sort.Sort`. That sort is not stable, so
//! the order of permissions with the same key depends on the exact sequence of swaps. Members must store the same
//! order, so this module makes the same swaps as the Go release that builds etcd 3.7. The algorithm is a
//! pattern-defeating quicksort, whose random number generator is seeded with the number of elements. Go 1.23 and older
//! generate different random numbers, so etcd members built with those releases can store a different order when a role
//! has more than 12 permissions.
//!
//! ```text
//! part ── 12 or fewer ──────────────> insertion sort
//!  │   └─ too many bad pivots ──────> heap sort
//!  ├─ last partition was unbalanced ──> three elements in the middle are swapped with random elements
//!  ├─ pivot: median of three, or of three medians
//!  ├─ seems to be sorted ──> a few insertions are tried first
//!  └─ partition: less than the pivot │ pivot │ the rest
//!     or, if no element can be less than the pivot: equal to the pivot │ greater than the pivot
//! ```
//! `compat-tests/api/permissions_test.go` compares the result with Go's own.

use etched_proto::authpb::Permission;

/// Slices up to this length are sorted with insertion sort, which is stable.
const INSERTION_MAX: usize = 12;
/// Minimum length at which the pivot is a median of medians, and at which a nearly sorted slice gets a partial
/// insertion sort.
const NINTHER_MIN: usize = 50;
/// Maximum number of insertions in a partial insertion sort.
const REPAIRS_MAX: usize = 5;
/// Number of swaps that the median of medians makes on descending input.
const SWAPS_MAX: u32 = 12;

/// Sorts permissions by key, in the same way as etcd.
pub(crate) fn sort(permissions: &mut [Permission]) {
    let length = permissions.len();
    let bad_pivots_left = usize::BITS - length.leading_zeros();
    let full_range =
        Part { from: 0, to: length, bad_pivots_left, was_even: true, was_in_order: true };
    let mut sorter = Sorter { list: permissions, open: vec![full_range] };
    while let Some(part) = sorter.open.pop() {
        sorter.advance(part);
    }
}

/// An unsorted range of the list, `from..to`. No element before the range is greater than any element in the range.
#[derive(Debug, Clone, Copy)]
struct Part {
    from: usize,
    to: usize,
    bad_pivots_left: u32,
    /// Whether the partition that created this part was balanced.
    was_even: bool,
    /// Whether the partition that created this part moved no element.
    was_in_order: bool,
}

/// The order of the elements that were compared for the pivot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OrderHint {
    Ascending,
    Descending,
    Unknown,
}

struct Sorter<'a> {
    list: &'a mut [Permission],
    open: Vec<Part>,
}

impl Sorter<'_> {
    fn less(&self, a: usize, b: usize) -> bool {
        self.list[a].key < self.list[b].key
    }

    /// Sorts `part` if it can be sorted directly. Otherwise partitions it, and queues the remaining work.
    fn advance(&mut self, mut part: Part) {
        let Part { from, to, .. } = part;
        if to - from <= INSERTION_MAX {
            self.list[from..to].sort_by(|a, b| a.key.cmp(&b.key));
            return;
        }
        if part.bad_pivots_left == 0 {
            return self.heap_sort(from, to);
        }
        if !part.was_even {
            self.scatter(from, to);
            part.bad_pivots_left -= 1;
        }
        let (mut pivot, hint) = self.choose_pivot(from, to);
        if hint == OrderHint::Descending {
            self.list[from..to].reverse();
            pivot = from + (to - 1 - pivot);
        }
        let seems_sorted = part.was_even && part.was_in_order && hint != OrderHint::Unknown;
        if seems_sorted && self.partial_insertion_sort(from, to) {
            return;
        }
        if from > 0 && !self.less(from - 1, pivot) {
            let (greater_start, _) = self.split(from, to, pivot, |key, pivot| key <= pivot);
            self.open.push(Part { from: greater_start, ..part });
            return;
        }
        let (right_start, moved) = self.split(from, to, pivot, |key, pivot| key < pivot);
        let middle = right_start - 1;
        self.list.swap(from, middle);
        part.was_in_order = !moved;
        self.queue_partitions(part, middle);
    }

    /// Queues both sides of a partition for sorting. Only the larger side inherits the partition's flags.
    fn queue_partitions(&mut self, part: Part, middle: usize) {
        let Part { from, to, .. } = part;
        let left_len = middle - from;
        let right_len = to - middle;
        let was_even = left_len.min(right_len) >= (to - from) / 8;
        let smaller = Part { was_even: true, was_in_order: true, ..part };
        let larger = Part { was_even, ..part };
        if left_len < right_len {
            self.open.push(Part { from: middle + 1, ..larger });
            self.open.push(Part { to: middle, ..smaller });
        } else {
            self.open.push(Part { to: middle, ..larger });
            self.open.push(Part { from: middle + 1, ..smaller });
        }
    }

    /// Partitions `from..to`. Moves the pivot to `from`, followed by the elements for which `belongs_left` is true.
    /// Returns the start of the right side, and whether any other element was moved.
    fn split(
        &mut self,
        from: usize,
        to: usize,
        pivot: usize,
        belongs_left: impl Fn(&[u8], &[u8]) -> bool,
    ) -> (usize, bool) {
        self.list.swap(from, pivot);
        let mut left = from + 1;
        let mut right = to;
        let mut moved = false;
        loop {
            let goes_left = |at: usize| belongs_left(&self.list[at].key, &self.list[from].key);
            while left < right && goes_left(left) {
                left += 1;
            }
            while left < right && !goes_left(right - 1) {
                right -= 1;
            }
            if left == right {
                return (left, moved);
            }
            self.list.swap(left, right - 1);
            left += 1;
            right -= 1;
            moved = true;
        }
    }

    fn choose_pivot(&self, from: usize, to: usize) -> (usize, OrderHint) {
        let length = to - from;
        let quarter = length / 4;
        let mut swaps = 0;
        let mut candidates = [1, 2, 3].map(|quarters| from + quarter * quarters);
        if length >= NINTHER_MIN {
            candidates = candidates.map(|at| self.median([at - 1, at, at + 1], &mut swaps));
        }
        let pivot = self.median(candidates, &mut swaps);
        let hint = match swaps {
            0 => OrderHint::Ascending,
            SWAPS_MAX => OrderHint::Descending,
            _ => OrderHint::Unknown,
        };
        (pivot, hint)
    }

    fn median(&self, mut candidates: [usize; 3], swaps: &mut u32) -> usize {
        for left in [0, 1, 0] {
            if self.less(candidates[left + 1], candidates[left]) {
                candidates.swap(left, left + 1);
                *swaps += 1;
            }
        }
        candidates[1]
    }

    /// Tries to sort a nearly sorted part with a few insertions. Returns whether it is sorted.
    fn partial_insertion_sort(&mut self, from: usize, to: usize) -> bool {
        let mut at = from + 1;
        for _ in 0..REPAIRS_MAX {
            while at < to && !self.less(at, at - 1) {
                at += 1;
            }
            if at == to {
                return true;
            }
            if to - from < NINTHER_MIN {
                return false;
            }
            self.list.swap(at - 1, at);
            let mut smaller = at - 1;
            while smaller > from && self.less(smaller, smaller - 1) {
                self.list.swap(smaller - 1, smaller);
                smaller -= 1;
            }
            let mut greater = at;
            while greater + 1 < to && self.less(greater + 1, greater) {
                self.list.swap(greater, greater + 1);
                greater += 1;
            }
        }
        false
    }

    /// Swaps elements in the middle of the range with random elements, to break a pattern that caused an unbalanced
    /// partition. The random numbers come from an xorshift (13, 7, 17) generator that is seeded with the length.
    fn scatter(&mut self, from: usize, to: usize) {
        let length = to - from;
        let mask = (1_u64 << (usize::BITS - length.leading_zeros())) - 1;
        let middle = from + length / 4 * 2;
        let mut random = length as u64;
        for at in middle - 1..=middle + 1 {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            let other = (random & mask) as usize;
            let other = if other < length { other } else { other - length };
            self.list.swap(at, from + other);
        }
    }

    fn heap_sort(&mut self, from: usize, to: usize) {
        let length = to - from;
        for root in (0..=(length - 1) / 2).rev() {
            self.sift(from, root, length);
        }
        for last in (0..length).rev() {
            self.list.swap(from, from + last);
            self.sift(from, 0, last);
        }
    }

    /// Moves `root` down to its position in the heap of `length` elements that begins at `from`.
    fn sift(&mut self, from: usize, mut root: usize, length: usize) {
        while 2 * root + 1 < length {
            let mut child = 2 * root + 1;
            if child + 1 < length && self.less(from + child, from + child + 1) {
                child += 1;
            }
            if !self.less(from + root, from + child) {
                return;
            }
            self.list.swap(from + root, from + child);
            root = child;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sorts permissions with these keys, and returns their original indexes in sorted order.
    fn order(keys: &[u32]) -> Vec<i32> {
        let numbered = keys.iter().zip(0..).map(|(key, position)| Permission {
            perm_type: position,
            key: key.to_be_bytes().to_vec().into(),
            range_end: "".into(),
        });
        let mut list: Vec<Permission> = numbered.collect();
        sort(&mut list);
        assert!(list.is_sorted_by_key(|own| own.key.clone()), "{keys:?}");
        let mut positions: Vec<i32> = list.iter().map(|permission| permission.perm_type).collect();
        let sorted = positions.clone();
        positions.sort_unstable();
        assert!(
            positions.into_iter().eq(0..keys.len() as i32),
            "{keys:?}: sorting keeps every element"
        );
        sorted
    }

    #[test]
    fn sorts_all_input_patterns_and_lengths() {
        let mut random = 1_u64;
        for length in 0..300_u32 {
            for kind in 0..6 {
                let keys = (0..length).map(|at| match kind {
                    0 => at,
                    1 => length - at,
                    2 => at % 7,
                    3 => at ^ 5,
                    4 => at.min(length - at),
                    _ => {
                        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                        (random >> 33) as u32 % (length / 3 + 1)
                    }
                });
                order(&keys.collect::<Vec<_>>());
            }
        }
    }

    #[test]
    fn sort_is_stable_only_up_to_twelve_elements() {
        assert_eq!(order(&[1; 12]), (0..12).collect::<Vec<_>>());
        let mut keys = vec![2; 13];
        keys[12] = 1;
        let moved = order(&keys);
        assert_eq!(moved[0], 12);
        assert!(!moved[1..].is_sorted(), "{moved:?}");
    }
}
