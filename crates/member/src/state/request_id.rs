//! Ids of requests, leases and membership changes.

use std::sync::atomic::{AtomicU64, Ordering};

/// Makes ids of requests, leases and configuration changes that no other member makes.
///
/// Bits 63..48 are the member's, 47..8 the milliseconds of the start, 7..0 a counter; each call adds 1
/// to the low 48 bits, so the counter runs into the time part and stays unique across restarts.
#[derive(Debug)]
pub struct IdGenerator {
    prefix: u64,
    suffix: AtomicU64,
}

const SUFFIX_MASK: u64 = (1 << 48) - 1;

impl IdGenerator {
    /// `unix_millis` is the time of the start.
    pub fn new(member_id: u64, unix_millis: u64) -> Self {
        let suffix = (unix_millis & ((1 << 40) - 1)) << 8;
        Self { prefix: member_id << 48, suffix: AtomicU64::new(suffix) }
    }

    pub fn next(&self) -> u64 {
        let suffix = self.suffix.fetch_add(1, Ordering::Relaxed) + 1;
        self.prefix | (suffix & SUFFIX_MASK)
    }

    /// An id for a lease, if its client gave none. It is never 0 or negative.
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
    fn the_first_id_is_the_start_time_plus_one() {
        // Seen on etcd 3.7.1: member 58659dda25405e42, started at ms ..a2060ccb6f.
        let ids = IdGenerator::new(0x5865_9dda_2540_5e42, 0x01a2_060c_cb6f);
        assert_eq!(ids.next(), 0x5e42_a206_0ccb_6f01);
        assert_eq!(ids.next(), 0x5e42_a206_0ccb_6f02);
    }

    #[test]
    fn a_lease_id_is_positive() {
        let ids = IdGenerator::new(u64::MAX, 1);
        assert!(ids.next_lease() > 0);
    }
}
