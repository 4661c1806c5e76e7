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
use crate::probe::{HANG, Probe};
use crate::prober::{Pace, Prober};
use crate::report::{Condition, Report};
use crate::rules::{diagnose, has_unexplained_delays, is_calm, is_working};
use crate::shell::Shell;
use crate::text::printable;

/// How long a cluster is observed if it shows any sign of a fault.
const WINDOW: Duration = Duration::from_millis(3500);
/// How long slow calls cause no further measurement of pauses, after one has found no fault.
const CLEARED_TIME: Duration = Duration::from_secs(60);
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
    max_wait: Duration,
    login: watch::Sender<Option<Channel>>,
    list: Mutex<Option<pb::MemberListResponse>>,
    suspicion: Mutex<Suspicion>,
}

/// What [`Observer::monitor`] saw last.
#[derive(Clone, Copy)]
enum Suspicion {
    None,
    SlowCall,
    /// Pauses that only frequent calls can measure.
    Pauses,
    /// At this time, frequent calls found no fault behind slow calls. The members may just be distant.
    Cleared(Instant),
}

impl Observer {
    pub fn new(client: Arc<Client>, shell: Shell, max_wait: Option<Duration>) -> Self {
        let max_wait = max_wait.unwrap_or_default();
        Self {
            client,
            shell,
            max_wait,
            login: watch::Sender::new(None),
            list: Mutex::default(),
            suspicion: Mutex::new(Suspicion::None),
        }
    }

    /// Uses the token of this channel from now on.
    pub fn set_login(&self, login: Channel) {
        self.login.send_replace(Some(login));
    }

    /// Observes repeatedly until all members are serving and caught up, or `limit` has elapsed. Observes at least once.
    pub async fn wait(&self, limit: Duration) -> Report {
        let started_at = Instant::now();
        let mut report = diagnose(&self.observe(Pace::Continuous).await);
        while !report.is_settled
            && let Some(remaining) = limit.checked_sub(started_at.elapsed())
            && let Ok(cluster) = timeout(remaining, self.observe(Pace::Continuous)).await
        {
            report = diagnose(&cluster);
        }
        report
    }

    /// Observes the cluster for a caller that polls, with few calls. Frequent calls would add load to a cluster that is
    /// already slow, so they are made only if a member that reports no delays itself is slow twice in a row.
    pub async fn monitor(&self) -> Cluster {
        let before = *self.suspicion.lock();
        let pace =
            if matches!(before, Suspicion::Pauses) { Pace::Continuous } else { Pace::Sparse };
        let cluster = self.observe(pace).await;
        let is_slow = has_unexplained_delays(&cluster);
        let is_reported = || {
            let ids = [Condition::MemberSlow, Condition::LinkSlow, Condition::ClientFlood]
                .map(Condition::id);
            diagnose(&cluster).findings.iter().any(|finding| ids.contains(&finding.id))
        };
        *self.suspicion.lock() = match before {
            Suspicion::Cleared(at) if at.elapsed() < CLEARED_TIME => before,
            _ if !is_slow => Suspicion::None,
            Suspicion::Pauses if !is_reported() => Suspicion::Cleared(Instant::now()),
            Suspicion::SlowCall | Suspicion::Pauses => Suspicion::Pauses,
            Suspicion::None | Suspicion::Cleared(_) => Suspicion::SlowCall,
        };
        cluster
    }

    async fn observe(&self, pace: Pace) -> Cluster {
        let started_at = Instant::now();
        let mut tasks = JoinSet::new();
        let initial_login = self.login.subscribe();
        let mut start = |endpoint: Arc<Endpoint>, login_delay: Option<Duration>| {
            let url = printable(&endpoint.to_string());
            let probe = Probe { url, is_given: login_delay.is_some(), ..Probe::default() };
            let prober = Arc::new(Prober {
                pace,
                client: Arc::clone(&self.client),
                endpoint,
                login: self.login.clone(),
                initial_login: initial_login.clone(),
                login_delay,
                probe: Mutex::new(probe),
            });
            tasks.spawn(Arc::clone(&prober).run());
            prober
        };
        let mut probers = Vec::new();
        for (endpoint, position) in self.client.endpoints().iter().zip(0_u32..) {
            probers.push(start(Arc::clone(endpoint), Some(LOGIN_STAGGER * position)));
        }
        loop {
            tick(&probers).await;
            let probes: Vec<Probe> =
                probers.iter().map(|prober| prober.probe.lock().clone()).collect();
            let previous =
                || self.list.lock().clone().filter(|_| started_at.elapsed() >= LIST_WAIT);
            let list = newest_list(&probes).cloned().or_else(previous);
            for endpoint in list.iter().flat_map(|list| missing_endpoints(list, &probes)) {
                if probers.len() < PROBERS_MAX
                    && probers.iter().all(|prober| *prober.endpoint != endpoint)
                {
                    probers.push(start(Arc::new(endpoint), None));
                }
            }
            // Delays of this process can use up the window before a silent endpoint counts as hung.
            let is_undecided =
                |probe: &Probe| probe.age < HANG && probe.failure.is_none() && !probe.responds();
            let should_wait = probes.iter().any(is_undecided)
                || started_at.elapsed() < self.max_wait && probes.iter().any(Probe::is_incomplete);
            let cluster = Cluster::new(list.as_ref(), probes);
            let can_end_early = match pace {
                Pace::Sparse => is_working(&cluster) && have_same_list(&cluster.probes),
                Pace::Continuous => is_calm(&cluster),
            };
            if can_end_early || started_at.elapsed() >= WINDOW && !should_wait {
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
}

/// Whether all member lists are equal. Only repeated reads can tell a split cluster from a membership change.
fn have_same_list(probes: &[Probe]) -> bool {
    let mut lists = probes.iter().filter_map(|probe| Some(&probe.list.as_ref()?.members));
    lists.next().is_some_and(|first| lists.all(|list| list == first))
}

/// Sleeps for one tick, and records how late this process woke up.
async fn tick(probers: &[Arc<Prober>]) {
    let started_at = Instant::now();
    sleep(TICK).await;
    let delay = started_at.elapsed().saturating_sub(TICK);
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
        let is_this_member =
            |probe: &Probe| probe.header().is_some_and(|header| header.member_id == id);
        probes.iter().any(|probe| is_this_member(probe) && !probe.is_balanced && !probe.is_proxy())
    };
    let missing = list.members.iter().filter(|member| !is_found(member.id));
    let urls = missing.flat_map(|member| &member.client_urls).take(PROBERS_MAX);
    urls.map(|url| Endpoint::parse(url, false)).collect()
}
