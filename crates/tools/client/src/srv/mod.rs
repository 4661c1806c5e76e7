//! Finds the members of a cluster, and their client URLs, by the SRV records of a domain.

pub mod clients;
pub mod dns;
