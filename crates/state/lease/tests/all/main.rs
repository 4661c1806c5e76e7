//! The integration tests that can share a process. One test binary builds faster than many.

mod lessor;
mod model;
