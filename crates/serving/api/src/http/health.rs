//! `/health`, `/livez` and `/readyz`.

use etched_apply::error::Error;
use etched_member::lifecycle::{Impairment, Lifecycle, Phase, StopReason};
use etched_member::raft::interface::handle::RaftHandle;
use etched_member::state::member::MemberState;
use etched_member::state::reads::Reads;
use etched_member_metrics::Metrics;
use etched_proto::etcdserverpb::AlarmType;
use etched_settings::Config;
use http::{Response, StatusCode};

use etched_net::grpc::Body;
use etched_net::plain::{query_values, text};

/// The checks that `/livez` and `/readyz` run, in the order in which they are run and reported.
const LIVEZ: &[&str] = &["serializable_read"];
const READYZ: &[&str] =
    &["data_corruption", "serializable_read", "linearizable_read", "non_learner"];

/// Why a check has failed.
#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error("alarm activated: CORRUPT")]
    Corrupt,
    #[error("not supported for learner")]
    Learner,
    #[error("the member is not published yet")]
    Unpublished,
    #[error("{0}")]
    Stalled(Phase),
    #[error("{}", .0.status().1)]
    Read(Error),
}

/// Why `/health` reports a failure. The texts are etcd's.
#[derive(Debug, thiserror::Error)]
enum Unhealthy {
    #[error("ALARM {0}")]
    Alarm(&'static str),
    #[error("RAFT NO LEADER")]
    NoLeader,
    #[error("RANGE ERROR:{0}")]
    Range(CheckError),
}

/// Whether `path` is one of `/livez`, `/readyz` or a single check below them.
pub(super) fn is_check(path: &str) -> bool {
    split(path).is_some()
}

/// Splits a path into the endpoint name, the endpoint's list of checks, and the individual check that the path selects,
/// if any.
fn split(path: &str) -> Option<(&'static str, &'static [&'static str], Option<&'static str>)> {
    for (endpoint, checks) in [("livez", LIVEZ), ("readyz", READYZ)] {
        let Some(rest) = path.strip_prefix('/').and_then(|p| p.strip_prefix(endpoint)) else {
            continue;
        };
        if rest.is_empty() {
            return Some((endpoint, checks, None));
        }
        let selected = checks.iter().find(|check| rest.strip_prefix('/') == Some(check));
        return selected.map(|selected| (endpoint, checks, Some(*selected)));
    }
    None
}

/// Logs the line that etcd has for this cause.
fn report_cause(cause: &Unhealthy) {
    match cause {
        Unhealthy::Alarm(alarm) => tracing::warn!(alarm, "serving /health false due to an alarm"),
        Unhealthy::Range(error) => {
            let error = error.to_string();
            tracing::warn!(error, "serving /health false; Range fails");
        }
        Unhealthy::NoLeader => tracing::warn!("serving /health false; no leader"),
    }
}

/// Serves `/health`. The response reports the first check that fails.
pub(super) async fn health(member: &MemberState, query: Option<&str>) -> Response<Body> {
    match unhealthy_reason(member, query).await {
        None => {
            member.metrics.health_success.inc();
            let mut response = text(StatusCode::OK, r#"{"health":"true","reason":""}"#);
            response.headers_mut().remove("x-content-type-options");
            response
        }
        Some(cause) => {
            member.metrics.health_failures.inc();
            report_cause(&cause);
            let body = format!("{{\"health\":\"false\",\"reason\":\"{cause}\"}}\n");
            text(StatusCode::SERVICE_UNAVAILABLE, body)
        }
    }
}

async fn unhealthy_reason(member: &MemberState, query: Option<&str>) -> Option<Unhealthy> {
    let serializable = query_values(query, "serializable").any(|value| value == "true");
    let alarms = member.cluster.read().alarms_by_type(0);
    for alarm in alarms {
        let name = AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |kind| kind.as_str_name());
        if !query_values(query, "exclude").any(|excluded| excluded == name) {
            return Some(Unhealthy::Alarm(name));
        }
    }
    if !serializable && !member.reads.has_leader_soon().await {
        return Some(Unhealthy::NoLeader);
    }
    if !serializable
        && let Err(error) =
            check_reads_and_writes(&member.reads, &member.raft, &member.lifecycle).await
    {
        return Some(Unhealthy::Range(error));
    }
    None
}

/// Serves `/livez`, `/readyz` and the paths of their individual checks.
pub(super) async fn check(member: &MemberState, path: &str, query: Option<&str>) -> Response<Body> {
    let Some((endpoint, checks, selected)) = split(path) else {
        return text(StatusCode::NOT_FOUND, "404 page not found\n");
    };
    let excluded =
        |name: &str| selected.is_none() && query_values(query, "exclude").any(|e| e == name);
    let mut lines = String::new();
    let mut failed = false;
    let requested = checks.iter().filter(|name| selected.is_none_or(|selected| selected == **name));
    for &name in requested.filter(|name| !excluded(name)) {
        let outcome = run(member, name).await;
        record(&member.metrics, endpoint, name, outcome.is_ok());
        match outcome {
            Ok(()) => lines.push_str(&format!("[+]{name} ok\n")),
            Err(error) => {
                failed = true;
                lines.push_str(&format!("[-]{name} failed: {error}\n"));
            }
        }
    }
    if failed {
        return text(StatusCode::SERVICE_UNAVAILABLE, lines + "\n");
    }
    if query_values(query, "verbose").next().is_none() {
        lines.clear();
    }
    text(StatusCode::OK, lines + "ok\n")
}

/// Waits until the member has published its name and URLs to the cluster. This is needed because the metrics port opens
/// before a new member accepts clients.
async fn check_published(config: &Config, lifecycle: &Lifecycle) -> Result<(), CheckError> {
    let waited = tokio::time::timeout(config.request_timeout(), lifecycle.published());
    waited.await.map_err(|_| CheckError::Unpublished)
}

/// Checks that the member can process both reads and writes. In etcd, reads hang whenever writes hang. In etched, reads
/// keep working while fsync stalls, so a successful read alone does not prove that the member is healthy.
async fn check_reads_and_writes(
    reads: &Reads,
    raft: &RaftHandle,
    lifecycle: &Lifecycle,
) -> Result<(), CheckError> {
    let phase = lifecycle.phase();
    // A stopping member can still serve for some seconds, but load balancers must not send it new clients.
    if phase.stop_reason() == Some(StopReason::Requested) {
        return Err(CheckError::Read(Error::Stopped));
    }
    if raft.lacks_wal() {
        return Err(CheckError::Read(Error::FilesGone));
    }
    if phase.has(Impairment::Stalled) && raft.leader().is_some() {
        return Err(CheckError::Stalled(phase));
    }
    reads.wait_for_raft_thread().await.map_err(CheckError::Read)
}

fn record(metrics: &Metrics, endpoint: &str, name: &str, ok: bool) {
    let status = if ok { "success" } else { "error" };
    metrics.healthcheck.with_label_values(&[endpoint, name]).set(f64::from(ok));
    metrics.healthchecks.with_label_values(&[endpoint, name, status]).inc();
}

async fn run(member: &MemberState, name: &str) -> Result<(), CheckError> {
    match name {
        "data_corruption" if member.cluster.read().has_alarm(AlarmType::Corrupt) => {
            Err(CheckError::Corrupt)
        }
        "linearizable_read" => {
            check_reads_and_writes(&member.reads, &member.raft, &member.lifecycle).await?;
            check_published(&member.config, &member.lifecycle).await
        }
        "non_learner" if member.raft.is_learner() => Err(CheckError::Learner),
        // A serializable read needs only this member, so a response is proof enough.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_check_is_served_only_under_its_own_endpoint() {
        assert!(is_check("/livez"));
        assert!(is_check("/readyz/non_learner"));
        assert!(!is_check("/livez/non_learner"));
        assert!(!is_check("/livezz"));
        assert!(!is_check("/readyz/"));
    }

    #[test]
    fn query_parameter_may_be_repeated_or_have_no_value() {
        let query = Some("exclude=a&verbose&exclude=b");
        assert_eq!(query_values(query, "exclude").collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(query_values(query, "verbose").count(), 1);
        assert_eq!(query_values(None, "verbose").count(), 0);
    }
}
