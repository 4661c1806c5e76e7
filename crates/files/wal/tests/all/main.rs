//! The integration tests that can share a process. One test binary builds faster than many.

mod faults;
mod files;
mod real_disk;
mod records;
