//! Measures how long the machine keeps a process from running or from syncing, so that a failure can be judged by it.

use std::fmt;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

/// The time between two samples. A stall that is longer shows in one of them.
const INTERVAL: Duration = Duration::from_millis(250);

/// The longest delays.
#[derive(Debug, Default)]
pub(super) struct Stalls {
    timer: Duration,
    /// None if the probe has no file.
    sync: Option<Duration>,
}

/// Runs `work`, and samples the machine until it returns.
pub(super) fn during<T>(work: impl FnOnce() -> T) -> (T, Stalls) {
    let (running, ended) = mpsc::channel();
    let sampler = std::thread::spawn(move || sample(&ended));
    let result = work();
    drop(running);
    (result, sampler.join().expect("the sampler does not panic"))
}

fn sample(ended: &Receiver<()>) -> Stalls {
    // The servers under test have their data on the same volume.
    let name = format!("etched-stalls-{}-{:?}", std::process::id(), std::thread::current().id());
    let path = std::env::temp_dir().join(name);
    let file = File::create_new(&path).inspect(|_| drop(std::fs::remove_file(&path))).ok();
    let mut stalls = Stalls::default();
    loop {
        let began = Instant::now();
        let synced = file
            .as_ref()
            .and_then(|file| file.write_all_at(b"x", 0).and_then(|()| file.sync_data()).ok());
        stalls.sync = stalls.sync.max(synced.map(|()| began.elapsed()));
        let due = Instant::now() + INTERVAL;
        if ended.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return stalls;
        }
        stalls.timer = stalls.timer.max(due.elapsed());
    }
}

impl fmt::Display for Stalls {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "a timer was {} ms late", self.timer.as_millis())?;
        self.sync.map_or(Ok(()), |sync| write!(out, ", and a sync took {} ms", sync.as_millis()))
    }
}
