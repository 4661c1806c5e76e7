//! Tests individual repair decisions. One member is real, and the test scripts the responses of its peers.
//!
//! The disk and the clock are simulated. Repairs of whole clusters are tested in `crates/development/sim`.

mod captured_log;
mod fake_peers;
mod files;
mod full_disk;
mod hash_checks;
mod joining;
mod monitoring;
mod repair_requests;
mod running;
mod standby;
mod stopped;
mod surveys;
