//! Checks that a response comes from the member that was meant. An address can pass to another member or another cluster.
//!
//! ```text
//! request: x-etched-to, and on a new connection the history ──> another member refuses it, and does nothing
//! response ─┬─ has x-etched-member ──> believed if that is the recipient
//!           └─ names no member ──────> believed if the connection was made where the recipient's raft stream is open
//! ```
//! etcd and etched 0.1 name no member. But they open a stream only if its request names their cluster and their id.

use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

use crate::Error;
use crate::wire::{CLUSTER_ID, HISTORY, header_str, parse_id};

/// The ids of the cluster and the member that a request is for.
pub(crate) const RECIPIENT: HeaderName = HeaderName::from_static("x-etched-to");
/// The same ids in the response.
pub const RESPONDER: HeaderName = HeaderName::from_static("x-etched-member");

/// The member that a request is for. The [`Dialer`](crate::Dialer) looks for it among the extensions of the request.
#[derive(Debug, Clone)]
pub struct Recipient {
    /// The id of its cluster.
    pub cluster_id: u64,
    /// Its own id.
    pub member_id: u64,
    /// The sender's [history](crate::Raft::history), which distinguishes the member from a restored copy with the same
    /// ids.
    pub history: Option<String>,
    /// False while the sender is joining, starting or being repaired. It has no streams then, so it trusts a response
    /// without a member id, unless the response names another cluster.
    pub needs_proof: bool,
}

/// The evidence that a response comes from the intended member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Proof {
    /// The response names the member.
    Named,
    /// The stream with this [number](crate::routes::Route::number) was open at the same address.
    Stream(u64),
}

impl Recipient {
    pub(crate) fn add_headers(&self, headers: &mut HeaderMap, is_new_connection: bool) {
        headers.insert(RECIPIENT, header_value(self.cluster_id, self.member_id));
        if is_new_connection
            && let Some(Ok(history)) = self.history.as_ref().map(HeaderValue::try_from)
        {
            headers.insert(HISTORY, history);
        }
    }

    /// Checks the sender of a response. `known` is the previous proof of the connection. Behind a proxy, each response
    /// can come from another process, so [`Proof::Named`] is valid for one response only.
    pub(crate) fn verify<B>(
        &self,
        response: &Response<B>,
        known: Option<Proof>,
    ) -> Result<Option<Proof>, Error> {
        let headers = response.headers();
        let own = header_value(self.cluster_id, self.member_id);
        if parse_id(header_str(headers, &CLUSTER_ID)).is_some_and(|id| id != self.cluster_id) {
            return Err(Error::ClusterIdMismatch);
        }
        let named = headers.get(RESPONDER);
        if response.status() == StatusCode::MISDIRECTED_REQUEST
            || named.is_some_and(|named| named != own)
        {
            return Err(Error::OtherMember(self.member_id));
        }
        match known.filter(|known| *known != Proof::Named).or(named.map(|_| Proof::Named)) {
            None if self.needs_proof => Err(Error::Unidentified(self.member_id)),
            proof => Ok(proof),
        }
    }
}

pub(crate) fn header_value(cluster_id: u64, member_id: u64) -> HeaderValue {
    HeaderValue::try_from(format!("{cluster_id:x}/{member_id:x}")).expect("hex digits")
}
