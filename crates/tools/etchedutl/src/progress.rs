//! A progress bar on standard error, shown only on a terminal.
//!
//! The `indicatif` crate is not used because it would replace only the formatting code. Operations must track their
//! progress anyway, for callers that show no bar.

use std::io::{IsTerminal as _, Write as _, stderr};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use etched_datadir::progress::Progress;

/// How often the bar is drawn.
const TICK: Duration = Duration::from_millis(100);
/// The width of the bar in characters.
const WIDTH: u64 = 30;

/// Runs `work`, and shows its progress.
pub(crate) fn with_progress_bar<T>(work: impl FnOnce(&Arc<Progress>) -> T) -> T {
    let progress = Arc::new(Progress::default());
    if !stderr().is_terminal() {
        return work(&progress);
    }
    let (stop_sender, stop_receiver) = channel::<()>();
    std::thread::scope(|scope| {
        let started_at = Instant::now();
        let shared = &progress;
        scope.spawn(move || {
            loop {
                draw(&bar(shared.now(), started_at.elapsed()));
                if stop_receiver.recv_timeout(TICK) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
            draw(&bar(shared.now(), started_at.elapsed()));
            draw("\n");
        });
        let result = work(&progress);
        drop(stop_sender);
        result
    })
}

/// Writes to stderr, and ignores errors.
pub(crate) fn draw(text: &str) {
    let _ = stderr().write_all(text.as_bytes());
}

pub(crate) fn bar((done, total): (u64, u64), elapsed: Duration) -> String {
    let seconds = elapsed.as_secs();
    if total == 0 {
        return format!("\r{seconds} s");
    }
    let part =
        |scale: u64| (u128::from(done.min(total)) * u128::from(scale) / u128::from(total)) as usize;
    let full = "#".repeat(part(WIDTH));
    let percent = part(100);
    format!("\r[{full:-<width$}] {percent:3} %, {seconds} s", width = WIDTH as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_bar_fills_proportionally() {
        let second = Duration::from_secs(1);
        assert_eq!(bar((0, 0), second), "\r1 s");
        assert_eq!(bar((0, 7), second), format!("\r[{}]   0 %, 1 s", "-".repeat(30)));
        let half = format!("\r[{}{}]  50 %, 1 s", "#".repeat(15), "-".repeat(15));
        assert_eq!(bar((u64::MAX / 2 + 1, u64::MAX), second), half);
        assert_eq!(bar((9, 7), second), format!("\r[{}] 100 %, 1 s", "#".repeat(30)));
    }
}
