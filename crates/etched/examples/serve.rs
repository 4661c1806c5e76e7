//! The server, for `cargo serve`. Cargo builds an example with the features of the tests, so the two share one build.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    etched::command::main()
}
