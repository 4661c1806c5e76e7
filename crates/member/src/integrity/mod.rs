//! Compares the data of members, and helps those whose data are damaged.

pub mod corruption;
pub mod repair;
mod stray_leases;
