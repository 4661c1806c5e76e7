//! Finds out whether another voter is running and has a leader, even if this member cannot take part in raft.
//!
//! The probe tries the voter's peer URLs, and then its client URLs, which a firewall between members often leaves open.
//! An accepted connection proves nothing, because proxies accept connections for dead processes. A response from
//! another voter that has a leader proves that the cluster works, wherever it came from. Any weaker evidence counts
//! only at a URL that belongs to the voter alone.
//!
//! The requests do not specify a recipient. That is safe, because they are read-only, and the ids in each response are
//! verified.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use etched_cluster::member::Member;
use etched_proto::etcdserverpb as pb;
use etched_settings::Config;
use etched_transport::Error;
use futures_util::future::join_all;
use http::{HeaderValue, StatusCode, Uri};
use prost::Message as _;

use crate::peers::links::client::{
    CLUSTER_ID, GRPC_PREFIX_BYTES, PeerClient, PeerRequest, PeerResponse,
};
use crate::repair::protocol::{Caller, STATUS, Status, StatusRequest};
use crate::state::identity::Identity;

/// The probed state of a voter. If several URLs respond, the greatest value wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum VoterState {
    /// The voter does not respond, or is in standby.
    Absent,
    /// The voter is running but does not report whether it has a leader: it runs etcd, or the TLS handshake fails.
    Running,
    Leaderless,
    HasLeader,
}

/// Probes `voter`, which is one of `members`.
pub(super) async fn ask(
    config: &Config,
    identity: &Identity,
    client: &PeerClient,
    voter: &Member,
    members: &[Member],
) -> VoterState {
    let prober = Prober {
        client,
        own: identity.as_caller(),
        voter: voter.id,
        members,
        // The same as the connect timeout.
        timeout: config.election_timeout + Duration::from_secs(1),
    };
    let at_peer_urls = best(voter.peer_urls.iter().map(|url| prober.ask_peer_url(url))).await;
    if at_peer_urls > VoterState::Running {
        return at_peer_urls;
    }
    let (exclusive, uncertain) = client_urls(voter, members);
    let (at_exclusive, at_uncertain) = tokio::join!(
        best(exclusive.iter().map(|url| prober.ask_client_url(url))),
        best(uncertain.iter().map(|url| prober.ask_grpc(url))),
    );
    at_peer_urls.max(at_exclusive).max(at_uncertain)
}

async fn best(probes: impl Iterator<Item = impl Future<Output = VoterState>>) -> VoterState {
    join_all(probes).await.into_iter().max().unwrap_or(VoterState::Absent)
}

/// Returns the client URLs that only `voter` advertises, and the URLs that may lead to any member or to none. The
/// latter are the shared URLs, such as `localhost` or a load balancer, and their ports at the voter's own hosts.
fn client_urls(voter: &Member, members: &[Member]) -> (Vec<String>, BTreeSet<String>) {
    let (exclusive, shared): (Vec<_>, Vec<_>) =
        voter.client_urls.iter().cloned().partition(|url| {
            !members.iter().any(|other| other.id != voter.id && other.client_urls.contains(url))
        });
    let at_own_hosts = shared
        .iter()
        .flat_map(|url| voter.peer_urls.iter().filter_map(|peer_url| with_host_of(url, peer_url)));
    (exclusive, at_own_hosts.chain(shared.iter().cloned()).collect())
}

/// Replaces the host of `url` with that of `other`. Returns `None` unless both are TCP addresses.
fn with_host_of(url: &str, other: &str) -> Option<String> {
    let parse = |url: &str| url.parse::<Uri>().ok().filter(|_| url.starts_with("http"));
    let url = parse(url)?;
    let other = parse(other)?;
    Some(format!("{}://{}:{}", url.scheme()?, other.host()?, url.port()?))
}

struct Prober<'c> {
    client: &'c PeerClient,
    own: Caller,
    voter: u64,
    members: &'c [Member],
    timeout: Duration,
}

impl Prober<'_> {
    async fn ask_peer_url(&self, url: &str) -> VoterState {
        let body =
            serde_json::to_vec(&StatusRequest::default()).expect("StatusRequest always serializes");
        match self.client.request(url, PeerRequest::post(STATUS, body), self.timeout).await {
            Ok(response) if response.status == StatusCode::NOT_FOUND => self.ask_etcd(url).await,
            Ok(response) => read_status(&response.body, self.own, self.voter),
            Err(error) => read_error(&error),
        }
    }

    async fn ask_etcd(&self, url: &str) -> VoterState {
        let own_cluster = format!("{:x}", self.own.cluster_id);
        let is_own = |response: PeerResponse| {
            response.headers.get(CLUSTER_ID).is_some_and(|id| *id == own_cluster)
        };
        let response = self.client.request(url, PeerRequest::get("/members"), self.timeout).await;
        if response.is_ok_and(is_own) { VoterState::Running } else { VoterState::Absent }
    }

    /// Probes a client URL through `/metrics`, which needs no authentication and identifies the member in both etcd and
    /// etched. With `--listen-client-http-urls`, the URL serves only gRPC.
    async fn ask_client_url(&self, url: &str) -> VoterState {
        let voter = match self.client.request(url, PeerRequest::get("/metrics"), self.timeout).await
        {
            Ok(response) => read_metrics(&response.body, self.voter),
            Err(Error::Timeout(_)) => return VoterState::Absent,
            Err(Error::Io(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                return VoterState::Absent;
            }
            Err(error) => read_error(&error),
        };
        if voter > VoterState::Running { voter } else { voter.max(self.ask_grpc(url).await) }
    }

    /// Sends an empty transaction that requires a leader. Unlike Status, it needs no user.
    async fn ask_grpc(&self, url: &str) -> VoterState {
        let mut request = PeerRequest::empty_grpc("/etcdserverpb.KV/Txn");
        request.headers.insert("hasleader", HeaderValue::from_static("true"));
        match self.client.request(url, request, self.timeout).await {
            Ok(response) if is_from_other_voter(&response.body, self.own, self.members) => {
                VoterState::HasLeader
            }
            _ => VoterState::Absent,
        }
    }
}

/// Whether `body` is the response of another voter of this cluster to a transaction.
fn is_from_other_voter(body: &[u8], own: Caller, members: &[Member]) -> bool {
    let response =
        body.get(GRPC_PREFIX_BYTES..).and_then(|message| pb::TxnResponse::decode(message).ok());
    response.and_then(|response| response.header).is_some_and(|header| {
        header.cluster_id == own.cluster_id
            && header.member_id != own.member_id
            && members.iter().any(|member| member.id == header.member_id && !member.is_learner)
    })
}

fn read_status(body: &[u8], own: Caller, voter: u64) -> VoterState {
    let Ok(Status::Running(view)) = serde_json::from_slice(body) else { return VoterState::Absent };
    // Another member may have replaced the voter at this URL. Its report of a leader counts only if it is a voter,
    // because a learner never forgets its leader.
    let is_voter =
        view.members.iter().any(|member| member.id == view.member_id && !member.is_learner);
    if view.cluster_id != own.cluster_id || view.member_id == own.member_id {
        VoterState::Absent
    } else if view.has_leader && is_voter {
        VoterState::HasLeader
    } else if view.member_id == voter {
        VoterState::Leaderless
    } else {
        VoterState::Absent
    }
}

fn read_metrics(body: &[u8], voter: u64) -> VoterState {
    let has_sample =
        |sample: &str| body.split(|byte| *byte == b'\n').any(|line| line == sample.as_bytes());
    if !has_sample(&format!("etcd_server_id{{server_id=\"{voter:x}\"}} 1")) {
        VoterState::Absent
    } else if has_sample("etcd_server_has_leader 1") {
        VoterState::HasLeader
    } else {
        VoterState::Leaderless
    }
}

/// An unacceptable certificate or a TLS alert proves that the server is running. rustls reports both as invalid data.
fn read_error(error: &Error) -> VoterState {
    let first: &dyn std::error::Error = error;
    let mut causes = std::iter::successors(Some(first), |cause| cause.source());
    let is_tls = causes.any(|cause| {
        cause
            .downcast_ref::<io::Error>()
            .is_some_and(|io_error| io_error.kind() == io::ErrorKind::InvalidData)
    });
    if is_tls { VoterState::Running } else { VoterState::Absent }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repair::protocol::{ClusterView, Standby};

    const OWN: Caller = Caller { cluster_id: 7, member_id: 1 };
    const LEARNER: u64 = 4;

    /// Returns the probe result if the given running member responds at the peer URL of voter 2.
    fn state_from_status(cluster_id: u64, member_id: u64, has_leader: bool) -> VoterState {
        let member = |id| Member { id, is_learner: id == LEARNER, ..Member::default() };
        let members = (1..=LEARNER).map(member).collect();
        let view = ClusterView { cluster_id, member_id, members, has_leader, ..Default::default() };
        read_status(&serde_json::to_vec(&Status::Running(view)).unwrap(), OWN, 2)
    }

    #[test]
    fn status_is_ignored_unless_it_comes_from_another_voter() {
        assert_eq!(state_from_status(7, 2, true), VoterState::HasLeader);
        assert_eq!(state_from_status(7, 2, false), VoterState::Leaderless);
        assert_eq!(
            state_from_status(7, 3, true),
            VoterState::HasLeader,
            "a new voter at the same URL counts too"
        );
        assert_eq!(
            state_from_status(7, 3, false),
            VoterState::Absent,
            "another voter must not count twice"
        );
        assert_eq!(
            state_from_status(8, 2, true),
            VoterState::Absent,
            "a member of another cluster does not count"
        );
        assert_eq!(
            state_from_status(7, OWN.member_id, true),
            VoterState::Absent,
            "this member does not count"
        );
        assert_eq!(
            state_from_status(7, LEARNER, true),
            VoterState::Absent,
            "a learner does not count"
        );
        let standby = serde_json::to_vec(&Status::Standby(Standby::default())).unwrap();
        assert_eq!(read_status(&standby, OWN, 2), VoterState::Absent);
        assert_eq!(read_status(b"no healthy upstream", OWN, 2), VoterState::Absent);
    }

    #[test]
    fn metrics_with_an_unexpected_server_id_are_ignored() {
        let read = |id: &str, has_leader: u8| {
            let page = format!(
                "etcd_server_has_leader {has_leader}\netcd_server_id{{server_id=\"{id}\"}} 1\n"
            );
            read_metrics(page.as_bytes(), 0xab)
        };
        assert_eq!(read("ab", 1), VoterState::HasLeader);
        assert_eq!(read("ab", 0), VoterState::Leaderless);
        assert_eq!(read("abc", 1), VoterState::Absent);
        assert_eq!(read_metrics(b"no healthy upstream", 0xab), VoterState::Absent);
    }

    #[test]
    fn txn_response_is_ignored_unless_it_comes_from_another_voter() {
        let member = |id| Member { id, is_learner: id == LEARNER, ..Member::default() };
        let members: Vec<_> = (1..=LEARNER).map(member).collect();
        let counts = |cluster_id, member_id| {
            let header = Some(pb::ResponseHeader { cluster_id, member_id, ..Default::default() });
            let message = pb::TxnResponse { header, ..Default::default() }.encode_to_vec();
            let body = [&[0, 0, 0, 0, message.len() as u8][..], &message].concat();
            is_from_other_voter(&body, OWN, &members)
        };
        assert!(counts(7, 2) && counts(7, 3));
        assert!(!counts(8, 2), "a member of another cluster does not count");
        assert!(!counts(7, OWN.member_id), "this member does not count");
        assert!(!counts(7, LEARNER), "a learner does not count");
        assert!(!counts(7, 9), "an unknown member does not count");
        for body in [&b""[..], &[0; 5], b"no healthy upstream"] {
            assert!(!is_from_other_voter(body, OWN, &members));
        }
    }

    #[test]
    fn shared_client_url_is_also_tried_on_the_peer_hosts() {
        let member = |id| Member {
            id,
            peer_urls: vec![
                format!("http://p{id}:2380"),
                format!("http://[::{id}]:2380"),
                format!("unix://p:{id}"),
            ],
            client_urls: vec![
                "https://localhost:2379".to_owned(),
                "unix://s:1".to_owned(),
                format!("https://m{id}:2379"),
            ],
            ..Member::default()
        };
        let members = [member(1), member(2)];
        let (exclusive, uncertain) = client_urls(&members[1], &members);
        assert_eq!(exclusive, ["https://m2:2379"]);
        let expected =
            ["https://[::2]:2379", "https://localhost:2379", "https://p2:2379", "unix://s:1"];
        assert_eq!(Vec::from_iter(uncertain), expected);
    }

    #[test]
    fn tls_error_shows_that_a_voter_is_running_but_other_errors_do_not() {
        use io::ErrorKind::{ConnectionRefused, ConnectionReset, InvalidData, UnexpectedEof};
        assert_eq!(read_error(&Error::Io(InvalidData.into())), VoterState::Running);
        for kind in [ConnectionRefused, ConnectionReset, UnexpectedEof] {
            assert_eq!(read_error(&Error::Io(kind.into())), VoterState::Absent);
        }
        assert_eq!(read_error(&Error::Timeout("request")), VoterState::Absent);
    }
}
