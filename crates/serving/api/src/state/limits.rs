//! Limits for the replicated state that each member keeps in memory: leases, users and roles, alarms and tokens.
//!
//! Apply accepts everything, as in etcd, so the limits are checked before a request is proposed. Requests in flight and
//! members with more memory can therefore exceed them. Nothing that removes state is ever refused.

use etched_member::state::member::MemberState;
use tonic::Status;

/// The memory of a lease, including the spare room of its tables.
const LEASE_BYTES: usize = 256;
/// A connection that has asked for fewer leases than this may use the last eighth of the limit.
const FEW_LEASES: u32 = 64;
/// The memory of a simple token.
const TOKEN_BYTES: usize = 200;
/// Clients cannot raise further alarms while this many are active. Members raise their own regardless.
const ALARMS_MAX: usize = 1024;

/// Returns a part of the memory that the process may use.
fn hard_limit_part(member: &MemberState, divisor: usize) -> usize {
    member.raft.budgets.hard_limit.map_or(usize::MAX, |limit| limit / divisor)
}

/// Checks that one more lease fits. `asked_before` is the number of grants that the client's connection has asked for.
pub(crate) fn check_leases(member: &MemberState, asked_before: u32) -> Result<(), Status> {
    let max = hard_limit_part(member, 2) / LEASE_BYTES;
    let allowed = if asked_before < FEW_LEASES { max } else { max - max / 8 };
    if member.leases.lessor().lease_count() < allowed {
        return Ok(());
    }
    Err(Status::resource_exhausted(format!(
        "etched: too many leases for the server's limit of {max}"
    )))
}

/// Checks that users and roles may grow by a request of `bytes`.
pub(crate) fn check_users(member: &MemberState, bytes: usize) -> Result<(), Status> {
    // Each change copies a whole role several times on its way to the database.
    let max = hard_limit_part(member, 16);
    if member.auth.users().memory_bytes() + bytes <= max {
        return Ok(());
    }
    Err(Status::resource_exhausted(format!(
        "etched: too many users, roles and permissions for the server's budget of {max} bytes"
    )))
}

/// Checks that a client may raise one more alarm.
pub(crate) fn check_alarms(member: &MemberState) -> Result<(), Status> {
    if member.cluster.read().alarms.len() < ALARMS_MAX {
        return Ok(());
    }
    Err(Status::resource_exhausted(format!(
        "etched: too many alarms for the server's limit of {ALARMS_MAX}"
    )))
}

/// Returns the number of simple tokens beyond which a login evicts others.
pub(super) fn tokens_max(member: &MemberState) -> usize {
    hard_limit_part(member, 4) / TOKEN_BYTES
}
