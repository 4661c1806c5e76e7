//! The process of a server under a supervisor, which starts it again a second after each exit.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etched_authentication::TokenProvider;
use etched_cluster::initial::ClusterState;
use etched_datadir::error::StartError;
use etched_datadir::load::OpenedFile;
use etched_member::pipeline::peers::Links;
use etched_member::pipeline::raft::stepped::{SteppedMember, Thread};
use etched_member::requests::leases;
use etched_member::start::bootstrap::initial_cluster::InitialCluster;
use etched_member::start::bootstrap::open_storage::open_storage;
use etched_member::start::bootstrap::{self, running_cluster};
use etched_member::start::standby::{Briefing, Machine, Pages, Start};
use etched_member::start::tasks;
use etched_member::state::config::Config;
use etched_member::state::peers::ask::PeerClient;
use etched_member::state::repair::damage::Finding;
use etched_member::state::repair::files::RepairFiles;
use etched_member::state::{clock, network_thread};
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

pub(super) struct Process {
    pub(super) config: Config,
    pub(super) disk: SimDisk,
    pub(super) wires: Rc<Wires>,
    pub(super) client: PeerClient,
    pub(super) seed: u64,
    /// True asks for a clean stop.
    pub(super) stop: watch::Receiver<bool>,
}

impl Machine for Process {
    fn client(&self) -> &PeerClient {
        &self.client
    }

    fn listen(&self, pages: Arc<Pages>) -> Result<(), StartError> {
        self.wires.listen(self.url(), Listener::Standby(pages));
        Ok(())
    }

    fn gives_up(&self) -> bool {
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

impl Process {
    pub(super) async fn live(mut self) {
        let mut finding = None;
        while !self.gives_up() {
            let exit = match self.start(finding.take()).await {
                Ok((member, streams)) => {
                    let shared = Arc::clone(&member.shared);
                    let exit = self.run(member, streams).await.err().map(|error| error.to_string());
                    let files = RepairFiles::new(self.disk.clone(), &self.config);
                    finding = exit
                        .as_ref()
                        .map(|failure| shared.finding(&files, failure).expect(failure));
                    exit
                }
                Err(error) => Some(error.to_string()),
            };
            exit.inspect(|why| {
                println!("{:?} {}: {why:.150}", clock::since(self.wires.began), self.config.name)
            });
            self.config.force_new_cluster = false;
            self.wires.close(self.url());
            self.disk.restart(Loss::Process);
            sleep(Duration::from_secs(u64::from(finding.is_none() && !self.gives_up()))).await;
        }
    }

    fn url(&self) -> &str {
        &self.config.advertise_peer_urls[0]
    }

    async fn start(&self, finding: Option<Finding>) -> Result<(Member, Streams), StartError> {
        let mut start = Start::new(&self.config, None, self.disk.clone(), finding, false)?;
        loop {
            let briefing = if start.needs_others() {
                start.prepare(self).await
            } else {
                Ok(Briefing::default())
            };
            self.wires.close(self.url());
            match async { self.open(briefing?).await }.await {
                Ok(member) => return Ok(member),
                Err(error) => start.failed(error)?,
            }
        }
    }

    async fn open(
        &self,
        Briefing { joined, survey }: Briefing,
    ) -> Result<(Member, Streams), StartError> {
        let Self { config, disk, client, .. } = self;
        let begins = if etched_wal::exists(disk, &config.paths().wal)? || joined.is_some() {
            joined.or_else(|| InitialCluster::for_restart(config))
        } else if config.initial_cluster_state == ClusterState::New {
            running_cluster::refuse_running_cluster(config, client).await?;
            Some(InitialCluster::of_new(config)?)
        } else {
            Some(running_cluster::join(config, client).await?)
        };
        let (storage, _) = open_storage(config, disk, &self.open_store(), &Default::default())?;
        let unix_time = Duration::from_hours(1) + clock::since(self.wires.began);
        let streams = Streams::default();
        let process = bootstrap::Process {
            links: Links::Other(Box::new(streams.clone())),
            unix_time,
            seed: Some(self.seed),
            ..bootstrap::Process::new(client.clone(), 1)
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
        parts.raft_thread.check_log_reaches(&survey)?;
        Ok((SteppedMember::start(parts).expect("a log that can be applied"), streams))
    }

    /// Returns when the member is stopped or removed, has got a snapshot, or fails.
    async fn run(&self, mut member: Member, streams: Streams) -> Result<(), Failed> {
        let shared = Arc::clone(&member.shared);
        let local = LocalSet::new();
        network_thread::enter::enter(&local, &shared, 0);
        local.spawn_local(leases::pulse::run(Arc::clone(&shared), 0));
        tasks::spawn(&local, &shared, self.disk.clone(), &self.stop);
        let peer = Rc::new(Peer { shared, disk: self.disk.clone(), streams });
        self.wires.listen(self.url(), Listener::Member(Rc::clone(&peer)));
        for step in 0_u64.. {
            local.run_until(sleep(STEP)).await;
            if step % 4 == 0 {
                self.wires.dial(&peer);
            }
            for thread in THREADS.into_iter().chain([Thread::Raft]) {
                if !member.must_restart() && member.has_work(thread) {
                    member.turn(thread)?;
                }
            }
            self.wires.carry(&peer);
            if member.must_restart() || self.gives_up() || *peer.shared.removed().borrow() {
                break;
            }
        }
        member.end()
    }
}
