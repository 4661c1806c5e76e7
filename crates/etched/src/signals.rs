//! Ignores the signals that etcd ignores.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use signal_hook::consts::{SIGALRM, SIGIO, SIGUSR1, SIGUSR2, SIGVTALRM, SIGXCPU, SIGXFSZ};
use tracing::warn;

/// The number of `SIGPWR` on Linux, which `signal_hook` does not define.
const SIGPWR: i32 = 30;

/// Go's runtime ignores these signals by default. Without a handler, they would terminate the process.
const IGNORED: [i32; 8] = [SIGUSR1, SIGUSR2, SIGALRM, SIGVTALRM, SIGIO, SIGPWR, SIGXCPU, SIGXFSZ];

/// Installs handlers that ignore these signals.
pub(crate) fn ignore() {
    let received = Arc::new(AtomicBool::new(false));
    for signal in IGNORED {
        if let Err(error) = signal_hook::flag::register(signal, Arc::clone(&received)) {
            warn!(signal, error = %error, "a signal cannot be ignored");
        }
    }
}
