//! Verifies the sender of a store or join request by calling back its peer URL.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};

use crate::peers::links::PeerHandles;
use crate::repair::evidence::protocol::{self, STATUS, Standby, Status, StatusRequest};
use crate::repair::evidence::refusal::Refusal;
use crate::repair::evidence::ticket::Ticket;
use crate::state::blocking::{self, IfRefused};
use crate::state::config::Config;
use crate::state::member::MemberState;

/// The status of the process at one of these URLs.
pub(super) async fn fetch_status(
    config: &Config,
    peers: &PeerHandles,
    urls: &[String],
) -> Result<Status, Refusal> {
    let request = StatusRequest::default();
    let timeout = config.request_timeout();
    let status = protocol::call(&peers.client, urls, STATUS, &request, timeout).await;
    status.map_err(|error| Refusal::Unreachable { url: urls.join(","), reason: error.to_string() })
}

/// Returns the status of the process at `urls`, provided that it sent `ticket` to the local member. etched 0.1.0 does
/// not send tickets and passes this check without one, so the caller must verify the sender in another way if `ticket`
/// is `None`.
pub(super) async fn check_ticket(
    member: &MemberState,
    urls: &[String],
    ticket: Option<Ticket>,
) -> Result<Standby, Refusal> {
    let local_urls =
        member.cluster.read().member(member.member_id).map(|local| local.peer_urls.clone());
    let digest = ticket.map(|ticket| ticket.digest(&local_urls.unwrap_or_default()));
    match fetch_status(&member.config, &member.peers, urls).await? {
        Status::Standby(standby) if standby.digest == digest => Ok(standby),
        _ => Err(Refusal::OtherProcess(urls.join(","))),
    }
}

/// Checks that a connection comes from the host of one of these URLs. `from` is None for a unix socket.
pub(super) async fn check_address(urls: &[String], from: Option<IpAddr>) -> Result<(), Refusal> {
    for (scheme, authority) in urls.iter().filter_map(|url| url.split_once("://")) {
        let matches = match from.map(|from| from.to_canonical()) {
            None => scheme.starts_with("unix"),
            Some(from) => look_up(authority).await.is_some_and(|addresses| {
                addresses.iter().any(|address| {
                    address.ip() == from || address.ip().is_loopback() && from.is_loopback()
                })
            }),
        };
        if matches {
            return Ok(());
        }
    }
    Err(Refusal::OtherAddress(urls.join(",")))
}

async fn look_up(authority: &str) -> Option<Vec<SocketAddr>> {
    if let Ok(address) = authority.parse() {
        return Some(vec![address]);
    }
    let name = authority.to_owned();
    blocking::run(IfRefused::Skip, move || name.to_socket_addrs().ok().map(Vec::from_iter)).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sender_address_must_match_the_peer_url_host() {
        for (url, from, is_accepted) in [
            ("https://192.0.2.1:2380", "::ffff:192.0.2.1", true),
            ("https://192.0.2.1:2380", "192.0.2.2", false),
            ("https://192.0.2.1:2380", "127.0.0.1", false),
            ("https://192.0.2.1:2380", "a unix socket", false),
            ("http://127.0.0.2:2380", "127.0.0.1", true),
            ("unix://member:1", "a unix socket", true),
        ] {
            let checked = check_address(&[url.to_owned()], from.parse().ok()).await;
            assert_eq!(checked.is_ok(), is_accepted, "{from} for {url}");
        }
    }
}
