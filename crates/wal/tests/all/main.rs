//! The integration tests of this crate that can share a process. One program builds faster than many.

mod faults;
mod files;
mod real_disk;
mod records;
