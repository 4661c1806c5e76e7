//! Verifies the sender of a store or join request by calling back its peer URL.

use crate::repair::protocol::refusal::Refusal;
use crate::repair::protocol::ticket::Ticket;
use crate::repair::protocol::{self, STATUS, Standby, Status, StatusRequest};
use crate::state::member::MemberState;

/// The status of the process at one of these URLs.
pub(super) async fn fetch_status(member: &MemberState, urls: &[String]) -> Result<Status, Refusal> {
    let request = StatusRequest::default();
    let timeout = member.config.request_timeout();
    let status = protocol::call(&member.peers.client, urls, STATUS, &request, timeout).await;
    status.map_err(|error| Refusal::Unreachable { url: urls.join(","), reason: error.to_string() })
}

/// Returns the status of the process at `urls`, provided that it sent `ticket` to the local member.
pub(super) async fn check_ticket(
    member: &MemberState,
    urls: &[String],
    ticket: Option<Ticket>,
) -> Result<Standby, Refusal> {
    let ticket = ticket.ok_or(Refusal::NoTicket)?;
    let local_urls = member.cluster.peer_urls(member.member_id.get());
    let digest = ticket.digest(&local_urls.unwrap_or_default());
    match fetch_status(member, urls).await? {
        Status::Standby(standby) if standby.digest == digest => Ok(standby),
        _ => Err(Refusal::OtherProcess(urls.join(","))),
    }
}
