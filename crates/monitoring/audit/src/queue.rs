//! Queues lines without blocking, and writes them on a dedicated thread.
//!
//! The thread batches lines for [`LINGER`], so a request makes no system call. A line is dropped if the queue is full
//! or the output fails. Once the output recovers, a line reports how many were dropped.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::line::{FieldValue, Line};

/// Maximum size of the queue in bytes. Further lines are dropped. The batch that is being written is not counted, and
/// can be equally large.
pub(crate) const WAITING_BYTES_MAX: usize = 8 << 20;
/// How long to collect further lines before writing a batch.
const LINGER: Duration = Duration::from_millis(100);
/// Once this many bytes are queued, the thread writes them without further delay.
const BATCH_BYTES: usize = 256 << 10;
/// Maximum size of one write, unless a single line is longer. Files are rotated only between writes.
const WRITE_BYTES: usize = 64 << 10;
/// How long shutdown waits for the output.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before retrying the report of dropped lines after the output fails.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Line counts since startup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of lines written to the output.
    pub written: u64,
    /// Number of lines dropped.
    pub dropped: u64,
}

#[derive(Default)]
struct State {
    waiting: String,
    counts: Counts,
    /// Dropped lines that have been reported in the log.
    reported: u64,
    is_writing: bool,
    is_flushing: bool,
    is_closed: bool,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    has_work: Condvar,
    is_idle: Condvar,
}

/// Handle to the writer thread, which exits when this is dropped.
pub(crate) struct Queue(Arc<Shared>);

impl Queue {
    pub(crate) fn start(member: String, output: Box<dyn Write + Send>) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let mut writer = Writer { member, output, has_failed: false };
        let thread_shared = Arc::clone(&shared);
        std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || writer.run(&thread_shared))?;
        Ok(Self(shared))
    }

    pub(crate) fn push(&self, line: &str) {
        let mut state = self.0.state.lock();
        let before = state.waiting.len();
        if before + line.len() > WAITING_BYTES_MAX {
            state.counts.dropped += 1;
        } else {
            state.waiting.push_str(line);
        }
        if before == 0 || (before < BATCH_BYTES && state.waiting.len() >= BATCH_BYTES) {
            self.0.has_work.notify_one();
        }
    }

    pub(crate) fn flush(&self) {
        let mut state = self.0.state.lock();
        state.is_flushing = true;
        self.0.has_work.notify_one();
        let is_busy = |state: &mut State| state.is_writing || !state.waiting.is_empty();
        self.0.is_idle.wait_while_for(&mut state, is_busy, FLUSH_TIMEOUT);
        state.is_flushing = false;
    }

    pub(crate) fn counts(&self) -> Counts {
        self.0.state.lock().counts
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.0.state.lock().is_closed = true;
        self.0.has_work.notify_one();
    }
}

struct Writer {
    member: String,
    output: Box<dyn Write + Send>,
    /// Whether the last write failed, possibly leaving a partial line.
    has_failed: bool,
}

impl Writer {
    fn run(&mut self, shared: &Shared) {
        let mut state = shared.state.lock();
        let mut batch = String::new();
        loop {
            if state.counts.dropped == state.reported {
                let is_empty = |state: &mut State| {
                    let all_reported = state.counts.dropped == state.reported;
                    state.waiting.is_empty() && all_reported && !state.is_closed
                };
                shared.has_work.wait_while(&mut state, is_empty);
            }
            let may_wait = |state: &mut State| {
                let is_urgent = state.is_flushing && !state.waiting.is_empty();
                state.waiting.len() < BATCH_BYTES && !is_urgent && !state.is_closed
            };
            let linger = if self.has_failed { RETRY_INTERVAL } else { LINGER };
            shared.has_work.wait_while_for(&mut state, may_wait, linger);
            std::mem::swap(&mut state.waiting, &mut batch);
            let unreported = state.counts.dropped - state.reported;
            let is_last = state.is_closed;
            state.is_writing = true;
            let (counts, is_reported) = MutexGuard::unlocked(&mut state, || {
                (self.write_lines(&batch), unreported > 0 && self.report(unreported))
            });
            state.counts.written += counts.written;
            state.counts.dropped += counts.dropped;
            state.reported += if is_reported { unreported } else { 0 };
            state.is_writing = false;
            shared.is_idle.notify_all();
            if is_last {
                return;
            }
            batch.clear();
            batch.shrink_to(2 * BATCH_BYTES);
        }
    }

    fn write_lines(&mut self, lines: &str) -> Counts {
        let mut rest = lines.as_bytes();
        let mut counts = Counts::default();
        while !rest.is_empty() {
            let min_end = rest.len().min(WRITE_BYTES) - 1;
            let end = rest[min_end..].iter().position(|byte| *byte == b'\n');
            let (chunk, after) = rest.split_at(end.map_or(rest.len(), |end| min_end + end + 1));
            let count = chunk.iter().filter(|byte| **byte == b'\n').count() as u64;
            *(if self.write(chunk) { &mut counts.written } else { &mut counts.dropped }) += count;
            rest = after;
        }
        counts
    }

    fn report(&mut self, dropped: u64) -> bool {
        let mut line = Line::new(&self.member);
        line.text("call", "LinesDropped");
        line.field("dropped", &FieldValue::Number(dropped.cast_signed()));
        self.write(line.finish().as_bytes())
    }

    fn write(&mut self, lines: &[u8]) -> bool {
        let start: &[u8] = if self.has_failed { b"\n" } else { b"" };
        let written = self.output.write_all(start).and_then(|()| self.output.write_all(lines));
        self.has_failed = written.and_then(|()| self.output.flush()).is_err();
        !self.has_failed
    }
}
