//! Failpoints are named points in the code at which a test can kill or delay the server. They have the same names as
//! etcd's failpoints and are set in the same way as with gofail, so etcd's robustness suite runs on etched unchanged.
//!
//! ```text
//! GOFAIL_FAILPOINTS, or a PUT to GOFAIL_HTTP ──terms──> Registry <──hit── the server's code
//! ```
//! Failpoints exist only in a build with `cargo build -p etched --features failpoints`. In other builds, the functions
//! in this file are no-ops, and the environment variables have no effect.
//!
//! The `fail` crate is not used, because etcd's suite needs gofail's term syntax and HTTP interface.

mod http;
mod names;
mod registry;
mod terms;

use std::net::TcpListener;
use std::time::Duration;

pub use names::Failpoint;
use registry::Registry;
use terms::Action;

const IS_ENABLED: bool = cfg!(feature = "enabled");

/// The exit code of a Go program that panics.
const PANIC_EXIT_CODE: i32 = 2;

static REGISTRY: Registry = Registry::new();

/// Why the failpoints cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No failpoint has this name.
    #[error("failpoint {0:?} does not exist")]
    Unknown(String),
    /// No terms are set for the failpoint.
    #[error("failpoint {0:?} is disabled")]
    Disabled(String),
    /// The text is not in gofail's syntax, or contains an action that etched does not support.
    #[error("could not parse the terms {0:?}")]
    Terms(String),
    /// The address in `GOFAIL_HTTP` cannot be used.
    #[error("cannot serve failpoints at {address}: {source}")]
    Listen {
        /// The address.
        address: String,
        /// The operating system error.
        source: std::io::Error,
    },
}

/// Sets the failpoints listed in `GOFAIL_FAILPOINTS`, and serves the HTTP interface at the address in `GOFAIL_HTTP`
/// until the process exits.
///
/// # Errors
/// A variable has an invalid value.
pub fn start() -> Result<(), Error> {
    if !IS_ENABLED {
        return Ok(());
    }
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    if let Some(list) = variable("GOFAIL_FAILPOINTS") {
        REGISTRY.lock().set_all(&list)?;
    }
    let Some(address) = variable("GOFAIL_HTTP") else { return Ok(()) };
    let started = TcpListener::bind(&address).and_then(|listener| {
        let thread = std::thread::Builder::new().name("failpoints".to_owned());
        thread.spawn(move || http::serve(&listener, &REGISTRY))
    });
    started.map(drop).map_err(|source| Error::Listen { address, source })
}

/// Performs the action configured for this failpoint. The thread may sleep, or the process may exit.
#[inline]
pub fn hit(failpoint: Failpoint) {
    if let Some(time) = hit_without_sleeping(failpoint) {
        std::thread::sleep(time);
    }
}

/// Like [`hit`], but returns the sleep duration instead of sleeping. Use it on threads that also serve other clients.
#[inline]
#[must_use]
pub fn hit_without_sleeping(failpoint: Failpoint) -> Option<Duration> {
    if IS_ENABLED { evaluate(failpoint) } else { None }
}

fn evaluate(failpoint: Failpoint) -> Option<Duration> {
    // Hold the lock until the process exits, so that a request that sets a failpoint receives its whole response first.
    let mut settings = REGISTRY.lock();
    match settings.next_action(failpoint)? {
        Action::Off => {}
        Action::Print => eprintln!("failpoint print: {}", failpoint.name()),
        Action::Sleep(time) => return Some(time),
        Action::Panic => {
            // A Rust panic would run destructors, unlike a real crash.
            eprintln!("panic: failpoint panic: {}", failpoint.name());
            std::process::exit(PANIC_EXIT_CODE);
        }
    }
    None
}
