//! Detects whether a terminal has a window.

use std::os::fd::AsFd;

use rustix::termios::tcgetwinsize;

/// Returns whether this terminal is displayed in a window, which is the case if it has a size.
pub fn has_window(terminal: impl AsFd) -> bool {
    tcgetwinsize(terminal).is_ok_and(|size| size.ws_row > 0 && size.ws_col > 0)
}
