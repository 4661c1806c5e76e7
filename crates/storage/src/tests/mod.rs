//! Small tests of single decisions, with exact results. The directory `tests` of the crate has the random workloads.

mod backlog;
mod commits;
mod copies;
mod disk;
mod failures;
mod files;
mod free_pages;
mod index;
mod margin;
mod packing;
mod pages;
mod races;
mod records;
mod replace;
mod sizes;
mod walks;
