//! Connects calls with the current run of the member, and holds them back while the member restarts on a snapshot.
//!
//! ```text
//! serving ──a snapshot is received──> restarting ──begin_run──> starting ──open──> serving
//!                                          └──────────end──────────┴──> waiting calls fail
//! ```
//! Invariant: only work without side effects is repeated on the next run. A proposal that the previous run has accepted
//! may be committed, so its call only waits for the next run to apply that entry.

use std::ops::Deref;
use std::sync::Arc;

use etched_apply::error::Error;
use etched_authentication::Credentials;
use etched_member::lifecycle::Phase;
use etched_member::state::member::MemberState;
use etched_net::grpc::Method;
use etched_permissions::Action;
use etched_proto::etcdserverpb::ResponseHeader;
use tokio::sync::watch;

use super::{Api, Certificates, Shared};

/// The handle that connections and streams hold.
pub struct Frontend {
    shared: Arc<Shared>,
    current: watch::Sender<Current>,
}

struct Current {
    api: Arc<Api>,
    /// Whether this run has begun to serve clients.
    is_open: bool,
    /// Whether no further run will serve clients.
    has_ended: bool,
}

impl Current {
    fn is_serving(&self) -> bool {
        self.is_open && !self.api.member.lifecycle.is_restarting()
    }
}

impl Deref for Frontend {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

impl Frontend {
    /// Creates the services for the first run. Calls wait until [`Self::open`]. `certificates` reports the expiry times
    /// for `/metrics`.
    pub fn new(
        member: Arc<MemberState>,
        certificates: impl Fn() -> Vec<Certificates> + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new_cyclic(|frontend| {
            let shared = Arc::new(Shared::new(frontend.clone(), &member, Box::new(certificates)));
            let first =
                Current { api: Api::new(member, 0, &shared), is_open: false, has_ended: false };
            Self { shared, current: watch::Sender::new(first) }
        })
    }

    /// Switches to the run that has started on a snapshot. Calls keep waiting until [`Self::open`].
    pub(crate) fn begin_run(&self, member: Arc<MemberState>) {
        let api = Api::new(member, self.latest().run + 1, &self.shared);
        self.current.send_replace(Current { api, is_open: false, has_ended: false });
    }

    /// Releases the calls that wait for the latest run.
    pub fn open(&self) {
        self.current.send_if_modified(|current| !std::mem::replace(&mut current.is_open, true));
    }

    /// Fails the calls that wait for a run, now and in the future. A run that is serving lets its calls drain.
    pub(crate) fn end(&self) {
        self.current.send_modify(|current| current.has_ended = true);
    }

    /// Returns the latest run, whatever its phase.
    pub fn latest(&self) -> Arc<Api> {
        Arc::clone(&self.current.borrow().api)
    }

    /// Returns the run that serves clients, or `None` during a restart.
    pub(crate) fn try_serving(&self) -> Option<Arc<Api>> {
        let current = self.current.borrow();
        current.is_serving().then(|| Arc::clone(&current.api))
    }

    /// Returns the run that serves clients, after waiting for a restart if one is in progress.
    ///
    /// # Errors
    /// [`Error::Stopped`] if no such run will follow.
    pub(crate) async fn serving(&self) -> Result<Arc<Api>, Error> {
        match self.try_serving() {
            Some(api) => Ok(api),
            // Boxed to keep the caller's future small.
            None => Box::pin(self.wait_until_serving()).await,
        }
    }

    async fn wait_until_serving(&self) -> Result<Arc<Api>, Error> {
        let mut changes = self.current.subscribe();
        loop {
            if let Some(api) = self.try_serving() {
                return Ok(api);
            }
            if self.current.borrow().has_ended {
                return Err(Error::Stopped);
            }
            changes.changed().await.expect("the frontend owns the sender");
        }
    }

    /// Waits until a run serves clients. The client ports open then, and stay open during later restarts.
    pub async fn until_open(&self) {
        self.wait_for(|current| current.is_open).await;
    }

    /// Returns the latest run, even if it does not serve clients yet. Waits only while no run is active.
    pub(crate) async fn running(&self) -> Arc<Api> {
        self.wait_for(|current| !current.api.member.lifecycle.is_restarting() || current.has_ended)
            .await
    }

    /// Waits until a run after `run` serves clients. Never completes if there is none.
    pub(crate) async fn serving_after(&self, run: u64) -> Arc<Api> {
        self.wait_for(|current| current.api.run > run && current.is_serving()).await
    }

    /// Waits until a run after `run` has started, even if it does not serve clients yet.
    pub(crate) async fn started_after(&self, run: u64) -> Arc<Api> {
        self.wait_for(|current| current.api.run > run).await
    }

    async fn wait_for(&self, matches: impl Fn(&Current) -> bool) -> Arc<Api> {
        let mut current = self.current.subscribe();
        Arc::clone(&current.wait_for(matches).await.expect("the frontend owns the sender").api)
    }

    /// Whether `run` has stopped, or is stopping, to install a snapshot.
    pub(crate) fn has_restarted(&self, run: u64) -> bool {
        let api = self.latest();
        api.run > run || api.member.lifecycle.is_restarting()
    }

    /// Runs `work` on the serving run. If a restart interrupts it, drops it and begins again on the next run. `work`
    /// must therefore not propose anything.
    ///
    /// # Errors
    /// As [`Self::serving`].
    pub(crate) async fn across_restarts<F: Future>(
        &self,
        work: impl Fn(Arc<Api>) -> F,
    ) -> Result<F::Output, Error> {
        loop {
            let api = self.serving().await?;
            let lifecycle = &api.member.lifecycle;
            tokio::select! {
                biased;
                output = work(Arc::clone(&api)) => if !lifecycle.is_restarting() {
                    return Ok(output);
                },
                _ = lifecycle.wait_for(Phase::is_restarting) => {}
            }
        }
    }

    /// Calls `Authorizer::authorize_linearizable` on `api`, or on the next run if a restart interrupts it. Returns the
    /// run that has authorized the action. A member that needs a snapshot cannot catch up before it restarts.
    pub(crate) async fn authorize_proposal(
        &self,
        mut api: Arc<Api>,
        credentials: &Credentials,
        action: Action<'_>,
    ) -> Result<Arc<Api>, Error> {
        loop {
            match api.member.authorizer.authorize_linearizable(credentials, action).await {
                Err(_) if api.member.lifecycle.is_restarting() => api = self.serving().await?,
                result => return result.map(|()| api),
            }
        }
    }

    /// Waits until the latest run is in a phase that satisfies `matches`. This keeps no run alive, even if the future is
    /// not polled.
    pub(crate) async fn wait_for_phase(&self, matches: impl Fn(Phase) -> bool) {
        loop {
            let (run, mut phases) = {
                let api = self.latest();
                (api.run, api.member.lifecycle.subscribe())
            };
            let is_match =
                match phases.wait_for(|phase| phase.is_restarting() || matches(*phase)).await {
                    Ok(phase) => matches(*phase),
                    Err(_) => false,
                };
            if is_match {
                return;
            }
            Box::pin(self.started_after(run)).await;
        }
    }

    /// See `RaftHandle::header`.
    pub(crate) fn header(&self, revision: i64) -> ResponseHeader {
        self.current.borrow().api.member.raft.header(revision)
    }

    /// See [`Api::record_received`].
    pub(crate) fn record_received(&self, method: Method, bytes: usize) {
        self.current.borrow().api.record_received(method, bytes);
    }

    /// See [`Api::record_sent`].
    pub(crate) fn record_sent(&self, method: Method, messages: u64, bytes: usize) {
        self.current.borrow().api.record_sent(method, messages, bytes);
    }
}
