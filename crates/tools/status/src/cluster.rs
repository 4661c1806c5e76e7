//! Matches probes to members, and collects what the members report about each other.
//!
//! A probe is matched by the member ID that it returned, because a tunnelled URL can lead to any server.

use std::collections::BTreeSet;

use etched_client::endpoint::Endpoint;
use etched_proto::etcdserverpb as pb;

use crate::probe::{ALL, Failure, HANG, Probe};
use crate::scrape::{Sample, Scrape};
use crate::shell::Shell;
use crate::text::printable;

/// Maximum number of members observed. The report says if any members are omitted.
pub(crate) const MEMBERS_MAX: usize = 64;

/// The result of one observation.
#[derive(Debug)]
pub struct Cluster {
    pub(crate) id: Option<u64>,
    /// Sorted by name.
    pub members: Vec<Member>,
    /// Whether a member list was received. If not, the members are derived from the metrics.
    pub(crate) is_listed: bool,
    pub(crate) probes: Vec<Probe>,
    /// Seconds since 1970.
    pub(crate) now: i64,
    pub(crate) shell: Shell,
}

#[derive(Debug)]
pub struct Member {
    pub listed: pb::Member,
    /// The probe that reached this member, or a default probe if none of the member's URLs was probed.
    pub(crate) probe: Probe,
    /// Whether another server responds at this member's client URL.
    pub(crate) is_displaced: bool,
}

/// Returns the member list from the member with the highest applied index, preferring members whose linearizable reads
/// succeed. Only members in the same cluster as the first endpoint that returned a list are considered.
pub(crate) fn newest_list(probes: &[Probe]) -> Option<&pb::MemberListResponse> {
    let listing = || probes.iter().filter(|probe| probe.list.is_some() && !probe.is_proxy());
    let cluster_id = |probe: &Probe| probe.header().map(|header| header.cluster_id);
    let first = cluster_id(listing().next()?);
    let same_cluster = listing().filter(|probe| cluster_id(probe) == first);
    same_cluster.max_by_key(|probe| (probe.reads.succeed(), probe.applied()))?.list.as_ref()
}

fn members_from_metrics(probes: &[Probe]) -> Vec<pb::Member> {
    let mut ids = BTreeSet::new();
    for probe in probes {
        let known_peers = probe.positive("etcd_network_known_peers");
        let peers = known_peers.chain(probe.positive("etcd_network_active_peers"));
        ids.extend(peers.filter_map(|sample| sample.id("Remote")).chain(probe.member_id()));
    }
    let learners =
        || probes.iter().filter(|probe| probe.value("etcd_server_is_learner") == Some(1.0));
    let is_learner = |id| learners().any(|probe| probe.member_id() == Some(id));
    ids.into_iter()
        .map(|id| pb::Member { id, is_learner: is_learner(id), ..Default::default() })
        .collect()
}

impl Member {
    fn new(listed: pb::Member, cluster_id: Option<u64>, probes: &[Probe]) -> Self {
        let member_id = listed.id;
        let is_this_member = |probe: &&Probe| {
            probe.member_id() == Some(member_id)
                && probe.header().zip(cluster_id).is_none_or(|(header, id)| header.cluster_id == id)
        };
        let mut member = Self { listed, probe: Probe::default(), is_displaced: false };
        let rank = |probe: &&Probe| {
            (
                probe.responds(),
                !probe.is_proxy(),
                probe.status.is_some(),
                !probe.is_balanced,
                probe.is_given,
            )
        };
        // A separate HTTP-only port does not show how the member appears to gRPC clients, so use that port only if the
        // member has no other known URL.
        let at_url = probes.iter().find(|probe| member.has_url(&probe.url));
        let is_for_clients = |probe: &&Probe| {
            probe.responds()
                || probe.header().is_some()
                || at_url.is_none()
                || member.has_url(&probe.url)
        };
        let best_probe =
            probes.iter().filter(is_this_member).filter(is_for_clients).max_by_key(rank);
        member.is_displaced =
            best_probe.is_none() && at_url.is_some_and(|probe| probe.member_id().is_some());
        let mut probe = best_probe.or(at_url).cloned().unwrap_or_default();
        if member.is_displaced {
            let failure =
                Some(Failure::Other("a different server responds at this URL".to_owned()));
            probe = Probe { url: probe.url, failure, ..Probe::default() };
        } else if probe.serves_metrics() && member.has_url(&probe.url) {
            // A member that cannot join its cluster closes gRPC connections but still serves HTTP/1, so it does not
            // count as unreachable.
            probe.failure.take_if(|failure| *failure != Failure::Refused);
        } else if probe.scrape().is_none()
            && let Some(http) =
                probes.iter().filter(is_this_member).find(|other| other.serves_metrics())
        {
            probe.scrapes.clone_from(&http.scrapes);
            probe.scrape_error = None;
            probe.clock = http.clock;
        }
        Self { probe, ..member }
    }

    pub(crate) fn has_url(&self, url: &str) -> bool {
        self.listed
            .client_urls
            .iter()
            .any(|advertised| printable(&Endpoint::parse(advertised, false).to_string()) == url)
    }

    pub(crate) fn id(&self) -> u64 {
        self.listed.id
    }

    /// Returns the member's name, or its ID if it has no name.
    pub(crate) fn name(&self) -> String {
        match &*self.listed.name {
            "" => format!("{:x}", self.id()),
            name => printable(name),
        }
    }

    /// Returns the member's name and ID.
    pub(crate) fn title(&self) -> String {
        match &*self.listed.name {
            "" => self.name(),
            _ => format!("{} ({:x})", self.name(), self.id()),
        }
    }

    pub fn responds(&self) -> bool {
        self.probe.responds()
    }

    pub fn status(&self) -> Option<&pb::StatusResponse> {
        self.probe.status.as_ref().filter(|_| self.responds())
    }

    pub fn scrape(&self) -> Option<&Scrape> {
        self.probe.scrape().filter(|_| self.responds())
    }

    /// Returns the reason why the member returned no status.
    pub fn error(&self) -> Option<String> {
        match self.responds() {
            true => self.probe.refusal().map(|error| format!("No status: {error}.")),
            false => {
                Some(format!("This member does not answer. {}", self.probe.no_response_reason()))
            }
        }
    }
}

impl Cluster {
    pub(crate) fn new(list: Option<&pb::MemberListResponse>, probes: Vec<Probe>) -> Self {
        let header = list.and_then(|list| list.header.as_ref());
        let id = header
            .or_else(|| probes.iter().find_map(Probe::header))
            .map(|header| header.cluster_id);
        let listed =
            list.map_or_else(|| members_from_metrics(&probes), |list| list.members.clone());
        let mut members: Vec<_> = listed
            .into_iter()
            .take(MEMBERS_MAX)
            .map(|listed| Member::new(listed, id, &probes))
            .collect();
        members.sort_by_key(|member| (member.name(), member.id()));
        let now = jiff::Timestamp::now().as_second();
        Self { id, members, is_listed: list.is_some(), probes, now, shell: Shell::default() }
    }

    pub(crate) fn responding(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.responds())
    }

    pub(crate) fn voters(&self) -> usize {
        self.members.iter().filter(|member| !member.listed.is_learner).count()
    }

    pub(crate) fn quorum(&self) -> usize {
        self.voters() / 2 + 1
    }

    /// Returns the leader reported by the member with the highest term, falling back to the metrics.
    pub(crate) fn leader(&self) -> Option<u64> {
        let statuses =
            self.members.iter().filter_map(Member::status).filter(|status| status.leader != 0);
        let is_leader = |member: &&Member| {
            member.status().is_none() && member.probe.value("etcd_server_is_leader") == Some(1.0)
        };
        let reported_leader =
            statuses.max_by_key(|status| status.raft_term).map(|status| status.leader);
        reported_leader.or_else(|| self.responding().find(is_leader).map(Member::id))
    }

    /// Returns the user-specified endpoints that do not respond and belong to no known member.
    pub(crate) fn stray_endpoints(&self) -> impl Iterator<Item = &Probe> {
        let is_known = |probe: &Probe| {
            let is_http_port =
                |member: &Member| probe.serves_metrics() && probe.member_id() == Some(member.id());
            self.members.iter().any(|member| member.probe.url == probe.url || is_http_port(member))
        };
        self.probes
            .iter()
            .filter(move |probe| probe.is_given && !probe.responds() && !is_known(probe))
    }

    /// Returns the members other than `id` whose metrics are available. These metrics can report on member `id`.
    pub(crate) fn witnesses(&self, id: u64) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(move |other| other.id() != id && other.scrape().is_some())
    }

    /// Returns another member's metric sample about this member.
    pub(crate) fn reported(&self, name: &'static str, label: &str, id: u64) -> Option<&Sample> {
        self.witnesses(id).find_map(|other| other.probe.about(name, label, id))
    }

    /// Returns the reason why member `at` receives no raft messages from member `id`. Only links to and from the leader
    /// always carry traffic.
    pub(crate) fn link_fault(&self, at: &Member, id: u64) -> Option<LinkFault> {
        at.scrape()?;
        let probe = &at.probe;
        if let Some(failed) = probe.about("etched_peer_stream_failed", "peer", id) {
            return Some(match failed.label("cause") {
                "refused" => LinkFault::Refused,
                "tls" => LinkFault::Tls,
                "other_cluster" => LinkFault::OtherCluster,
                "version" => LinkFault::Version,
                _ => LinkFault::Disconnected,
            });
        }
        if probe.about("etcd_network_active_peers", "Remote", id).is_none() {
            return Some(LinkFault::Disconnected);
        }
        let is_used = self.leader().is_some_and(|leader| leader == id || leader == at.id())
            && probe.growth("etcd_server_leader_changes_seen_total", ALL) == 0.0;
        (is_used && probe.span() >= HANG && !probe.hears(id)).then_some(LinkFault::Silent)
    }

    /// Returns the link faults that the other members report for member `id`.
    pub(crate) fn faults_towards(&self, id: u64) -> Vec<LinkFault> {
        self.witnesses(id).filter_map(|other| self.link_fault(other, id)).collect()
    }

    /// Returns for how many seconds a member's process has run, by the member's own clock.
    pub(crate) fn uptime(&self, member: &Member) -> Option<u64> {
        let start = member
            .scrape()?
            .value("process_start_time_seconds")
            .filter(|seconds| *seconds > 0.0)?;
        // Use the smallest offset that fits, so that equal clocks need no correction.
        let offset = member.probe.clock.map_or(0.0, |clock| clock.min.max(0.0).min(clock.max));
        Some((self.now as f64 + offset - start).ceil() as u64)
    }

    /// Returns how many applied entries a member is behind the most advanced member.
    pub(crate) fn lag(&self, member: &Member) -> Option<u64> {
        let max_applied = self.responding().filter_map(|other| other.probe.applied()).max()?;
        Some(max_applied.saturating_sub(member.probe.applied().filter(|_| member.responds())?))
    }

    /// Returns the member ID and name of each alarm. Alarms are read from the statuses, because an alarm request goes
    /// through the raft log. A partitioned member may still report a cleared alarm.
    pub(crate) fn alarms(&self) -> BTreeSet<(u64, String)> {
        let parse = |error: &String| {
            let field = |name| error.split_whitespace().find_map(|word| word.strip_prefix(name));
            Some((field("memberID:").unwrap_or("0").parse().ok()?, printable(field("alarm:")?)))
        };
        let newest = self
            .members
            .iter()
            .filter_map(Member::status)
            .max_by_key(|status| status.raft_applied_index);
        newest
            .iter()
            .flat_map(|status| &status.errors)
            .filter_map(parse)
            .take(MEMBERS_MAX)
            .collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkFault {
    Refused,
    Tls,
    /// The server at the peer URL has another cluster ID.
    OtherCluster,
    Version,
    Disconnected,
    /// The connection is open, but no heartbeat arrives.
    Silent,
}
