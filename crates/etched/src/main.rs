//! The etched server.

use std::process::ExitCode;

// Requests allocate and free many small pieces, often on one thread for another.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    etched_server::disable_huge_pages();
    let arguments: Vec<String> =
        std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    etched::texts::run(&arguments).unwrap_or_else(etched::command::main)
}
