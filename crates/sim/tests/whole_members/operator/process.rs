//! A simulated server process under an init system, which restarts the process one second after each exit.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etched_authentication::TokenProvider;
use etched_cluster::initial::ClusterState;
use etched_datadir::error::StartError;
use etched_datadir::load::OpenedFile;
use etched_member::leases;
use etched_member::lifecycle::{Cause, StopReason, Transition};
use etched_member::network_thread;
use etched_member::peers::NetworkSetup;
use etched_member::peers::links::client::PeerClient;
use etched_member::peers::links::received_snapshots::ReceivedSnapshots;
use etched_member::raft::stepped::{SteppedMember, Thread};
use etched_member::repair::standby::{
    StandbyEndpoints, StandbyHost, Start, StartContext, check_opened,
};
use etched_member::start::bootstrap::initial_cluster::InitialCluster;
use etched_member::start::bootstrap::open_storage::open_storage;
use etched_member::start::bootstrap::{self, running_cluster};
use etched_member::start::supervisor::{Exit, Host, StopMode, Supervisor};
use etched_member::start::tasks;
use etched_member::state::clock;
use etched_member::state::config::Config;
use etched_member::state::member::MemberState;
use etched_member::watch::kept::KeptWatches;
use etched_sim::{Loss, SimDisk};
use etched_storage::Options;
use tokio::sync::watch;
use tokio::task::LocalSet;
use tokio::time::sleep;

use super::network::{Listener, Peer, Streams, Wires};
use crate::host::{Failed, Member, THREADS};
use crate::snapshots;

/// The time between two turns of a member's threads.
const STEP: Duration = Duration::from_millis(25);

pub(crate) struct Process {
    pub(crate) config: Config,
    pub(crate) budgets: etched_system::Budgets,
    pub(crate) disk: SimDisk,
    pub(crate) wires: Rc<Wires>,
    pub(crate) client: PeerClient,
    pub(crate) seed: u64,
    /// Set to true to request a graceful stop.
    pub(crate) stop: watch::Receiver<bool>,
}

impl StandbyHost for Process {
    fn client(&self) -> &PeerClient {
        &self.client
    }

    fn listen(&self, pages: Arc<StandbyEndpoints>) -> Result<(), StartError> {
        self.wires.listen(self.url(), Listener::Standby(pages));
        Ok(())
    }

    fn should_stop(&self) -> bool {
        *self.stop.borrow()
    }

    fn open_store(
        &self,
    ) -> impl Fn(&Path, Options) -> etched_storage::Result<OpenedFile> + Send + 'static {
        let disk = self.disk.clone();
        move |path, options| snapshots::open_store(&disk, path, options)
    }

    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        std::thread::spawn(work).join().expect("no panic")
    }
}

impl Host for Process {
    type Disk = SimDisk;
    type Member = (Member, Streams);

    async fn prepare(
        &self,
        start: &mut Start<'_, SimDisk>,
        _: &Config,
    ) -> Result<StartContext, StartError> {
        let context = start.prepare(self).await;
        self.wires.close(self.url());
        context
    }

    async fn open(
        &self,
        config: &Config,
        received: &ReceivedSnapshots,
        context: StartContext,
    ) -> Result<(Member, Streams), StartError> {
        self.open_with(config, received, context, None).await
    }

    async fn serve(&self, (member, streams): &mut Self::Member) -> Arc<MemberState> {
        if let Err(error) = self.run(member, streams.clone()).await {
            self.say(&error.to_string());
            member.state.fail(&error);
        }
        Arc::clone(&member.state)
    }

    fn stop(&self, (member, _): Self::Member, mode: StopMode) {
        match mode {
            StopMode::Abort => drop(member),
            StopMode::Exit | StopMode::Restart => {
                let state = Arc::clone(&member.state);
                let ended = member.stop();
                assert!(ended.is_ok() || state.store.damage().is_some(), "{ended:?}");
            }
        }
        self.close();
    }

    async fn drive<T>(&self, future: impl Future<Output = T>) -> T {
        future.await
    }

    async fn pause(&self, time: Duration) {
        sleep(time).await;
    }

    /// Always returns false, because the simulated volume has no reserved space to release.
    fn release_margin(&self, _: &Config) -> bool {
        false
    }

    fn is_cancelled(&self) -> bool {
        self.should_stop()
    }
}

impl Process {
    /// Like [`Host::open`], and resumes the `watches` of the previous run.
    pub(crate) async fn open_with(
        &self,
        config: &Config,
        received: &ReceivedSnapshots,
        StartContext { joined, survey }: StartContext,
        watches: Option<KeptWatches>,
    ) -> Result<(Member, Streams), StartError> {
        let Self { disk, client, .. } = self;
        let had_log = etched_wal::exists(disk, &config.paths().wal)?;
        let begins = if had_log || joined.is_some() {
            joined.or_else(|| InitialCluster::for_restart(config))
        } else if config.initial_cluster_state == ClusterState::New {
            running_cluster::refuse_running_cluster(config, client).await?;
            Some(InitialCluster::for_new_cluster(config)?)
        } else {
            Some(running_cluster::join(config, client).await?)
        };
        let (storage, _) = open_storage(config, disk, &self.open_store(), received)?;
        let unix_time = Duration::from_hours(1) + clock::since(self.wires.began);
        let streams = Streams::default();
        let process = bootstrap::Environment {
            links: NetworkSetup::Other(Box::new(streams.clone())),
            unix_time,
            seed: Some(self.seed),
            budgets: self.budgets,
            watches,
            ..bootstrap::Environment::new(client.clone(), 1)
        };
        let tokens = TokenProvider::new(&config.auth).expect("simple tokens");
        let parts = bootstrap::boot(
            config.clone(),
            begins.as_ref(),
            process,
            disk.clone(),
            storage,
            tokens,
        )?;
        check_opened(&parts, &survey, had_log).await?;
        Ok((SteppedMember::start(parts).expect("a log that can be applied"), streams))
    }

    pub(crate) async fn live(mut self) {
        while !self.should_stop() {
            let disk = self.disk.clone();
            let config = self.config.clone();
            match Box::pin(Supervisor::new(&self, disk, config, None, false).run()).await {
                Exit::Stopped => {}
                Exit::Removed => self.say("exits, because it was removed"),
                Exit::NotStarted(error) => self.say(&error.to_string()),
                Exit::Failed(_, failure) => assert_ne!(failure.cause, Cause::Other, "{failure}"),
            }
            self.wires.exited.borrow_mut().insert(self.url().to_owned());
            self.config.force_new_cluster = false;
            self.close();
            sleep(Duration::from_secs(u64::from(!self.should_stop()))).await;
        }
    }

    fn url(&self) -> &str {
        &self.config.advertise_peer_urls[0]
    }

    fn say(&self, why: &str) {
        self.wires.say(format_args!("{}: {why:.150}", self.config.name));
    }

    /// Closes the port and the files.
    pub(crate) fn close(&self) {
        self.wires.close(self.url());
        self.disk.restart(Loss::Process);
    }

    /// Runs the member until it is stopped or removed, receives a snapshot, or fails.
    async fn run(&self, member: &mut Member, streams: Streams) -> Result<(), Failed> {
        let state = Arc::clone(&member.state);
        let local = LocalSet::new();
        network_thread::enter::enter(&local, &state, 0);
        local.spawn_local(leases::pulse::run(Arc::clone(&state), 0));
        tasks::spawn(&local, &state, self.disk.clone(), &self.stop);
        let peer = Rc::new(Peer::new(state, self.disk.clone(), streams));
        self.wires.listen(self.url(), Listener::Member(Rc::clone(&peer)));
        for step in 0_u64.. {
            local.run_until(sleep(STEP)).await;
            if step % 4 == 0 {
                self.wires.dial(&peer);
            }
            for thread in THREADS.into_iter().chain([Thread::Raft]) {
                if !member.must_restart() && member.has_work(thread) {
                    member.run_once(thread)?;
                }
            }
            self.wires.carry(&peer);
            if self.should_stop() {
                peer.state.lifecycle.advance(Transition::Stop(StopReason::Requested));
            }
            if peer.state.lifecycle.phase().stop_reason().is_some() {
                break;
            }
        }
        Ok(())
    }
}
