//! Requests each peer's time every few seconds, to measure round-trip time and clock drift.
//!
//! etcd runs two such probes, one for each of its two kinds of connection. etched has only one kind of connection, and
//! runs one probe.
//!
//! Raft can also request a large probe, which shows whether a link carries full-size packets.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{HeaderName, HeaderValue};
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::time::{Instant, MissedTickBehavior};

use crate::identity::Recipient;
use crate::link::Link;
use crate::local::Hex;
use crate::request::{Channel, Target};
use crate::{Dialer, Error, IO_TIMEOUT, wire};

/// Path of a probe.
pub(crate) const PATH: &str = "/raft/probing";
/// The time between two probes is this much shorter than the read timeout, so that the connection stays open.
const MARGIN: Duration = Duration::from_secs(1);
/// How often results are reported for a healthy and for an unhealthy peer, as in etcd.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
const UNHEALTHY_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum clock drift that does not cause a warning.
const DRIFT_MAX: Duration = Duration::from_secs(1);
/// Maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 4 << 10;
/// A new sample has the weight `1 / SMOOTHING` in the smoothed round-trip time.
const SMOOTHING: u32 = 8;

/// The header that pads a large probe. etched echoes it in the response.
pub(crate) const PADDING: HeaderName = HeaderName::from_static("x-etched-padding");
/// Size of the padding. It exceeds a jumbo frame, but fits into TCP's initial congestion window.
const PADDING_BYTES: usize = 10_000;

/// The results of the last probes of a peer.
#[derive(Default)]
struct ProbeResults {
    healthy: bool,
    round_trip: Duration,
    drift: Duration,
    error: Option<Error>,
}

/// Probes the peer until the task is aborted.
pub(crate) async fn run(link: Arc<Link>) {
    let timeout = link.local.config.read_timeout;
    let mut ticks = tokio::time::interval(timeout.saturating_sub(MARGIN).max(timeout / 2));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    let mut results = ProbeResults::default();
    let mut report_at = Instant::now() + UNHEALTHY_REPORT_INTERVAL;
    loop {
        ticks.tick().await;
        let target = target(&link, "", true);
        if let Err(error) = probe(&link.local.config.dialer, &target, timeout, &mut results).await {
            results.healthy = false;
            results.error = Some(error);
        }
        report(&link, &results, &mut report_at);
    }
}

/// Sends a probe on a pooled or new connection, then returns the connection to the pool.
async fn probe(
    dialer: &Dialer,
    target: &Target,
    timeout: Duration,
    results: &mut ProbeResults,
) -> Result<(), Error> {
    let mut channel = reuse_or_connect(dialer, target, timeout).await?;
    let outcome = tokio::time::timeout(timeout, probe_once(&mut channel, results)).await;
    outcome.map_err(|_| Error::Timeout("probe"))??;
    dialer.return_to_pool(channel);
    Ok(())
}

async fn probe_once(channel: &mut Channel<'_>, results: &mut ProbeResults) -> Result<(), Error> {
    let started = Instant::now();
    let response = channel.send(request()).await?;
    if response.status() != StatusCode::OK {
        return Err(Error::Status(response.status()));
    }
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
    let their_time = parse(&body.map_err(|_| Error::Probe)?.to_bytes()).ok_or(Error::Probe)?;
    results.healthy = true;
    results.error = None;
    results.round_trip = (results.round_trip * (SMOOTHING - 1) + started.elapsed()) / SMOOTHING;
    let drift = OffsetDateTime::now_utc() - their_time - results.round_trip / 2;
    results.drift = drift.unsigned_abs();
    Ok(())
}

/// Sends a large probe, and reports how long the response took, or None after an error. A timeout is not reported.
pub(crate) async fn probe_large(link: Arc<Link>, report: impl FnOnce(Option<Duration>)) {
    let dialer = &link.local.config.dialer;
    let started = Instant::now();
    // Large probes use a separate connection pool, because a dropped large packet blocks its connection forever. Such
    // packet loss also breaks the streams that would prove the peer's identity, so no proof is required.
    let target = target(&link, "large", false);
    let timeout = 2 * dialer.timeout;
    let probing = async {
        let mut channel = reuse_or_connect(dialer, &target, timeout).await?;
        let mut request = request();
        let padding = HeaderValue::from_bytes(&[b'x'; PADDING_BYTES])
            .expect("ASCII letters are a valid header value");
        request.headers_mut().insert(PADDING, padding);
        request.headers_mut().insert(wire::SERVER_FROM, link.local.headers.id.clone());
        // Any status proves that the request arrived.
        let body = channel.send(request).await?.into_body();
        Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(|_| Error::Probe)?;
        dialer.return_to_pool(channel);
        Ok::<_, Error>(())
    };
    match tokio::time::timeout(timeout, probing).await {
        Err(_) | Ok(Err(Error::Timeout(_))) => {}
        Ok(result) => report(result.ok().map(|()| started.elapsed())),
    }
}

fn target(link: &Link, pool: &'static str, needs_proof: bool) -> Target {
    let cluster_id = link.local.config.cluster_id;
    let history = link.local.raft.history();
    let recipient = Recipient { cluster_id, member_id: link.id, history, needs_proof };
    Target { url: link.picker.pick(), recipient: Some(recipient), pool }
}

async fn reuse_or_connect<'t>(
    dialer: &Dialer,
    target: &'t Target,
    timeout: Duration,
) -> Result<Channel<'t>, Error> {
    match dialer.reuse(target) {
        Some(channel) => Ok(channel),
        None => dialer.open(target, timeout + IO_TIMEOUT).await,
    }
}

fn request() -> Request<Bytes> {
    let mut request = Request::default();
    *request.uri_mut() = http::Uri::from_static(PATH);
    request
}

/// The response to a probe.
pub(crate) fn response_body() -> String {
    let now = OffsetDateTime::now_utc().format(&Rfc3339).expect("the current year has four digits");
    format!("{{\"OK\":true,\"Now\":\"{now}\"}}\n")
}

fn parse(body: &Bytes) -> Option<OffsetDateTime> {
    let response: serde_json::Value = serde_json::from_slice(body).ok()?;
    response.get("OK")?.as_bool().filter(|ok| *ok)?;
    OffsetDateTime::parse(response.get("Now")?.as_str()?, &Rfc3339).ok()
}

/// If a report is due, logs a warning for an unhealthy peer or clock drift, and records the round-trip time.
fn report(link: &Link, results: &ProbeResults, at: &mut Instant) {
    let now = Instant::now();
    if now < *at {
        return;
    }
    *at = now + if results.healthy { REPORT_INTERVAL } else { UNHEALTHY_REPORT_INTERVAL };
    let error = results.error.as_ref().map(ToString::to_string);
    if !results.healthy {
        tracing::warn!(
            "remote-peer-id" = %Hex(link.id),
            rtt = ?results.round_trip,
            error,
            "prober detected unhealthy status"
        );
    }
    if results.drift > DRIFT_MAX {
        tracing::warn!(
            "remote-peer-id" = %Hex(link.id),
            "clock-drift" = ?results.drift,
            rtt = ?results.round_trip,
            error,
            "prober found high clock drift"
        );
    }
    link.metrics.round_trips.observe(results.round_trip.as_secs_f64());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::member::Member;

    #[test]
    fn probe_response_uses_the_go_time_format() {
        let ours = Bytes::from(response_body());
        let age = OffsetDateTime::now_utc() - parse(&ours).unwrap();
        assert!(age.whole_seconds() < 60);
        let from_go =
            Bytes::from_static(b"{\"OK\":true,\"Now\":\"2026-11-25T03:39:19.123456789+01:00\"}\n");
        assert_eq!(parse(&from_go).unwrap().unix_timestamp(), 1_795_574_359);
        for bad in ["", "{}", "{\"OK\":false,\"Now\":\"2026-11-25T03:39:19Z\"}", "{\"OK\":true}"] {
            assert_eq!(parse(&Bytes::from(bad)), None, "{bad}");
        }
    }

    #[tokio::test]
    async fn probe_measures_round_trip_time_and_clock_drift() {
        let member = Member::start(1).await;
        let target = Target::new(&member.url(), &mut request()).unwrap();
        let dialer = &member.transport.local.config.dialer;
        let mut results = ProbeResults::default();
        for _ in 0..3 {
            probe(dialer, &target, Duration::from_secs(10), &mut results).await.unwrap();
        }
        let kept = std::iter::from_fn(|| dialer.reuse(&target));
        assert_eq!(kept.count(), 1, "one connection does for all probes, and for other requests");
        assert!(results.healthy && results.round_trip > Duration::ZERO);
        assert!(results.drift < DRIFT_MAX, "{:?}", results.drift);
    }
}
