//! Starts a prober for each endpoint and each listed member, and decides when the observation is complete.
//!
//! All steps run independently, so a hanging endpoint does not delay the others.

use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_client::endpoint::Endpoint;
use etched_client::{Channel, Client};
use etched_proto::etcdserverpb as pb;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, newest_list};
use crate::probe::Probe;
use crate::prober::Prober;
use crate::report::Report;
use crate::rules::{diagnose, is_calm};
use crate::shell::Shell;
use crate::text::printable;

/// How long a cluster is observed if it shows any sign of a fault.
const WINDOW: Duration = Duration::from_millis(3500);
const TICK: Duration = Duration::from_millis(50);
/// How long each prober waits for the previous prober to log in before it tries to log in itself.
const LOGIN_STAGGER: Duration = Duration::from_millis(400);
/// If no endpoint has returned a member list by this time, the members from the previous observation are probed.
const LIST_WAIT: Duration = Duration::from_millis(500);
/// Maximum number of URLs probed. Members beyond this limit are reported as not observed.
const PROBERS_MAX: usize = 64;

/// Caches the login and the member list between observations, because a cluster without a quorum may provide neither.
pub struct Observer {
    client: Arc<Client>,
    shell: Shell,
    /// How long to wait for an endpoint's first responses. It has an effect only if it is longer than the observation
    /// window.
    patience: Duration,
    login: watch::Sender<Option<Channel>>,
    list: Mutex<Option<pb::MemberListResponse>>,
}

impl Observer {
    pub fn new(client: Arc<Client>, shell: Shell, patience: Option<Duration>) -> Self {
        let patience = patience.unwrap_or_default();
        Self { client, shell, patience, login: watch::Sender::new(None), list: Mutex::default() }
    }

    /// Uses the token of this channel from now on.
    pub fn set_login(&self, login: Channel) {
        self.login.send_replace(Some(login));
    }

    /// Observes repeatedly until all members are serving and caught up, or `limit` has elapsed. Observes at least once.
    pub async fn wait(&self, limit: Duration) -> Report {
        let began = Instant::now();
        let mut report = diagnose(&self.observe().await);
        while !report.is_settled
            && let Some(left) = limit.checked_sub(began.elapsed())
            && let Ok(cluster) = timeout(left, self.observe()).await
        {
            report = diagnose(&cluster);
        }
        report
    }

    pub async fn observe(&self) -> Cluster {
        let began = Instant::now();
        let mut tasks = JoinSet::new();
        let mut probers = Vec::new();
        for (endpoint, place) in self.client.endpoints().iter().zip(0_u32..) {
            probers.push(self.start(&mut tasks, Arc::clone(endpoint), Some(LOGIN_STAGGER * place)));
        }
        loop {
            tick(&probers).await;
            let probes: Vec<Probe> =
                probers.iter().map(|prober| prober.probe.lock().clone()).collect();
            let previous = || self.list.lock().clone().filter(|_| began.elapsed() >= LIST_WAIT);
            let list = newest_list(&probes).cloned().or_else(previous);
            for endpoint in list.iter().flat_map(|list| missing_endpoints(list, &probes)) {
                if probers.len() < PROBERS_MAX && probers.iter().all(|it| *it.endpoint != endpoint)
                {
                    probers.push(self.start(&mut tasks, Arc::new(endpoint), None));
                }
            }
            let is_patient =
                began.elapsed() < self.patience && probes.iter().any(Probe::is_incomplete);
            let cluster = Cluster::new(list.as_ref(), probes);
            if began.elapsed() >= WINDOW && !is_patient || is_calm(&cluster) {
                self.remember(&cluster, list);
                return Cluster { shell: self.shell.clone(), ..cluster };
            }
        }
    }

    fn remember(&self, cluster: &Cluster, list: Option<pb::MemberListResponse>) {
        *self.list.lock() = list;
        // A member discards its tokens when it restarts, so the cached login may have become invalid.
        if cluster.probes.iter().any(|probe| probe.login_error.is_some())
            && cluster.probes.iter().any(|probe| probe.is_given && probe.reads.succeed())
        {
            self.login.send_replace(None);
        }
    }

    fn start(
        &self,
        tasks: &mut JoinSet<()>,
        endpoint: Arc<Endpoint>,
        login_delay: Option<Duration>,
    ) -> Arc<Prober> {
        let url = printable(&endpoint.to_string());
        let probe = Mutex::new(Probe { url, is_given: login_delay.is_some(), ..Probe::default() });
        let client = Arc::clone(&self.client);
        let login = self.login.clone();
        let prober = Arc::new(Prober { client, endpoint, login, login_delay, probe });
        tasks.spawn(Arc::clone(&prober).run());
        prober
    }
}

/// Sleeps for one tick, and records how late this process woke up.
async fn tick(probers: &[Arc<Prober>]) {
    let began = Instant::now();
    sleep(TICK).await;
    let delay = began.elapsed().saturating_sub(TICK);
    for prober in probers {
        let mut probe = prober.probe.lock();
        probe.age += TICK;
        probe.own_delay += delay;
    }
}

/// Returns the client URLs of members that no probe reaches directly yet.
fn missing_endpoints(list: &pb::MemberListResponse, probes: &[Probe]) -> Vec<Endpoint> {
    let is_found = |id| {
        // A metrics-only port returns no response header.
        let is_own = |it: &Probe| it.header().is_some_and(|header| header.member_id == id);
        probes.iter().any(|it| is_own(it) && !it.is_balanced && !it.is_proxy())
    };
    let missing = list.members.iter().filter(|member| !is_found(member.id));
    let urls = missing.flat_map(|member| &member.client_ur_ls).take(PROBERS_MAX);
    urls.map(|url| Endpoint::parse(url, false)).collect()
}
