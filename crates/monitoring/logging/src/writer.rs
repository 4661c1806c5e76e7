//! Writes log lines on a dedicated thread, so that a blocked output cannot stall the server.
//!
//! ```text
//! event ──> line ──> queue ──> log writer's thread ──> every output
//!   └── the caller waits briefly for its line to be written
//! ```
//! An unread pipe or a hung disk can block this thread indefinitely. A caller waits at most [`WRITE_TIMEOUT`] for its
//! line. After one such timeout, callers stop waiting until the queue has drained. A line that would grow the queue
//! beyond [`QUEUED_BYTES_MAX`] is dropped, and the number of dropped lines is logged once the queue is empty.
//!
//! As long as the outputs keep up, each line has been written by the time the logging call returns. A fatal line
//! explains why the process exits, so its caller always waits, for at most [`FLUSH_TIMEOUT`].

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::Builder;
use std::time::Duration;

use tracing::Metadata;

use super::Level;
use super::output::Sink;

/// How long a caller waits for its line to be written.
const WRITE_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum time to wait for the queue to drain after a fatal line, or when the log is closed.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum total size of the queued lines.
const QUEUED_BYTES_MAX: usize = 4 << 20;

/// An encoded log line, with the level and metadata that the journal needs.
pub(super) struct Line {
    pub(super) level: Level,
    /// None for the warning about dropped lines.
    pub(super) metadata: Option<&'static Metadata<'static>>,
    pub(super) text: String,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Line>,
    bytes: usize,
    /// The numbers of lines that were enqueued and written.
    enqueued: u64,
    written: u64,
    /// An output is too slow, so callers do not wait for their lines.
    is_stalled: bool,
    /// Lines that were dropped since the last warning.
    lost: u64,
    is_closed: bool,
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

/// The handle through which lines are sent to the writer thread.
pub(super) struct Writer(Arc<Queue>);

impl Writer {
    /// Starts the writer thread. `report` builds the warning about dropped lines.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub(super) fn start(
        sinks: Vec<Sink>,
        report: impl Fn(u64) -> Line + Send + 'static,
    ) -> io::Result<Self> {
        let queue = Arc::new(Queue::default());
        let thread_queue = Arc::clone(&queue);
        let builder = Builder::new().name("log-writer".to_owned());
        builder.spawn(move || thread_queue.write_to(sinks, report))?;
        Ok(Self(queue))
    }

    /// Queues a line, and waits briefly for it to be written.
    pub(super) fn write(&self, line: Line) {
        let mut state = self.0.lock();
        let bytes = line.text.len();
        let level = line.level;
        if state.bytes + bytes > QUEUED_BYTES_MAX {
            state.lost += 1;
            return;
        }
        state.bytes += bytes;
        state.enqueued += 1;
        state.waiting.push_back(line);
        self.0.changed.notify_all();
        if level == Level::Fatal {
            drop(state);
            return self.flush();
        }
        if state.is_stalled {
            return;
        }
        let sequence = state.enqueued;
        let is_waiting = |state: &mut State| state.written < sequence && !state.is_stalled;
        let (mut state, waited) = self
            .0
            .changed
            .wait_timeout_while(state, WRITE_TIMEOUT, is_waiting)
            .unwrap_or_else(std::sync::PoisonError::into_inner);
        state.is_stalled |= waited.timed_out();
    }

    /// Waits until the queued lines are written, or for [`FLUSH_TIMEOUT`].
    fn flush(&self) {
        let is_waiting = |state: &mut State| state.written < state.enqueued;
        drop(self.0.changed.wait_timeout_while(self.0.lock(), FLUSH_TIMEOUT, is_waiting));
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.flush();
        self.0.lock().is_closed = true;
        self.0.changed.notify_all();
    }
}

impl Queue {
    fn write_to(&self, mut sinks: Vec<Sink>, report: impl Fn(u64) -> Line) {
        let mut state = self.lock();
        loop {
            let line = state.waiting.pop_front();
            let is_drop_report = line.is_none() && state.lost > 0;
            let Some(line) = line.or_else(|| is_drop_report.then(|| report(state.lost))) else {
                state.is_stalled = false;
                if state.is_closed {
                    return;
                }
                let waited = self.changed.wait(state);
                state = waited.unwrap_or_else(std::sync::PoisonError::into_inner);
                continue;
            };
            if is_drop_report {
                state.lost = 0;
            }
            drop(state);
            for sink in &mut sinks {
                sink.write(line.level, line.metadata, line.text.as_bytes());
            }
            state = self.lock();
            if !is_drop_report {
                state.bytes -= line.text.len();
                state.written += 1;
            }
            self.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::os::fd::AsRawFd as _;

    use super::*;
    use crate::{Output, OutputError};

    fn line(text: String) -> Line {
        Line { level: Level::Info, metadata: None, text }
    }

    fn to_pipe() -> Result<(Writer, io::PipeReader), OutputError> {
        let (reader, pipe) = io::pipe().expect("a pipe is created");
        let path = format!("/dev/fd/{}", pipe.as_raw_fd());
        let sink = Sink::open(&Output::File(path.into()), None)?;
        let report = |lost| line(format!("lost {lost}\n"));
        Ok((Writer::start(vec![sink], report).expect("the thread starts"), reader))
    }

    /// Without the queue the second line of 64 KiB would wait for the reader forever.
    #[test]
    fn blocked_output_drops_lines_instead_of_blocking_the_caller() {
        const LINES: usize = 200;
        let (writer, reader) = to_pipe().expect("the pipe opens as an output");
        let long = "x".repeat(64 << 10);
        for number in 0..LINES {
            writer.write(line(format!("{number} {long}\n")));
        }
        let mut lines = BufReader::new(reader).lines();
        let mut next = || {
            lines.next().expect("the writer keeps the pipe open").expect("the text is valid UTF-8")
        };
        for number in 0.. {
            let read = next();
            if let Some(lost) = read.strip_prefix("lost ") {
                assert_eq!(lost, (LINES - number).to_string());
                assert!(number * long.len() > QUEUED_BYTES_MAX / 2);
                break;
            }
            assert!(read.starts_with(&format!("{number} x")), "{}", &read[..9]);
        }
        writer.write(line("on\n".to_owned()));
        assert_eq!(next(), "on");
    }

    #[test]
    fn fatal_line_and_shutdown_wait_for_a_stalled_output() {
        for is_fatal in [true, false] {
            let (writer, mut reader) = to_pipe().expect("the pipe opens as an output");
            writer.write(line("x".repeat(2 << 20)));
            let queue = Arc::clone(&writer.0);
            assert!(queue.lock().is_stalled);
            std::thread::spawn(move || io::copy(&mut reader, &mut io::sink()));
            if is_fatal {
                writer.write(Line { level: Level::Fatal, ..line("the reason\n".to_owned()) });
            } else {
                drop(writer);
            }
            assert_eq!(queue.lock().bytes, 0);
        }
    }

    #[test]
    fn line_is_written_before_the_call_returns() {
        let directory = tempfile::tempdir().expect("a temporary directory is created");
        let path = directory.path().join("log");
        let sink = Sink::open(&Output::File(path.clone()), None).expect("the log file opens");
        let writer = Writer::start(vec![sink], |_| line(String::new())).expect("the thread starts");
        for number in 1..=100 {
            writer.write(line("line\n".to_owned()));
            let text = std::fs::read_to_string(&path).expect("the log file opens");
            assert_eq!(text.lines().count(), number);
        }
    }
}
