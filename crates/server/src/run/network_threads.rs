//! Chooses a network thread for each connection, and starts further threads when the load needs them.
//!
//! The allocator retains memory for each thread that serves clients, which favours few threads. However, a connection
//! never moves between threads, so idle connections must be spread out before they get busy. The number of threads in
//! use therefore grows with the square root of the number of connections, and also when all threads are busy
//! (`docs/decisions/0180-threads-follow-the-load.md`).

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use etched_api::state::Frontend;
use etched_settings::Config;
use tokio::runtime::{Handle, RuntimeMetrics};
use tokio::sync::{mpsc, watch};

/// A thread counts as busy if it worked for this fraction of the last sampling interval.
const BUSY_FRACTION: f64 = 0.5;
/// At most one thread is used per `LIMIT_PER_THREAD` bytes of the memory limit, and per `DESCRIPTORS_PER_THREAD`
/// descriptors of the limit on open files.
const LIMIT_PER_THREAD: usize = 64 << 20;
const DESCRIPTORS_PER_THREAD: u64 = 64;

/// Returns the maximum number of network threads. The default is at most half of the cores, because the raft thread,
/// the flusher and the kernel need the rest.
pub(super) fn limit(config: &Config, memory_limit: Option<usize>) -> usize {
    let by_files =
        usize::try_from(etched_net::descriptors::open_files_limit() / DESCRIPTORS_PER_THREAD)
            .unwrap_or(usize::MAX);
    let by_memory = memory_limit.unwrap_or(usize::MAX) / LIMIT_PER_THREAD;
    config
        .network_threads
        .unwrap_or((etched_system::cores() / 2).min(by_files).min(by_memory))
        .max(1)
}

/// While this guard exists, its connection is included in the connection count of a thread.
pub(super) type ConnectionGuard = Arc<()>;

/// A network thread that serves connections of type `C`.
pub(super) struct NetworkThread<C> {
    /// Passes a connection to the thread without blocking.
    dispatch: Box<dyn Fn(C, ConnectionGuard)>,
    connections: ConnectionGuard,
    metrics: RuntimeMetrics,
    /// The time of the last sample, and the thread's total busy time at that point.
    sample: (Instant, Duration),
    is_busy: bool,
}

impl<C> NetworkThread<C> {
    pub(super) fn new(runtime: &Handle, dispatch: impl Fn(C, ConnectionGuard) + 'static) -> Self {
        let metrics = runtime.metrics();
        let sample = (Instant::now(), metrics.worker_total_busy_duration(0));
        Self {
            dispatch: Box::new(dispatch),
            connections: Arc::default(),
            metrics,
            sample,
            is_busy: false,
        }
    }

    fn take_sample(&mut self) {
        let now = Instant::now();
        let busy_time = self.metrics.worker_total_busy_duration(0);
        let (sampled_at, previous_busy_time) =
            std::mem::replace(&mut self.sample, (now, busy_time));
        self.is_busy = busy_time.saturating_sub(previous_busy_time)
            > (now - sampled_at).mul_f64(BUSY_FRACTION);
    }

    fn load(&self) -> Load {
        Load { is_busy: self.is_busy, connections: Arc::strong_count(&self.connections) - 1 }
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Load {
    is_busy: bool,
    connections: usize,
}

/// Returns the index of the thread for a new connection. That thread may not have been started yet.
fn choose(loads: &[Load], threads_max: usize) -> usize {
    let load = |number: usize| loads.get(number).copied().unwrap_or_default();
    let connections: usize = loads.iter().map(|load| load.connections).sum();
    let busy = loads.iter().filter(|load| load.is_busy).count();
    let in_use = (connections / 2).isqrt().max(2 * busy).clamp(1, threads_max);
    (0..in_use).min_by_key(|number| load(*number).connections).expect("one thread is in use")
}

/// Distributes connections to the threads until shutdown. Returns the threads that were started with `start`.
pub(super) async fn distribute<C>(
    frontend: &Frontend,
    first: NetworkThread<C>,
    threads_max: usize,
    start: impl Fn(usize) -> io::Result<(NetworkThread<C>, JoinHandle<()>)>,
    mut accepted: mpsc::UnboundedReceiver<C>,
    mut stopped: watch::Receiver<bool>,
) -> Vec<JoinHandle<()>> {
    let mut threads = vec![first];
    let mut started = Vec::new();
    let mut next_sample = frontend.latest().member.lifecycle.job_ticker().next_tick();
    loop {
        let connection = tokio::select! {
            Some(connection) = accepted.recv() => connection,
            () = tokio::time::sleep_until(next_sample), if threads_max > 1 => {
                threads.iter_mut().for_each(NetworkThread::take_sample);
                next_sample = frontend.latest().member.lifecycle.job_ticker().next_tick();
                continue;
            }
            _ = stopped.wait_for(|stop| *stop) => return started,
        };
        let loads: Vec<Load> = threads.iter().map(NetworkThread::load).collect();
        let mut number = choose(&loads, threads_max);
        if number == threads.len() {
            match start(number) {
                Ok((thread, handle)) => {
                    threads.push(thread);
                    started.push(handle);
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot start a further network thread");
                    number = choose(&loads, threads.len());
                }
            }
        }
        (threads[number].dispatch)(connection, Arc::clone(&threads[number].connections));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn threads_for(connections: usize, is_busy: bool) -> usize {
        let mut loads = vec![Load::default()];
        for _ in 0..connections {
            let number = choose(&loads, 32);
            if number == loads.len() {
                loads.push(Load::default());
            }
            loads[number] = Load { is_busy, connections: loads[number].connections + 1 };
        }
        loads.len()
    }

    #[test]
    fn busy_connections_use_more_threads_than_idle_ones() {
        assert_eq!([8, 10, 150, 5000].map(|count| threads_for(count, false)), [1, 2, 8, 32]);
        assert_eq!([8, 150].map(|count| threads_for(count, true)), [8, 32]);
    }

    #[test]
    fn new_connections_return_to_the_first_thread_after_load() {
        let mut loads = [Load::default(); 32];
        loads[0].connections = 3;
        assert_eq!(choose(&loads, 32), 0);
    }
}
