//! The ID of a member, as a type that cannot be confused with a term, an index or a cluster ID.
//!
//! Raft and the API use 0 for "no member", which is `Option<MemberId>` here. Messages, files and the replicated
//! membership keep `u64`, because they can contain 0 and must then behave as in etcd.

use std::fmt;
use std::num::NonZeroU64;

/// The ID of a member. It is never 0, and is ordered like its number.
///
/// It does not implement `Display`, because etcd prints IDs in hexadecimal in some places and in decimal in others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(NonZeroU64);

impl MemberId {
    /// Converts an ID from raft, a message or a file. Returns `None` for 0.
    pub fn new(id: u64) -> Option<Self> {
        NonZeroU64::new(id).map(Self)
    }

    /// Returns the ID as a number.
    pub const fn get(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Debug for MemberId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, out)
    }
}

impl fmt::LowerHex for MemberId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::LowerHex::fmt(&self.0, out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_means_no_member() {
        assert_eq!(MemberId::new(0), None);
        assert_eq!(MemberId::new(u64::MAX).map(MemberId::get), Some(u64::MAX));
    }

    #[test]
    fn member_id_is_formatted_like_its_number() {
        let id = MemberId::new(0x1f).expect("the ID is not 0");
        assert_eq!(format!("{id:x} {id:04x} {id:?}"), "1f 001f 31");
    }
}
