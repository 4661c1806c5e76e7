//! Supplies a second thread to `etched_mvcc`, which starts no threads itself.

use std::panic::resume_unwind;
use std::thread;

/// Calls `work` on this thread and on a temporary one. If no thread can be spawned, `work` runs only on this thread.
pub fn run_on_two_threads(work: &(dyn Fn() + Sync)) {
    thread::scope(|scope| {
        let helper =
            thread::Builder::new().name("mvcc-helper".to_owned()).spawn_scoped(scope, work);
        work();
        if let Ok(helper) = helper {
            helper.join().unwrap_or_else(|panic| resume_unwind(panic));
        }
    });
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[test]
    fn work_runs_once_on_the_caller_and_once_on_a_helper() {
        let threads = Mutex::new(Vec::new());
        run_on_two_threads(&|| threads.lock().unwrap().push(thread::current().id()));
        let threads = threads.into_inner().unwrap();
        assert!(matches!(threads[..], [first, second] if first != second), "{threads:?}");
        assert!(threads.contains(&thread::current().id()));
    }
}
