//! Asks the senders of held messages whether this member has run before; see
//! [`FirstContact`](crate::repair::evidence::first_contact::FirstContact).

use etched_proto::raftpb::Message;
use futures_util::future::join_all;

use crate::peers;
use crate::repair::evidence::damage::{Damage, DamageKind, DataFault};
use crate::repair::evidence::first_contact::Standing;
use crate::repair::protocol::survey;
use crate::state::member::MemberState;

/// Passes the held messages to raft, or stops the member. Returns when the member has applied an entry of a leader.
pub(crate) async fn run(member: &MemberState) {
    let contact = &member.repair.first_contact;
    while contact.is_required() {
        let _ =
            tokio::time::timeout(member.config.election_timeout, contact.has_held.notified()).await;
        contact.set_required(is_empty(member));
        join_all(contact.take_held().into_iter().map(|message| check_sender(member, message)))
            .await;
    }
}

/// A member publishes its client URLs only after this has become false.
fn is_empty(member: &MemberState) -> bool {
    member.repair.history.lock().is_unused()
}

async fn check_sender(member: &MemberState, message: Message) {
    let contact = &member.repair.first_contact;
    if !contact.admits(&message) {
        match has_run_before(member, message.from()).await {
            _ if !is_empty(member) => contact.set_required(false),
            Some(false) => contact.record_answer(Standing::of(&message).expect("it was held")),
            Some(true) => return member.stop_for(lost_data(member)),
            // The request has logged the reason. The sender repeats its message.
            None => return tokio::time::sleep(member.config.election_timeout / 2).await,
        }
    }
    // A full inbox drops the message, which raft tolerates.
    let _ = peers::receive_checked(member, message);
}

/// Returns whether the peer `id` lists the local member with client URLs, or `None` if it does not respond.
async fn has_run_before(member: &MemberState, id: u64) -> Option<bool> {
    let mut urls = member.cluster.peer_urls(id).unwrap_or_default();
    for url in member.repair.first_contact.urls(id) {
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    // A joining member has no streams yet, with which an etcd peer could prove its identity.
    let client = member.peers.client.for_unverified_recipient(member.cluster_id, id, None);
    // Connecting, TLS and the request take up to four round trips.
    let view = survey::fetch_members(&client, &urls, 3 * member.config.election_timeout).await?;
    let own = view.members.iter().find(|listed| listed.has_id(member.member_id));
    (view.cluster_id == member.cluster_id && !view.members.is_empty())
        .then(|| own.is_some_and(|own| !own.client_urls.is_empty()))
}

fn lost_data(member: &MemberState) -> DataFault {
    let reason = format!(
        "member {:x} has already been bootstrapped: the cluster knows this member, but its data is missing. First \
         check --data-dir, --wal-dir and the mounts",
        member.member_id
    );
    DataFault::Damage(Damage { kind: DamageKind::Member, reason })
}
