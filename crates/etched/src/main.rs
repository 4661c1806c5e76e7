//! The etched server.

use std::process::ExitCode;

// Requests make many small allocations, which are often freed on another thread.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    etched::command::main()
}
