//! Small tests of single decisions, with exact results. The folder `tests` of the crate has the random workloads.

mod backlog;
mod copies;
mod disk;
mod files;
mod free_pages;
mod index;
mod pages;
mod records;
mod sizes;
