//! The integration tests of this crate that can share a process. One test binary builds faster than many.

mod builder;
mod public_items;
mod public_items_8e1ac7e8;
