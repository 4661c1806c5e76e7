//! Unit tests of individual decisions, with exact results. The randomised workloads are in the crate's `tests`
//! directory.

mod backlog;
mod commits;
mod defragment;
mod disk;
mod failures;
mod files;
mod free_pages;
mod index;
mod margin;
mod pages;
mod positions;
mod races;
mod records;
mod replace;
mod sizes;
mod tree_walks;
