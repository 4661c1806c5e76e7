//! The upkeep that an operator does for etcd: a member does it itself.
//!
//! | module | job |
//! | --- | --- |
//! | `alarm` | disarms NOSPACE when there is space again, or when its member is removed |
//! | `shrink` | defragments a file that is mostly unused |
//! | `history` | warns of a store that nobody compacts, and with a gate compacts it near the quota |
//! | `index` | saves the key index of a large store, for a fast start |
//! | `check` | reads the whole file to find damage |
//!
//! Each job decides from times and sizes that it is given. It changes replicated state only by etcd's ordinary entries.

mod alarm;
mod check;
mod history;
pub(crate) mod index;
mod shrink;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::state::member::MemberState;

/// Time between two looks of a job at the member.
const TICK: Duration = Duration::from_millis(500);

/// Runs all jobs, from the time at which the member serves until the server stops.
pub async fn run(shared: Arc<MemberState>, mut stop: watch::Receiver<bool>) {
    let jobs = async {
        // The member has applied its log by then.
        let _ = shared.lifecycle.published.subscribe().wait_for(|published| *published).await;
        tokio::join!(
            alarm::run(&shared),
            shrink::run(&shared),
            history::run(&shared),
            index::run(&shared),
            check::run(&shared)
        );
    };
    tokio::select! {
        () = jobs => {}
        _ = stop.wait_for(|stop| *stop) => {}
    }
}

/// Runs `work`, which may wait for the disk, on another thread. None if there is no thread for it.
async fn on_thread<T: Send + 'static>(
    shared: &Arc<MemberState>,
    work: impl FnOnce(&MemberState) -> T + Send + 'static,
) -> Option<T> {
    let (member, (sender, result)) = (Arc::clone(shared), tokio::sync::oneshot::channel());
    shared.lifecycle.threads.spawn("upkeep", move || drop(sender.send(work(&member)))).ok()?;
    result.await.ok()
}
