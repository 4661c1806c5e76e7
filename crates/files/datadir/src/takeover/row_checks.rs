//! Validates a database's rows other than key-value records, such as members, leases and users, before startup depends
//! on them.

use bytes::Bytes;
use etched_cluster::state::Cluster;
use etched_lease::Lessor;
use etched_storage::Table;

use crate::load::{OFFLINE_LEASE_OPTIONS, compact_rows};
use crate::takeover::error::TakeOverError;

/// Parses all rows that startup reads, apart from key-value records, so that a malformed row cannot make a later
/// startup fail.
pub fn check_rows<E>(
    rows: impl Fn(Table) -> Result<Vec<(Bytes, Bytes)>, E>,
) -> Result<(), TakeOverError>
where
    TakeOverError: From<E>,
{
    let rows_error = |error: &dyn std::fmt::Display| TakeOverError::Rows(error.to_string());
    Cluster::restore(|table| rows(table).map_err(TakeOverError::from))?;
    compact_rows(&rows(Table::Meta)?).map_err(|error| rows_error(&error))?;
    let auth = rows(Table::Auth)?;
    let users = rows(Table::AuthUsers)?;
    let roles = rows(Table::AuthRoles)?;
    etched_permissions::Store::restore(auth, users, roles).map_err(|error| rows_error(&error))?;
    Lessor::restore(OFFLINE_LEASE_OPTIONS, rows(Table::Lease)?)
        .map_err(|error| rows_error(&error))?;
    Ok(())
}
