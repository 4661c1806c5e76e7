//! The output of a command that can print millions of lines, with a line of progress below it on a terminal.

use std::io::{self, BufWriter, ErrorKind, IsTerminal as _, Stdout, Write, stderr, stdout};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use etched_command_line::cobra::ParsedArguments;
use etched_command_line::flags;
use etched_command_line::go_values::io_reason;
use etched_keys::Rows;
use futures_util::StreamExt as _;

use crate::output::Format;
use crate::{Failure, progress, sanitize};

/// How often the progress is drawn. Shorter work shows none.
const TICK: Duration = Duration::from_millis(250);
const BUFFER_BYTES: usize = 64 << 10;
/// Erases the terminal's line from the cursor on.
const ERASE: &str = "\x1b[K";

flags! {
    pub(crate) SHOW_SECRETS = "show-secrets", bool, "",
        "Print the data of Kubernetes Secrets, which is masked by default";
}

pub(crate) struct Report {
    pub(crate) is_json: bool,
    pub(super) shows_secrets: bool,
    is_terminal: bool,
    state: Mutex<State>,
}

struct State {
    out: BufWriter<Stdout>,
    /// The first error of standard output, after which nothing is printed.
    failure: Option<io::Error>,
    /// The current step, with its completed and total work.
    step: (&'static str, u64, u64),
    is_progress_drawn: bool,
}

impl Report {
    /// Runs a command. It fails if its output could not be written, unless the reader has closed the pipe.
    pub(crate) fn run(
        args: &ParsedArguments,
        command: impl FnOnce(&Self) -> Result<(), Failure>,
    ) -> Result<String, Failure> {
        let out = BufWriter::with_capacity(BUFFER_BYTES, stdout());
        let state = State { out, failure: None, step: ("reading", 0, 0), is_progress_drawn: false };
        let report = &Self {
            is_json: Format::simple_or_json(args)? == Format::Json,
            shows_secrets: args.get(&SHOW_SECRETS),
            is_terminal: stdout().is_terminal(),
            state: Mutex::new(state),
        };
        let result = std::thread::scope(|scope| {
            let (_running, ended) = channel::<()>();
            if stderr().is_terminal() {
                scope.spawn(move || report.draw_progress(&ended));
            }
            command(report)
        });
        report.flush();
        match report.state().failure.take() {
            Some(error) if result.is_ok() && error.kind() != ErrorKind::BrokenPipe => {
                Err(Failure::Failed(format!("cannot write the output: {}", io_reason(&error))))
            }
            _ => result.map(|()| String::new()),
        }
    }

    /// Prints whole lines. Returns whether anybody still reads them.
    pub(crate) fn print(&self, text: &str) -> bool {
        let mut state = self.state();
        if state.failure.is_none() {
            state.failure = self.write_to(&mut state, sanitize::lines(text).as_bytes()).err();
        }
        state.failure.is_none()
    }

    /// Prints a line of a summary, which JSON output omits.
    pub(crate) fn summary(&self, line: &str) {
        if !self.is_json {
            self.print(&format!("{line}\n"));
        }
    }

    /// Prints a line on standard error.
    pub(crate) fn note(&self, line: &str) {
        self.flush();
        // A closed pipe must not stop a restore half way.
        let _ = writeln!(stderr(), "{}", sanitize::line(line));
    }

    pub(crate) fn flush(&self) {
        let mut state = self.state();
        state.erase_progress();
        if state.failure.is_none() {
            state.failure = state.out.flush().err();
        }
    }

    /// Sets the progress. A `total` of 0 means unknown.
    pub(crate) fn progress(&self, step: &'static str, done: u64, total: u64) {
        self.state().step = (step, done, total);
    }

    /// Reports the reading of `rows` as progress.
    pub(crate) fn counted<'a>(
        &'a self,
        step: &'static str,
        rows: Rows<'a>,
        total: u64,
    ) -> Rows<'a> {
        let mut done = 0;
        let count = move |_: &_| {
            done += 1;
            self.progress(step, done, total);
        };
        rows.inspect(count).boxed_local()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_to(&self, state: &mut State, bytes: &[u8]) -> io::Result<()> {
        if !self.is_terminal {
            return state.out.write_all(bytes);
        }
        state.erase_progress();
        state.out.write_all(bytes)?;
        state.out.flush()
    }

    fn draw_progress(&self, ended: &Receiver<()>) {
        let started_at = Instant::now();
        while ended.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
            let mut state = self.state();
            let (step, done, total) = state.step;
            let bar = progress::bar((done, total), started_at.elapsed());
            let count = if total == 0 && done > 0 { format!(" {done}") } else { String::new() };
            // The cursor returns to the start, so that any other message replaces this line.
            progress::draw(&format!("{bar}, {step}{count}{ERASE}\r"));
            state.is_progress_drawn = true;
        }
    }
}

/// Standard output without escaping, for text that has no control characters.
impl Write for &Report {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_to(&mut self.state(), bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.state().out.flush()
    }
}

impl State {
    fn erase_progress(&mut self) {
        if std::mem::take(&mut self.is_progress_drawn) {
            progress::draw(ERASE);
        }
    }
}
