//! The server, for `cargo serve`. Cargo builds examples with the same features as tests, so this example and the tests
//! share one build.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    etched::command::main()
}
