//! DNS lookups that the C library does not offer: SRV records for discovery, and all names of a peer's address.
//!
//! The hosts file, the resolver configuration and the name servers are used as in Go. Nothing is cached.

// Compile nothing on Windows, so that the build fails with the message from `etched-proto`.
#![cfg(not(windows))]

mod resolv_conf;
mod resolver;

pub use hickory_proto::rr::{RData, RecordType};
pub use resolv_conf::{Hosts, ResolvConf};
pub use resolver::{LookupError, lookup, lookup_address};
