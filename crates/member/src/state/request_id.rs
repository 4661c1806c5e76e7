//! Ids of requests, leases and membership changes.

use std::sync::atomic::{AtomicU64, Ordering};

use etched_proto::MemberId;

/// Generates cluster-wide unique ids for requests, leases and membership changes.
///
/// As in etcd, the top 16 bits come from the member id and the rest are a counter. etcd seeds the counter with the
/// start time, so ids can collide between two members that share those 16 bits, or between two runs of one member. A
/// client then receives the response to another request. This generator seeds the counter randomly.
#[derive(Debug)]
pub struct IdGenerator {
    prefix: u64,
    suffix: AtomicU64,
}

const SUFFIX_MASK: u64 = (1 << 48) - 1;

impl IdGenerator {
    /// `random` must be freshly generated for each start.
    pub fn new(member_id: MemberId, random: u64) -> Self {
        // Start in the lower half of the range, so that the counter does not wrap and the ids of one run keep
        // increasing.
        let suffix = random & (SUFFIX_MASK >> 1);
        Self { prefix: member_id.get() << 48, suffix: AtomicU64::new(suffix) }
    }

    pub fn next(&self) -> u64 {
        let suffix = self.suffix.fetch_add(1, Ordering::Relaxed) + 1;
        self.prefix | (suffix & SUFFIX_MASK)
    }

    /// Returns an id for a lease whose client did not choose one. The id is always positive.
    pub fn next_lease(&self) -> i64 {
        loop {
            let id = (self.next() & (i64::MAX as u64)) as i64;
            if id != 0 {
                return id;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_contain_the_member_id_and_increase() {
        let ids = IdGenerator::new(MemberId::new(0x5865_9dda_2540_5e42).unwrap(), u64::MAX - 1);
        assert_eq!([ids.next(), ids.next()], [0x5e42_7fff_ffff_ffff, 0x5e42_8000_0000_0000]);
    }

    #[test]
    fn lease_ids_are_positive() {
        let ids = IdGenerator::new(MemberId::new(u64::MAX).unwrap(), 1);
        assert!(ids.next_lease() > 0);
    }
}
