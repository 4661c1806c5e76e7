//! Tests individual repair decisions. One member is real, and the test scripts the responses of its peers.
//!
//! The disk and the clock are simulated. Repairs of whole clusters are tested in `crates/sim`.

mod comparing;
mod facts;
mod files;
mod full_disk;
mod helping;
mod lines;
mod monitoring;
mod others;
mod running;
mod standby;
mod stopped;
