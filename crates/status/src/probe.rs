//! What one endpoint has told during an observation. Each fact comes from its status, or else from its metrics, which
//! need no login.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_proto::etcdserverpb as pb;
use etched_tls::Expiry;

use crate::scrape::{ClockOffset, Sample, Scrape};

/// A call, a link or a disk that is silent for this long counts as hanging.
pub(crate) const HANG: Duration = Duration::from_secs(2);
/// A call has paused if it takes this much longer than the quickest one. A throttled container waits up to 100 ms.
pub(crate) const LOCAL_PAUSE: Duration = Duration::from_millis(70);
/// The same for a linearizable read. TCP sends a lost packet again after 200 ms.
pub(crate) const READ_PAUSE: Duration = Duration::from_millis(170);
/// Selects all samples of a metric.
pub(crate) const ALL: (&str, &str) = ("", "");

/// Why an endpoint gives no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    Refused,
    Tls(String),
    Other(String),
}

/// The calls of one kind, which are sent one after the other.
#[derive(Debug, Clone, Default)]
pub(crate) struct Calls {
    /// The durations of those that have succeeded.
    pub(crate) times: Vec<Duration>,
    pub(crate) pending_since: Option<Instant>,
    /// The error of the last one.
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

    /// The calls that have taken `margin` longer than the distance to the member explains.
    pub(crate) fn pauses(&self, margin: Duration) -> Vec<Duration> {
        /// Two round trips between continents.
        const DISTANCE_MAX: Duration = Duration::from_millis(600);
        let quickest = self.times.iter().copied().fold(DISTANCE_MAX, Duration::min);
        let all = self.times.iter().copied().chain([self.pending()]);
        all.filter(|time| *time >= quickest + margin).collect()
    }
}

/// The members that the latest linearizable reads have all listed. The cluster had them from the end of the first of
/// these reads until the beginning of the last.
#[derive(Debug, Clone)]
pub(crate) struct Membership {
    ids: BTreeSet<u64>,
    from: Instant,
    until: Instant,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Probe {
    pub(crate) url: String,
    /// Whether the user has named this endpoint.
    pub(crate) is_given: bool,
    /// For how long it has been asked, without the time in which this process was delayed.
    pub(crate) age: Duration,
    /// For how long this process was delayed meanwhile. Calls pause then, whatever the member does.
    pub(crate) own_delay: Duration,
    pub(crate) is_connected: bool,
    /// Whether gRPC has responded on the present connection, even with a refusal.
    pub(crate) has_responded: bool,
    pub(crate) failure: Option<Failure>,
    /// Why there is no login, if the member demands one.
    pub(crate) login_error: Option<String>,
    pub(crate) certificate: Option<Arc<Expiry>>,
    pub(crate) status: Option<pb::StatusResponse>,
    pub(crate) first_applied: Option<u64>,
    pub(crate) list: Option<pb::MemberListResponse>,
    pub(crate) membership: Option<Membership>,
    pub(crate) local: Calls,
    pub(crate) reads: Calls,
    /// The first and the latest. Both are of the same member.
    pub(crate) scrapes: Option<[Arc<Scrape>; 2]>,
    pub(crate) scrape_error: Option<String>,
    pub(crate) clock: Option<ClockOffset>,
    /// Whether several members have responded at this endpoint.
    pub(crate) is_balanced: bool,
}

impl Probe {
    /// Notes that `list` is the result of a linearizable read.
    pub(crate) fn confirm_list(&mut self, began: Instant, ended: Instant) {
        let ids: BTreeSet<u64> =
            self.list.iter().flat_map(|list| &list.members).map(|member| member.id).collect();
        let from = self.membership.as_ref().filter(|it| it.ids == ids).map_or(ended, |it| it.from);
        self.membership = Some(Membership { ids, from, until: began });
    }

    /// Whether both had different members at the same time. The latest lists alone also differ if a member lags, or if
    /// the members change.
    pub(crate) fn contradicts(&self, other: &Self) -> bool {
        let (Some(one), Some(two)) = (&self.membership, &other.membership) else { return false };
        one.ids != two.ids && one.from.max(two.from) < one.until.min(two.until)
    }

    pub(crate) fn is_secure(&self) -> bool {
        self.url.starts_with("https:") || self.url.starts_with("unixs:")
    }

    pub(crate) fn leader(&self) -> Option<u64> {
        self.status.as_ref().map(|status| status.leader)
    }

    /// A gRPC proxy lists itself, without an id.
    pub(crate) fn is_proxy(&self) -> bool {
        self.list.as_ref().is_some_and(|list| list.members.iter().all(|member| member.id == 0))
    }

    pub(crate) fn header(&self) -> Option<&pb::ResponseHeader> {
        let listed = || self.list.as_ref()?.header.as_ref();
        self.status.as_ref().and_then(|status| status.header.as_ref()).or_else(listed)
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

    /// Whether the latest request for metrics has succeeded, whatever gRPC does at this port.
    pub(crate) fn serves_metrics(&self) -> bool {
        self.has_fresh_scrape() && self.scrape_error.is_none()
    }

    /// The labels `state` and `reason` with which etched says what it is doing. Both are empty for etcd.
    pub(crate) fn phase(&self) -> (&str, &str) {
        let sample = self.positive("etched_member_state").next();
        sample.map(|it| (it.label("state"), it.label("reason"))).unwrap_or_default()
    }

    /// Whether more time may bring a first status, a first read or a second scrape.
    pub(crate) fn is_incomplete(&self) -> bool {
        let awaits_read = self.reads.times.is_empty()
            && self.reads.pending_since.is_some()
            && self.has_leader() == Some(true);
        let awaits_scrape = self.span().is_zero() && self.scrape_error.is_none();
        self.failure.is_none() && (self.status.is_none() || awaits_read || awaits_scrape)
    }

    /// Says why it does not respond.
    pub(crate) fn silence(&self) -> String {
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

    /// The lower value of both scrapes, or 0.
    pub(crate) fn lasting(&self, name: &str) -> f64 {
        let values = self.scrapes.iter().flatten().map(|scrape| scrape.value(name).unwrap_or(0.0));
        values.reduce(f64::min).unwrap_or(0.0)
    }

    pub(crate) fn positive(&self, name: &'static str) -> impl Iterator<Item = &Sample> {
        self.scrape().into_iter().flat_map(move |scrape| scrape.positive(name))
    }

    /// The sample above zero whose label names this member.
    pub(crate) fn about(&self, name: &'static str, label: &str, id: u64) -> Option<&Sample> {
        self.positive(name).find(|sample| sample.id(label) == Some(id))
    }

    /// The time between the scrapes.
    pub(crate) fn span(&self) -> Duration {
        self.scrapes.as_ref().map_or(Duration::ZERO, |[first, latest]| latest.at - first.at)
    }

    /// By how much a counter has grown between the scrapes.
    pub(crate) fn growth(&self, name: &'static str, label: (&str, &str)) -> f64 {
        self.scrapes
            .as_ref()
            .map_or(0.0, |[first, latest]| latest.sum(name, label) - first.sum(name, label))
    }

    /// Whether raft messages of this member have arrived here.
    pub(crate) fn hears(&self, id: u64) -> bool {
        self.growth("etcd_network_peer_received_bytes_total", ("From", &format!("{id:x}"))) != 0.0
    }

    pub(crate) fn has_leader(&self) -> Option<bool> {
        let told = self.status.as_ref().map(|status| status.leader != 0);
        told.or_else(|| Some(self.value("etcd_server_has_leader")? > 0.0))
    }

    pub(crate) fn applied(&self) -> Option<u64> {
        let told = self.status.as_ref().map(|status| status.raft_applied_index);
        told.or_else(|| Some(self.value("etcd_server_proposals_applied_total")? as u64))
    }

    /// Whether proposals have waited at both scrapes, and none was applied in between.
    pub(crate) fn has_stuck_proposals(&self) -> bool {
        self.lasting("etcd_server_proposals_pending") > 0.0
            && self.growth("etcd_server_proposals_applied_total", ALL) == 0.0
    }

    pub(crate) fn write_pending_seconds(&self) -> f64 {
        self.value("etched_wal_write_pending_seconds").unwrap_or(0.0)
    }

    /// The bytes that count for the quota. etcd counts its whole file.
    pub(crate) fn used_bytes(&self) -> Option<u64> {
        let name = match self.is_etched() {
            true => "etcd_mvcc_db_total_size_in_use_in_bytes",
            false => "etcd_mvcc_db_total_size_in_bytes",
        };
        let bytes = self.value("etched_quota_used_bytes").or_else(|| self.value(name));
        bytes.map(|bytes| bytes as u64).or_else(|| self.status.as_ref()?.db_size.try_into().ok())
    }

    pub(crate) fn quota_bytes(&self) -> Option<u64> {
        let bytes = self.value("etcd_server_quota_backend_bytes").map(|bytes| bytes as u64);
        let told = || self.status.as_ref()?.db_size_quota.try_into().ok();
        bytes.or_else(told).filter(|bytes| *bytes > 0)
    }

    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.value("etched_disk_available_bytes").map(|bytes| bytes as u64)
    }

    /// The present time of a sync of the log. None while too few writes come.
    pub(crate) fn sync_seconds(&self) -> Option<f64> {
        let syncs = self.growth("etcd_disk_wal_fsync_duration_seconds_count", ALL);
        let mean = self.growth("etcd_disk_wal_fsync_duration_seconds_sum", ALL) / syncs;
        self.value("etched_wal_recent_sync_seconds").or((syncs >= 2.0).then_some(mean))
    }
}
