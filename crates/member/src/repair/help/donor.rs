//! Sends the local store to a peer whose store is damaged.
//!
//! No quorum is needed: any applied state is committed, and the receiver checks that its WAL continues from that state.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use etched_audit::{Origin, Outcome};
use etched_datadir::rows;
use etched_proto::MemberId;
use etched_proto::etcdserverpb::AlarmType;
use tokio::sync::mpsc;

use super::sender;
use crate::peers::send_snapshot;
use crate::repair::protocol::refusal::Refusal;
use crate::repair::protocol::{self, StoreRequest};
use crate::state::cluster::SharedCluster;
use crate::state::member::MemberState;

/// Maximum number of chunks queued for the connection.
const CHANNEL_CAPACITY: usize = 8;

/// A store transfer in progress.
pub struct StoreStream {
    /// The value of the header [`MARK`](crate::repair::protocol::MARK).
    pub mark: String,
    pub chunks: mpsc::Receiver<io::Result<Bytes>>,
}

/// Starts sending the store, after verifying that the request comes from the process at a member's peer URL.
pub(super) async fn send(
    state: &Arc<MemberState>,
    request: StoreRequest,
    from: Option<SocketAddr>,
) -> Result<StoreStream, Refusal> {
    let id = request.caller.member_id;
    let audit = |user: String, outcome: Outcome<'_>| {
        let origin = Origin { user, address: from };
        let audit = state.audit.as_ref();
        audit.inspect(|audit| audit.on_call_end(&origin, "etched/StoreTransfer", None, outcome));
    };
    if let Err(refusal) = check_sender(state, &request).await {
        audit(String::new(), Outcome::Refused(&refusal.to_string()));
        return Err(refusal);
    }
    let permit =
        Arc::clone(&state.repair.send_permit).try_acquire_owned().map_err(|_| Refusal::Busy)?;
    check_no_corrupt_alarm(&state.cluster, state.member_id)?;
    state.backlog.commit_now().await?;
    let view = state.store.view();
    let mark = send_snapshot::mark(&view);
    tracing::warn!("remote-peer-id" = %format!("{id:x}"), index = mark.index, "sending the store to a member that repairs itself");
    audit(format!("member {id:x}"), Outcome::Done(&Bytes::new()));
    let (sender, chunks) = mpsc::channel(CHANNEL_CAPACITY);
    let member = Arc::clone(state);
    let work = move || {
        etched_system::lower_priority();
        let send = |chunk: Vec<u8>| {
            member.repair.mark_under_repair(id);
            sender.blocking_send(Ok(chunk.into())).map_err(|_| io::ErrorKind::BrokenPipe.into())
        };
        if let Err(error) = rows::write(&view, &|| !member.store.flush.is_stopping(), send) {
            // The receiver may be gone.
            let _ = sender.blocking_send(Err(io::Error::other(error.to_string())));
        }
        drop(permit);
    };
    state
        .lifecycle
        .threads
        .spawn("snapshot", work)
        .map_err(|error| Refusal::Failed(error.to_string()))?;
    Ok(StoreStream { mark: protocol::write_mark(mark), chunks })
}

async fn check_sender(state: &MemberState, request: &StoreRequest) -> Result<(), Refusal> {
    let id = request.caller.member_id;
    let urls = state.cluster.peer_urls(id);
    let urls = urls.filter(|_| id != state.member_id.get()).ok_or(Refusal::NoMember(id))?;
    if sender::check_ticket(state, &urls, request.ticket).await?.damage.is_none() {
        return Err(Refusal::OtherProcess(urls.join(",")));
    }
    Ok(())
}

/// Fails while a CORRUPT alarm is active for this member or the whole cluster. Copying the store would give suspect
/// data a second vote in hash comparisons.
pub(super) fn check_no_corrupt_alarm(
    cluster: &SharedCluster,
    member_id: MemberId,
) -> Result<(), Refusal> {
    let has_alarm = |id| cluster.read().alarms.contains(&(id, AlarmType::Corrupt as i32));
    if has_alarm(0) || has_alarm(member_id.get()) { Err(Refusal::Corrupt) } else { Ok(()) }
}
