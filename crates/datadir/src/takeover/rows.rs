//! Validates the non-key rows of a store before startup depends on them.

use bytes::Bytes;
use etched_cluster::state::Cluster;
use etched_lease::Lessor;
use etched_storage::Table;

use crate::load::{OFFLINE_LEASE_OPTIONS, compact_rows};
use crate::takeover::error::TakeOverError;

/// Reads all non-key rows that startup reads, so that they cannot make a later startup fail.
pub fn check_rows<E>(
    rows: impl Fn(Table) -> Result<Vec<(Bytes, Bytes)>, E>,
) -> Result<(), TakeOverError>
where
    TakeOverError: From<E>,
{
    let wrong = |error: &dyn std::fmt::Display| TakeOverError::Rows(error.to_string());
    Cluster::restore(|table| rows(table).map_err(TakeOverError::from))?;
    compact_rows(&rows(Table::Meta)?).map_err(|error| wrong(&error))?;
    let auth = rows(Table::Auth)?;
    let users = rows(Table::AuthUsers)?;
    let roles = rows(Table::AuthRoles)?;
    etched_auth_store::Store::restore(auth, users, roles).map_err(|error| wrong(&error))?;
    Lessor::restore(OFFLINE_LEASE_OPTIONS, rows(Table::Lease)?).map_err(|error| wrong(&error))?;
    Ok(())
}
