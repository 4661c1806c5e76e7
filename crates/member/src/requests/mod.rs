//! Requests that need more than one proposal or read: renewals of leases, and changes of the members.

pub mod leader;
pub mod leases;
pub mod member_changes;
