//! Tests single decisions of repair. One member is real, and the test writes the responses of all others.
//!
//! The disk and the clock are simulated. Whole clusters repair themselves in `crates/sim`.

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
