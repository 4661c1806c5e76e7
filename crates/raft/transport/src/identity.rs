//! Verifies that a response comes from the intended member. An address can be reassigned to another member or cluster.
//!
//! ```text
//! request: x-etched-to, plus the history on a new connection ──> rejected, without effect, by any other member
//! response ─┬─ with x-etched-member ─────> trusted if the header identifies the recipient
//!           └─ without x-etched-member ──> trusted if the recipient's raft stream is open at the same address
//! ```
//! etcd and etched 0.1 do not identify themselves in responses. An open raft stream identifies them instead, because
//! they accept a stream request only if the request contains their cluster id and member id.

use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

use crate::Error;
use crate::wire::{CLUSTER_ID, HISTORY, header_str, parse_id};

/// Request header with the cluster id and member id of the intended recipient.
pub(crate) const RECIPIENT: HeaderName = HeaderName::from_static("x-etched-to");
/// Response header with the cluster id and member id of the responder.
pub const RESPONDER: HeaderName = HeaderName::from_static("x-etched-member");

/// The intended recipient of a request. The [`Dialer`](crate::Dialer) reads it from the request's extensions.
#[derive(Debug, Clone)]
pub struct Recipient {
    /// The recipient's cluster id.
    pub cluster_id: u64,
    /// The recipient's member id.
    pub member_id: u64,
    /// The sender's [history](crate::Raft::history), which distinguishes the intended recipient from a restored copy
    /// that has the same ids.
    pub history: Option<String>,
    /// Whether the responder's identity must be proven. This is false while the sender is joining, starting or being
    /// repaired, because the sender has no raft streams at those times. A response without a member id is then trusted,
    /// unless it carries a different cluster id.
    pub needs_proof: bool,
}

/// The evidence that a response comes from the intended member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Proof {
    /// The response carries the member's id in a header.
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

    /// Verifies that a response comes from this recipient. `known` is the proof established earlier for the same
    /// connection. Behind a proxy, each response can come from a different process, so [`Proof::Named`] is valid for
    /// one response only.
    pub(crate) fn verify<B>(
        &self,
        response: &Response<B>,
        known: Option<Proof>,
    ) -> Result<Option<Proof>, Error> {
        let headers = response.headers();
        let expected = header_value(self.cluster_id, self.member_id);
        if parse_id(header_str(headers, &CLUSTER_ID)).is_some_and(|id| id != self.cluster_id) {
            return Err(Error::ClusterIdMismatch);
        }
        let responder = headers.get(RESPONDER);
        if response.status() == StatusCode::MISDIRECTED_REQUEST
            || responder.is_some_and(|responder| responder != expected)
        {
            return Err(Error::OtherMember(self.member_id));
        }
        match known.filter(|known| *known != Proof::Named).or(responder.map(|_| Proof::Named)) {
            None if self.needs_proof => Err(Error::Unidentified(self.member_id)),
            proof => Ok(proof),
        }
    }
}

pub(crate) fn header_value(cluster_id: u64, member_id: u64) -> HeaderValue {
    HeaderValue::try_from(format!("{cluster_id:x}/{member_id:x}"))
        .expect("hex digits are a valid header value")
}
