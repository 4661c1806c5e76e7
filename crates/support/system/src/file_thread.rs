//! A value loaded from the file system, for threads that must not block on a hung mount.
//!
//! Even `stat` blocks for as long as a file server is unreachable. A separate thread therefore updates a copy of the
//! value while the caller waits for a limited time. An update that exceeds this time is called late. While a late
//! update is running, the previous value remains in use, and callers do not wait.

use std::sync::mpsc::{self, Receiver, SendError, Sender, TryRecvError};
use std::thread::JoinHandle;
use std::time::Duration;

/// An update counts as late after this many waits have timed out. Several short waits are used because, with a single
/// long wait, a pause of the whole process would be mistaken for a slow file system.
const WAITS_MAX: usize = 10;
/// Duration of one wait. All waits together are far shorter than the default election timeout.
const WAIT: Duration = Duration::from_millis(25);

type Job = Box<dyn FnOnce() + Send>;

/// A value, and the thread that updates it. The thread is started by the first update, and runs one job at a time.
#[derive(Debug)]
pub struct FileThread<T> {
    /// The result of the last update. When a late update finishes, it overwrites any changes that were made directly to
    /// this field in the meantime.
    pub value: T,
    /// Duration of one wait. Tests raise it to tolerate an overloaded machine.
    pub wait: Duration,
    name: &'static str,
    thread: Option<(Sender<Job>, JoinHandle<()>)>,
    pending_result: Option<Receiver<T>>,
}

impl<T: Clone + Send + 'static> FileThread<T> {
    /// `name` is the name of the thread, and appears in the log.
    pub fn new(name: &'static str, value: T) -> Self {
        Self { value, wait: WAIT, name, thread: None, pending_result: None }
    }

    /// Runs `work` on a copy of the value on the background thread, and waits up to a quarter of a second for the
    /// result. Does nothing while a late update is still running.
    pub fn update(&mut self, work: impl FnOnce(&mut T) + Send + 'static) -> &mut T {
        match self.pending_result.as_ref().map(Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => return &mut self.value,
            Some(Ok(value)) => self.value = value,
            Some(Err(TryRecvError::Disconnected)) | None => {}
        }
        let (sender, result) = mpsc::sync_channel(1);
        let mut copy = self.value.clone();
        self.run(Box::new(move || {
            work(&mut copy);
            // The owner may have been dropped.
            let _ = sender.send(copy);
        }));
        if let Some(value) = (0..WAITS_MAX).find_map(|_| result.recv_timeout(self.wait).ok()) {
            self.value = value;
            self.pending_result = None;
        } else if self.pending_result.replace(result).is_none() {
            tracing::warn!(
                reader = self.name,
                "a file system answers late; what was read before stays in use"
            );
        }
        &mut self.value
    }

    /// Sends `job` to the background thread. If that thread cannot be spawned, runs the job on the calling thread.
    fn run(&mut self, job: Job) {
        if self.thread.is_none() {
            let (jobs, queue) = mpsc::channel::<Job>();
            let builder = std::thread::Builder::new().name(self.name.to_owned());
            let started = builder.spawn(move || queue.into_iter().for_each(|job| job()));
            self.thread = started.ok().map(|thread| (jobs, thread));
        }
        match &self.thread {
            Some((jobs, _)) => jobs.send(job).unwrap_or_else(|SendError(job)| job()),
            None => job(),
        }
    }
}

impl<T> Drop for FileThread<T> {
    fn drop(&mut self) {
        if let Some((jobs, thread)) = self.thread.take() {
            drop(jobs);
            // Do not join the thread during a late update, which may never finish.
            if self.pending_result.is_none() {
                let _ = thread.join();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_value_is_used_until_a_slow_update_finishes() {
        let mut number = FileThread::new("test", 1_u32);
        number.wait = 8 * WAIT;
        let (release, released) = mpsc::channel::<u32>();
        assert_eq!(*number.update(move |number| *number += released.recv().unwrap()), 1);
        assert_eq!(*number.update(|number| *number += 100), 1);
        release.send(10).unwrap();
        while *number.update(|_| {}) == 1 {
            std::thread::yield_now();
        }
        assert_eq!(number.value, 11);
    }
}
