//! Detects whether a terminal has a window.

use std::os::fd::AsFd;

use rustix::termios::tcgetwinsize;

/// Whether a window shows this terminal. Without a window, a terminal has no size.
pub fn has_window(terminal: impl AsFd) -> bool {
    tcgetwinsize(terminal).is_ok_and(|size| size.ws_row > 0 && size.ws_col > 0)
}
