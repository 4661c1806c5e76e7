//! The start of a simulated server process: its standby phase, and the opening of its files.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etched_authentication::TokenProvider;
use etched_cluster::initial::ClusterState;
use etched_datadir::error::StartError;
use etched_datadir::load::OpenedFile;
use etched_member::peers::NetworkSetup;
use etched_member::peers::links::client::PeerClient;
use etched_member::peers::links::received_snapshots::ReceivedSnapshots;
use etched_member::raft::stepped::SteppedMember;
use etched_member::repair::standby::{
    StandbyEndpoints, StandbyHost, Start, StartContext, check_opened,
};
use etched_member::start::bootstrap::initial_cluster::InitialCluster;
use etched_member::start::bootstrap::open_storage::open_storage;
use etched_member::start::bootstrap::{self, running_cluster};
use etched_member::state::clock;
use etched_member::watch::kept::KeptWatches;
use etched_settings::Config;
use etched_sim::{Loss, SimDisk};
use etched_storage::Options;
use tokio::sync::watch;

use super::network::{Listener, Streams, Wires};
use crate::host::Member;
use crate::snapshots;

pub(super) struct Process {
    pub(super) config: Config,
    pub(super) budgets: etched_system::Budgets,
    pub(super) disk: SimDisk,
    pub(super) wires: Rc<Wires>,
    pub(super) client: PeerClient,
    pub(super) seed: u64,
    /// Set to true to request a graceful stop.
    pub(super) stop: watch::Receiver<bool>,
}

impl StandbyHost for Process {
    fn client(&self) -> &PeerClient {
        &self.client
    }

    fn listen(&self, endpoints: Arc<StandbyEndpoints>) -> Result<(), StartError> {
        self.wires.listen(self.url(), Listener::Standby(endpoints));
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
        std::thread::spawn(work).join().expect("the thread does not panic")
    }
}

impl Process {
    pub(super) async fn prepare(
        &self,
        start: &mut Start<'_, SimDisk>,
    ) -> Result<StartContext, StartError> {
        let context = start.prepare(self).await;
        self.wires.close(self.url());
        context
    }

    /// Opens the member, and resumes the `watches` of its previous run.
    pub(super) async fn open(
        &self,
        config: &Config,
        received: &ReceivedSnapshots,
        StartContext { joined, survey }: StartContext,
        watches: Option<KeptWatches>,
    ) -> Result<(Member, Streams), StartError> {
        let Self { disk, client, .. } = self;
        let had_log = etched_wal::exists(disk, &config.paths().wal)?;
        let initial_cluster = if had_log || joined.is_some() {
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
        let environment = bootstrap::Environment {
            links: NetworkSetup::Other(Box::new(streams.clone())),
            simulated_start: Some(unix_time),
            seed: Some(self.seed),
            budgets: self.budgets,
            watches,
            ..bootstrap::Environment::new(client.clone(), 1)
        };
        let tokens = TokenProvider::new(&config.auth).expect("simple tokens need no keys");
        let parts = bootstrap::boot(
            config.clone(),
            initial_cluster.as_ref(),
            environment,
            disk.clone(),
            storage,
            tokens,
        )?;
        check_opened(&parts, &survey, had_log).await?;
        Ok((SteppedMember::start(parts).expect("the log can be applied"), streams))
    }

    fn url(&self) -> &str {
        &self.config.advertise_peer_urls[0]
    }

    /// Closes the port and the files.
    pub(super) fn close(&self) {
        self.wires.close(self.url());
        self.disk.restart(Loss::Process);
    }
}
