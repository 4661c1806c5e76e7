//! Polls one endpoint and records each result in its [`Probe`] immediately, until the observer cancels it.
//!
//! `Status` shows whether the process is running. A linearizable `MemberList` shows whether the member reaches a quorum
//! and has applied all committed entries, and requires no key permissions.

use std::future::pending;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_client::endpoint::Endpoint;
use etched_client::metrics_page::{MetricsPage, Protocol, metrics_page};
use etched_client::{Channel, Client, Error};
use etched_proto::{etcdserverpb as pb, etchedpb};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::details::{Answer, Details};
use crate::probe::{Calls, Failure, Probe};
use crate::scrape::{ClockOffset, Scrape};
use crate::text::printable;

/// The intervals between calls, used in rotation. They vary because a CPU-throttled server would delay evenly spaced
/// calls by equal amounts, which would look like network latency.
const CALL_INTERVALS_MILLIS: [u64; 6] = [10, 10, 110, 10, 10, 40];
const SCRAPE_INTERVAL: Duration = Duration::from_millis(850);
const SPARSE_CALL_INTERVAL: Duration = Duration::from_millis(2300);
const SPARSE_SCRAPE_INTERVAL: Duration = Duration::from_millis(1100);
/// How long a sparse prober waits for a linearizable member list before it asks for the local one.
const LOCAL_LIST_DELAY: Duration = Duration::from_millis(400);
const RETRY_INTERVAL: Duration = Duration::from_millis(400);
const NEEDS_USER: &str = "the cluster requires authentication. Specify --user, or --cert and --key";

/// How often a prober sends requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    /// Often enough for every rule except those that measure pauses.
    Sparse,
    /// Often enough to measure pauses.
    Continuous,
}

pub(crate) struct Prober {
    pub(crate) pace: Pace,
    pub(crate) client: Arc<Client>,
    pub(crate) endpoint: Arc<Endpoint>,
    /// The channel whose token all probers use.
    pub(crate) login: watch::Sender<Option<Channel>>,
    /// Reports a change once the token is newer than the observation.
    pub(crate) initial_login: watch::Receiver<Option<Channel>>,
    /// How long to wait for another prober to log in. `None` if the password must not be sent to this endpoint.
    pub(crate) login_delay: Option<Duration>,
    pub(crate) probe: Mutex<Probe>,
}

impl Prober {
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.poll_endpoint(), self.poll_metrics());
    }

    /// Fetches the metrics in the first of `protocols` that the endpoint accepts, and puts that one first.
    async fn fetch_metrics(&self, protocols: &mut [Protocol; 2]) -> io::Result<MetricsPage> {
        let fetch = |protocol| metrics_page(&self.endpoint, self.client.tls(), protocol);
        let error = match fetch(protocols[0]).await {
            Err(error)
                if !matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::ConnectionRefused) =>
            {
                error
            }
            page => return page,
        };
        let page = fetch(protocols[1]).await.map_err(|_| error)?;
        protocols.reverse();
        Ok(page)
    }

    async fn poll_metrics(&self) {
        let mut protocols = [Protocol::Http1, Protocol::Http2];
        loop {
            let sent = Timestamp::now();
            let page = self.fetch_metrics(&mut protocols).await;
            let received = Timestamp::now();
            self.update(|probe| match page {
                Ok(page) => {
                    let latest = Arc::new(Scrape::parse(&page.text));
                    if probe.member_id().is_some_and(|id| Some(id) != latest.member_id()) {
                        probe.is_balanced = true;
                        return;
                    }
                    let clock =
                        page.date.and_then(|date| ClockOffset::from_date(&date, sent, received));
                    probe.clock = clock.map(|offset| {
                        probe.clock.map_or(offset, |earlier| offset.narrowed(earlier))
                    });
                    let first = probe
                        .scrapes
                        .take()
                        .map_or_else(|| Arc::clone(&latest), |[first, _]| first);
                    probe.scrapes = Some([first, latest]);
                    probe.scrape_error = None;
                }
                Err(error) => probe.scrape_error = Some(printable(&error.to_string())),
            });
            sleep(match self.pace {
                Pace::Sparse => SPARSE_SCRAPE_INTERVAL,
                Pace::Continuous => SCRAPE_INTERVAL,
            })
            .await;
        }
    }

    async fn poll_endpoint(&self) {
        let tls = self.client.tls();
        let timeouts = self.client.timeouts();
        loop {
            let error = match Channel::open(Arc::clone(&self.endpoint), tls, timeouts).await {
                Ok(channel) => Some(self.call(channel).await),
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => None,
                Err(error) => Some(Error::unavailable(error)),
            };
            let failure = error
                .as_ref()
                .map_or(Failure::Refused, |error| Failure::Other(printable(&error.to_string())));
            self.update(|probe| (probe.failure, probe.has_responded) = (Some(failure), false));
            if let Some(error) = error
                && let Some((reason, hint)) = self.client.diagnose_tls(&self.endpoint, &error).await
            {
                let failure = Failure::Tls(format!("{}; {hint}", printable(&reason)));
                // Do not retry, because each further attempt would add a warning to the member's log.
                return self.update(|probe| probe.failure = Some(failure));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Polls the endpoint until the connection is lost, and returns the error.
    async fn call(&self, mut channel: Channel) -> Error {
        self.update(|probe| {
            probe.is_connected = true;
            probe.certificate = channel.certificate.clone();
        });
        let mut logins = self.login.subscribe();
        let mut delay = self.login_delay.filter(|_| self.client.user_name().is_some());
        loop {
            self.update(|probe| (probe.local, probe.reads) = Default::default());
            if let Err(error) = self.authenticate(&mut channel, &mut logins, &mut delay).await {
                return error;
            }
            tokio::select! {
                error = self.poll_status(&channel) => return error,
                error = self.poll_reads(&channel) => return error,
                error = self.fetch_details(&channel) => return error,
                // Every member must accept the newest token, whichever member issued it.
                _ = logins.changed() => {}
            }
        }
    }

    /// Returns once the member accepts calls on the channel. A login goes through the raft log and needs a quorum, so
    /// it is skipped if a certificate or an earlier token suffices.
    async fn authenticate(
        &self,
        channel: &mut Channel,
        logins: &mut watch::Receiver<Option<Channel>>,
        delay: &mut Option<Duration>,
    ) -> Result<(), Error> {
        let has_user = self.client.user_name().is_some();
        loop {
            let login = logins.borrow_and_update().clone();
            if let Some(login) = &login {
                channel.adopt_login(login);
            }
            // An older token may have expired, so its refusal is no fault.
            let fresh = login.filter(|_| self.initial_login.has_changed().unwrap_or(false));
            let started_at = Instant::now();
            let error = match self.status(channel).await {
                Err(error @ Error::Unavailable(_)) => return Err(error),
                Err(error @ Error::Unauthenticated(_)) => error,
                Err(error @ Error::PermissionDenied(_)) if has_user && channel.token.is_none() => {
                    error
                }
                _ => {
                    let mut probe = self.probe.lock();
                    probe.login_error = None;
                    probe.token_refusal = None;
                    probe
                        .local
                        .times
                        .extend((self.pace == Pace::Sparse).then(|| started_at.elapsed()));
                    return Ok(());
                }
            };
            let refused_login = fresh.filter(|_| error.is_unknown_token());
            let error = printable(&error.to_string());
            let refusal = refused_login.map(|login| {
                let issuer = printable(&login.endpoint.to_string());
                format!(
                    "A token that {issuer} has just issued is rejected by this member: {error}."
                )
            });
            let delay = delay.take().filter(|_| refusal.is_none());
            let reason = match (&channel.token, has_user) {
                (Some(_), _) => error,
                (None, true) => format!("no login has completed ({error})"),
                (None, false) => NEEDS_USER.to_owned(),
            };
            self.update(|probe| {
                probe.login_error = Some(reason);
                probe.token_refusal = refusal;
                probe.status = None;
            });
            tokio::select! {
                _ = logins.changed() => {}
                login = self.log_in(channel.clone(), delay) => drop(self.login.send_replace(Some(login))),
            }
        }
    }

    /// Logs in after `delay`. The future completes only if the login succeeds.
    async fn log_in(&self, mut channel: Channel, delay: Option<Duration>) -> Channel {
        if let Some(delay) = delay {
            sleep(delay).await;
            channel.token = None;
            match self.client.log_in(&mut channel).await {
                Ok(()) => return channel,
                Err(error) => {
                    self.update(|probe| probe.login_error = Some(printable(&error.to_string())))
                }
            }
        }
        pending().await
    }

    async fn status(&self, channel: &Channel) -> Result<(), Error> {
        let result = channel.maintenance().status(pb::StatusRequest {}).await.map_err(Error::from);
        let mut probe = self.probe.lock();
        if !matches!(result, Err(Error::Unavailable(_))) {
            probe.has_responded = true;
            probe.failure = None;
        }
        probe.status_error = result.as_ref().err().map(|error| printable(&error.to_string()));
        let status = result?.into_inner();
        probe.first_applied.get_or_insert(status.raft_applied_index);
        probe.status = Some(status);
        if probe.scrape().is_some_and(|scrape| scrape.member_id() != probe.member_id()) {
            probe.scrapes = None;
            probe.clock = None;
            probe.is_balanced = true;
        }
        Ok(())
    }

    async fn poll_status(&self, channel: &Channel) -> Error {
        if self.pace == Pace::Sparse {
            // `authenticate` has just made this call.
            sleep(SPARSE_CALL_INTERVAL).await;
        }
        loop {
            match self.timed(|probe| &mut probe.local, self.status(channel)).await {
                Ok(()) => {}
                Err(error @ Error::Unavailable(_)) => return error,
                // Some etcd releases allow only root to call `Status`.
                Err(_) => {
                    self.update(|probe| probe.local.error = None);
                    return pending().await;
                }
            }
        }
    }

    async fn poll_reads(&self, channel: &Channel) -> Error {
        let list = |linearizable| async move {
            let started_at = Instant::now();
            let list =
                channel.cluster().member_list(pb::MemberListRequest { linearizable }).await?;
            self.update(|probe| probe.list = Some(list.into_inner()));
            if linearizable {
                self.update(|probe| probe.confirm_list(started_at, Instant::now()));
            }
            Ok::<_, Error>(())
        };
        // Errors need not end the polling, because the `Status` calls detect a lost connection.
        let poll_reads = async {
            while !self.update(|probe| probe.is_proxy()) {
                let _ = self.timed(|probe| &mut probe.reads, list(true)).await;
            }
            Ok(())
        };
        // The local list needs no quorum. A learner rejects both kinds of calls.
        let result = match self.pace {
            Pace::Continuous => match list(false).await {
                Ok(()) => poll_reads.await,
                error => error,
            },
            Pace::Sparse
                if self.update(|probe| {
                    probe.status.as_ref().is_some_and(|status| status.is_learner)
                }) =>
            {
                Ok(())
            }
            Pace::Sparse => {
                let fallback = async {
                    sleep(LOCAL_LIST_DELAY).await;
                    if self.update(|probe| probe.list.is_none()) {
                        list(false).await
                    } else {
                        Ok(())
                    }
                };
                tokio::try_join!(poll_reads, fallback).map(drop)
            }
        };
        if let Err(error) = result {
            self.update(|probe| {
                probe.list_error = Some(printable(&error.to_string()));
                probe.reads = Calls::default();
            });
        }
        pending().await
    }

    /// Requests the details. Never completes, because the `Status` calls detect a lost connection.
    async fn fetch_details(&self, channel: &Channel) -> Error {
        self.update(|probe| probe.details = Details::default());
        let describe = || async {
            Ok(channel.member().describe(etchedpb::DescribeRequest {}).await?.into_inner())
        };
        let quotas = || async {
            let request = etchedpb::QuotasRequest { serializable: true };
            Ok(channel.space().quotas(request).await?.into_inner())
        };
        let clients = || async {
            let request = etchedpb::SampleRequest { certificates: true, ..Default::default() };
            Ok(channel.activity().sample(request).await?.into_inner())
        };
        let usage = || async {
            while !self.update(|probe| probe.lacks_space()) {
                sleep(RETRY_INTERVAL).await;
            }
            let request =
                etchedpb::UsageRequest { limit: 1, serializable: true, ..Default::default() };
            Ok(channel.space().usage(request).await?.into_inner())
        };
        tokio::join!(
            self.ask(|details| &mut details.description, describe),
            self.ask(|details| &mut details.quotas, quotas),
            self.ask(|details| &mut details.clients, clients),
            self.ask(|details| &mut details.usage, usage),
        );
        pending().await
    }

    /// Records the answer to a call, and repeats the call while it fails.
    async fn ask<T, F: Future<Output = Result<T, Error>>>(
        &self,
        select: fn(&mut Details) -> &mut Answer<T>,
        call: impl Fn() -> F,
    ) {
        loop {
            let answer = Answer::new(call().await);
            let is_final = answer.outstanding().is_none();
            self.update(|probe| *select(&mut probe.details) = answer);
            if is_final {
                return;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Records a call, and waits until the next one is due.
    async fn timed(
        &self,
        select: fn(&mut Probe) -> &mut Calls,
        call: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        let started_at = Instant::now();
        self.update(|probe| select(probe).pending_since = Some(started_at));
        let result = call.await;
        let interval = self.update(|probe| {
            let calls = select(probe);
            calls.pending_since = None;
            calls.error = result.as_ref().err().map(|error| printable(&error.to_string()));
            calls.times.extend(result.is_ok().then(|| started_at.elapsed()));
            CALL_INTERVALS_MILLIS[calls.times.len() % CALL_INTERVALS_MILLIS.len()]
        });
        sleep(match self.pace {
            Pace::Sparse => SPARSE_CALL_INTERVAL,
            Pace::Continuous if result.is_ok() => Duration::from_millis(interval),
            Pace::Continuous => RETRY_INTERVAL,
        })
        .await;
        result
    }

    fn update<T>(&self, change: impl FnOnce(&mut Probe) -> T) -> T {
        change(&mut self.probe.lock())
    }
}
