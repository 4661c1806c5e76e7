//! A listing of all leases.
//!
//! Copying the list takes one pass over the table. Sorting many leases takes far longer, so [`Listing::ids`] does that
//! later, without access to the lessor.

/// A snapshot of the existing leases.
#[derive(Debug, Clone)]
pub struct Listing {
    /// Expiry and id.
    leases: Vec<(u64, i64)>,
}

impl Listing {
    pub(crate) fn new(leases: impl Iterator<Item = (u64, i64)>) -> Self {
        Self { leases: leases.collect() }
    }

    /// Returns the number of leases.
    pub const fn count(&self) -> usize {
        self.leases.len()
    }

    /// Returns the lease ids, sorted by expiry and then by id. If the lessor was not primary, they are sorted by id
    /// only.
    pub fn ids(mut self) -> Vec<i64> {
        self.leases.sort_unstable();
        self.leases.into_iter().map(|(_, id)| id).collect()
    }
}
