//! The data collected from one endpoint during an observation. Each value comes from the endpoint's `Status` response
//! or, failing that, from its metrics, which require no login.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_client::endpoint::Endpoint;
use etched_conditions::Impairment;
use etched_proto::etcdserverpb as pb;
use etched_tls::Expiry;

use crate::details::Details;
use crate::scrape::{ClockOffset, Sample, Scrape};

/// Time without progress after which an RPC, a peer link or a disk is considered hung.
pub(crate) const HANG: Duration = Duration::from_secs(2);
/// A call counts as paused if it takes this much longer than the fastest call. A throttled container waits up to 100
/// ms.
pub(crate) const LOCAL_PAUSE: Duration = Duration::from_millis(70);
/// The pause threshold for linearizable reads. TCP retransmits a lost packet after 200 ms.
pub(crate) const READ_PAUSE: Duration = Duration::from_millis(170);
/// The share of its quota above which a database is nearly full. Matches the `EtcdSpaceLow` alert.
pub(crate) const QUOTA_SHARE_MAX: f64 = 0.8;
/// Selects all samples of a metric.
pub(crate) const ALL: (&str, &str) = ("", "");

/// Whether the URL requires TLS.
pub(crate) fn is_secure(url: &str) -> bool {
    Endpoint::parse(url, false).secure
}

/// The reason why an endpoint does not respond.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    Refused,
    Tls(String),
    Other(String),
}

/// A series of sequential calls of one kind.
#[derive(Debug, Clone, Default)]
pub(crate) struct Calls {
    /// The durations of the successful calls.
    pub(crate) times: Vec<Duration>,
    pub(crate) pending_since: Option<Instant>,
    /// The error of the latest call.
    pub(crate) error: Option<String>,
}

impl Calls {
    fn pending(&self) -> Duration {
        self.pending_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub(crate) fn fail(&self) -> bool {
        self.error.is_some() || self.pending() >= HANG
    }

    pub(crate) fn succeed(&self) -> bool {
        !self.times.is_empty() && !self.fail()
    }

    /// Returns the durations of the calls that took at least `margin` longer than the network latency to the member can
    /// explain.
    pub(crate) fn pauses(&self, margin: Duration) -> Vec<Duration> {
        /// The largest latency that network distance can explain: two round trips between continents.
        const DISTANCE_MAX: Duration = Duration::from_millis(600);
        let fastest = self.times.iter().copied().fold(DISTANCE_MAX, Duration::min);
        let all = self.times.iter().copied().chain([self.pending()]);
        all.filter(|time| *time >= fastest + margin).collect()
    }
}

/// The set of members that all recent linearizable member list calls returned. This membership was in effect from the
/// end of the first of these calls to the start of the last.
#[derive(Debug, Clone)]
pub(crate) struct Membership {
    ids: BTreeSet<u64>,
    from: Instant,
    until: Instant,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Probe {
    pub(crate) url: String,
    /// Whether the user specified this endpoint.
    pub(crate) is_given: bool,
    /// How long the endpoint has been probed, excluding delays of this process.
    pub(crate) age: Duration,
    /// How long this process itself was delayed while probing. Such delays make calls look slow regardless of the
    /// member's health.
    pub(crate) own_delay: Duration,
    pub(crate) is_connected: bool,
    /// Whether gRPC has responded on the current connection, even with an error.
    pub(crate) has_responded: bool,
    pub(crate) failure: Option<Failure>,
    /// The reason why login failed, if the member requires one.
    pub(crate) login_error: Option<String>,
    /// Describes the member's refusal of a token that was issued during this observation.
    pub(crate) token_refusal: Option<String>,
    /// The error of the latest `Status` call.
    pub(crate) status_error: Option<String>,
    /// The error of the serializable `MemberList` call.
    pub(crate) list_error: Option<String>,
    pub(crate) certificate: Option<Arc<Expiry>>,
    pub(crate) status: Option<pb::StatusResponse>,
    pub(crate) first_applied: Option<u64>,
    pub(crate) list: Option<pb::MemberListResponse>,
    pub(crate) membership: Option<Membership>,
    pub(crate) details: Details,
    pub(crate) local: Calls,
    pub(crate) reads: Calls,
    /// The first and the latest scrape, both from the same member.
    pub(crate) scrapes: Option<[Arc<Scrape>; 2]>,
    pub(crate) scrape_error: Option<String>,
    pub(crate) clock: Option<ClockOffset>,
    /// Whether several members have responded at this endpoint, as happens behind a load balancer.
    pub(crate) is_balanced: bool,
}

impl Probe {
    /// Records that `list` came from a linearizable read that ran from `started_at` to `ended_at`.
    pub(crate) fn confirm_list(&mut self, started_at: Instant, ended_at: Instant) {
        let ids: BTreeSet<u64> =
            self.list.iter().flat_map(|list| &list.members).map(|member| member.id).collect();
        let from = self
            .membership
            .as_ref()
            .filter(|known| known.ids == ids)
            .map_or(ended_at, |known| known.from);
        self.membership = Some(Membership { ids, from, until: started_at });
    }

    /// Whether the two endpoints had different memberships at the same time. Comparing only the latest lists would also
    /// flag a lagging member or a membership change.
    pub(crate) fn contradicts(&self, other: &Self) -> bool {
        let (Some(left), Some(right)) = (&self.membership, &other.membership) else { return false };
        left.ids != right.ids && left.from.max(right.from) < left.until.min(right.until)
    }

    pub(crate) fn is_secure(&self) -> bool {
        is_secure(&self.url)
    }

    /// Returns the reason why a member that responds has returned no status.
    pub(crate) fn refusal(&self) -> Option<&str> {
        self.login_error.as_deref().or(self.status_error.as_deref())
    }

    pub(crate) fn version(&self) -> Option<&str> {
        let reported = self.status.as_ref().map(|status| &*status.version);
        reported
            .or_else(|| Some(self.positive("etcd_server_version").next()?.label("server_version")))
    }

    pub(crate) fn leader(&self) -> Option<u64> {
        self.status.as_ref().map(|status| status.leader)
    }

    /// Whether the endpoint is a gRPC proxy, which lists itself as a member with ID 0.
    pub(crate) fn is_proxy(&self) -> bool {
        self.list.as_ref().is_some_and(|list| list.members.iter().all(|member| member.id == 0))
    }

    pub(crate) fn header(&self) -> Option<&pb::ResponseHeader> {
        let list_header = || self.list.as_ref()?.header.as_ref();
        self.status.as_ref().and_then(|status| status.header.as_ref()).or_else(list_header)
    }

    pub(crate) fn member_id(&self) -> Option<u64> {
        self.header().map(|header| header.member_id).or_else(|| self.scrape()?.member_id())
    }

    pub(crate) fn responds(&self) -> bool {
        self.failure.is_none()
            && (self.has_responded && !self.local.fail() || self.has_fresh_scrape())
    }

    fn has_fresh_scrape(&self) -> bool {
        self.scrape().is_some_and(|scrape| scrape.at.elapsed() < HANG)
    }

    /// Whether the latest metrics request succeeded, regardless of the state of gRPC on this port.
    pub(crate) fn serves_metrics(&self) -> bool {
        self.has_fresh_scrape() && self.scrape_error.is_none()
    }

    /// Returns the `state` and `reason` labels that etched reports for its current activity. Both are empty for etcd.
    pub(crate) fn phase(&self) -> (&str, &str) {
        let sample = self.positive("etched_member_state").next();
        sample.map(|sample| (sample.label("state"), sample.label("reason"))).unwrap_or_default()
    }

    /// The reason why the member reports itself as impaired, if this release knows that reason.
    pub(crate) fn impairment(&self) -> Option<Impairment> {
        let (phase, reason) = self.phase();
        Impairment::from_name(reason).filter(|_| phase == "impaired")
    }

    /// Whether the probe is still waiting for its first status, its first linearizable read, its second metrics
    /// scrape or its details.
    pub(crate) fn is_incomplete(&self) -> bool {
        let awaits_read = self.reads.times.is_empty()
            && self.reads.pending_since.is_some()
            && self.has_leader() == Some(true);
        let awaits_scrape = self.span().is_zero() && self.scrape_error.is_none();
        self.failure.is_none()
            && (self.status.is_none() || awaits_read || awaits_scrape || self.awaits_details())
    }

    pub(crate) fn awaits_details(&self) -> bool {
        self.details.outstanding().is_some()
            || self.lacks_space() && self.details.usage.outstanding().is_some()
    }

    /// Whether the database is nearly full, or the NOSPACE alarm is active.
    pub(crate) fn lacks_space(&self) -> bool {
        let mut errors = self.status.iter().flat_map(|status| &status.errors);
        self.quota_share() > QUOTA_SHARE_MAX || errors.any(|error| error.contains("alarm:NOSPACE"))
    }

    /// Returns the used share of the quota, or 0 if it is unknown.
    pub(crate) fn quota_share(&self) -> f64 {
        let both = self.used_bytes().zip(self.quota_bytes());
        both.map_or(0.0, |(used, quota)| used as f64 / quota as f64)
    }

    /// Describes why the endpoint does not respond.
    pub(crate) fn no_response_reason(&self) -> String {
        let reason = match &self.failure {
            Some(Failure::Refused) => "the connection is refused",
            Some(Failure::Tls(reason) | Failure::Other(reason)) => reason,
            None if self.url.is_empty() => return "Its client URL is not known.".to_owned(),
            None if self.is_connected => "it accepts a connection, but does not respond",
            None => "no response in time",
        };
        format!("{}: {reason}.", self.url)
    }

    pub(crate) fn scrape(&self) -> Option<&Scrape> {
        self.scrapes.as_ref().map(|[_, latest]| &**latest)
    }

    pub(crate) fn is_etched(&self) -> bool {
        self.scrape().is_some_and(Scrape::is_etched)
    }

    pub(crate) fn value(&self, name: &str) -> Option<f64> {
        self.scrape()?.value(name)
    }

    /// Returns the lower of the metric's values in the two scrapes, or 0 if the metric is missing.
    pub(crate) fn sustained_value(&self, name: &str) -> f64 {
        let values = self.scrapes.iter().flatten().map(|scrape| scrape.value(name).unwrap_or(0.0));
        values.reduce(f64::min).unwrap_or(0.0)
    }

    pub(crate) fn positive(&self, name: &'static str) -> impl Iterator<Item = &Sample> {
        self.scrape().into_iter().flat_map(move |scrape| scrape.positive(name))
    }

    /// Returns the positive sample of metric `name` whose `label` is the member ID `id`.
    pub(crate) fn about(&self, name: &'static str, label: &str, id: u64) -> Option<&Sample> {
        self.positive(name).find(|sample| sample.id(label) == Some(id))
    }

    /// The time between the scrapes.
    pub(crate) fn span(&self) -> Duration {
        self.scrapes.as_ref().map_or(Duration::ZERO, |[first, latest]| latest.at - first.at)
    }

    /// Returns the increase of a counter between the scrapes.
    pub(crate) fn growth(&self, name: &'static str, label: (&str, &str)) -> f64 {
        self.scrapes
            .as_ref()
            .map_or(0.0, |[first, latest]| latest.sum(name, label) - first.sum(name, label))
    }

    /// Whether this endpoint has received raft messages from member `id`.
    pub(crate) fn hears(&self, id: u64) -> bool {
        self.growth("etcd_network_peer_received_bytes_total", ("From", &format!("{id:x}"))) != 0.0
    }

    pub(crate) fn has_leader(&self) -> Option<bool> {
        let reported = self.status.as_ref().map(|status| status.leader != 0);
        reported.or_else(|| Some(self.value("etcd_server_has_leader")? > 0.0))
    }

    pub(crate) fn applied(&self) -> Option<u64> {
        let reported = self.status.as_ref().map(|status| status.raft_applied_index);
        reported.or_else(|| Some(self.value("etcd_server_proposals_applied_total")? as u64))
    }

    /// Whether proposals were pending at both scrapes, and no proposal was applied in between.
    pub(crate) fn has_stuck_proposals(&self) -> bool {
        self.sustained_value("etcd_server_proposals_pending") > 0.0
            && self.growth("etcd_server_proposals_applied_total", ALL) == 0.0
    }

    pub(crate) fn write_pending_seconds(&self) -> f64 {
        self.value("etched_wal_write_pending_seconds").unwrap_or(0.0)
    }

    /// Returns the bytes that count towards the quota. etcd counts its whole database file.
    pub(crate) fn used_bytes(&self) -> Option<u64> {
        let bytes = self.value("etched_quota_used_bytes");
        let bytes = bytes.or_else(|| self.value("etcd_mvcc_db_total_size_in_bytes"));
        bytes.map(|bytes| bytes as u64).or_else(|| self.status.as_ref()?.db_size.try_into().ok())
    }

    pub(crate) fn quota_bytes(&self) -> Option<u64> {
        let bytes = self.value("etcd_server_quota_backend_bytes").map(|bytes| bytes as u64);
        let reported = || self.status.as_ref()?.db_size_quota.try_into().ok();
        bytes.or_else(reported).filter(|bytes| *bytes > 0)
    }

    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.value("etched_disk_available_bytes").map(|bytes| bytes as u64)
    }

    /// Returns the current WAL fsync latency, or `None` if there are too few writes to measure it.
    pub(crate) fn sync_seconds(&self) -> Option<f64> {
        let syncs = self.growth("etcd_disk_wal_fsync_duration_seconds_count", ALL);
        let mean = self.growth("etcd_disk_wal_fsync_duration_seconds_sum", ALL) / syncs;
        self.value("etched_wal_recent_sync_seconds").or((syncs >= 2.0).then_some(mean))
    }
}
