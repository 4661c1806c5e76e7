//! Counts requests and bytes by caller and by prefix, for as long as a sample waits.
//!
//! A caller is charged for every message, even if the request fails. A prefix is charged only for operations that
//! succeed, and in a transaction only for the branch that ran.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use etched_apply::error::Error;
use etched_member::auth::callers::Authorizer;
use etched_net::grpc::{Framed, Method};
use etched_proto::etcdserverpb::request_op::Request;
use etched_proto::etcdserverpb::response_op::Response;
use etched_proto::etchedpb::{CallerLoad, PrefixLoad, SampleResponse};
use etched_proto::{etcdserverpb as pb, txn, v3electionpb, v3lockpb};
use parking_lot::Mutex;
use prost::Message as _;

use super::party::{Name, Party};
use super::summary::{self, Summary};
use super::view::{NAME_BYTES_MAX, View};

/// Maximum number of concurrent windows of administrators, and of all other users together. Further samples are refused.
const WINDOWS_MAX: usize = 8;
/// The same for one user without the root role.
const USER_WINDOWS_MAX: usize = 2;
/// Keys are grouped by this many levels below the requested prefix.
const LEVELS: usize = 2;

/// The windows that are open.
#[derive(Default)]
pub(crate) struct Windows {
    is_any_open: AtomicBool,
    last_id: AtomicU64,
    open: Mutex<Vec<Window>>,
}

struct Window {
    id: u64,
    view: View,
    total: [u64; 3],
    /// Requests, received bytes and sent bytes.
    callers: Summary<Name, 3>,
    /// Reads, their bytes, writes and their bytes.
    prefixes: Summary<Vec<u8>, 4>,
}

/// Counts until it is closed or dropped.
pub(crate) struct OpenWindow<'a> {
    windows: &'a Windows,
    id: u64,
}

/// An operation on keys.
#[derive(Clone)]
pub(crate) struct Access {
    key: Bytes,
    range_end: Bytes,
    /// As in [`Window::prefixes`].
    amounts: [u64; 4],
}

impl Windows {
    /// # Errors
    /// [`Error::TooManyRequests`].
    pub(crate) fn open(&self, view: View) -> Result<OpenWindow<'_>, Error> {
        let mut open = self.open.lock();
        let users = || open.iter().map(|window| window.view.only_user());
        let user = view.only_user();
        if users().filter(|other| other.is_some() == user.is_some()).count() >= WINDOWS_MAX
            || (user.is_some()
                && users().filter(|other| *other == user).count() >= USER_WINDOWS_MAX)
        {
            return Err(Error::TooManyRequests);
        }
        let id = self.last_id.fetch_add(1, Ordering::Relaxed);
        let callers = Summary::new();
        let prefixes = Summary::new();
        open.push(Window { id, view, total: [0; 3], callers, prefixes });
        self.is_any_open.store(true, Ordering::Relaxed);
        Ok(OpenWindow { windows: self, id })
    }

    pub(crate) fn is_any_open(&self) -> bool {
        self.is_any_open.load(Ordering::Relaxed)
    }

    /// Counts one request message.
    pub(crate) fn received(&self, party: &Party, bytes: usize) {
        if self.is_any_open() {
            self.add_messages(party, [1, bytes as u64, 0]);
        }
    }

    pub(crate) fn sent(&self, party: &Party, bytes: usize) {
        if self.is_any_open() {
            self.add_messages(party, [0, 0, bytes as u64]);
        }
    }

    #[cold]
    fn add_messages(&self, party: &Party, amounts: [u64; 3]) {
        for window in self.open.lock().iter_mut() {
            if window.view.prefix.is_empty() && window.view.shows(party) {
                window.add_caller(party, amounts);
            }
        }
    }

    /// Counts operations of `party`. A window with a prefix charges the caller only here.
    #[cold]
    pub(crate) fn accessed(&self, authorizer: &Authorizer, party: &Party, accesses: &[Access]) {
        for window in self.open.lock().iter_mut().filter(|window| window.view.shows(party)) {
            for Access { key, range_end, amounts } in accesses {
                let view = &window.view;
                if !key.starts_with(&view.prefix) || !view.may_read(authorizer, key, range_end) {
                    continue;
                }
                window.prefixes.add(group(key, view.prefix.len()), *amounts);
                if !window.view.prefix.is_empty() {
                    let [reads, read_bytes, writes, written_bytes] = *amounts;
                    window.add_caller(party, [reads + writes, written_bytes, read_bytes]);
                }
            }
        }
    }

    fn remove(&self, id: u64) -> Option<Window> {
        let mut open = self.open.lock();
        let position = open.iter().position(|window| window.id == id)?;
        self.is_any_open.store(open.len() > 1, Ordering::Relaxed);
        Some(open.swap_remove(position))
    }
}

impl Window {
    fn add_caller(&mut self, party: &Party, amounts: [u64; 3]) {
        summary::add(&mut self.total, amounts);
        self.callers.add(&party.name, amounts);
    }
}

impl OpenWindow<'_> {
    /// Stops counting, and reports the load.
    pub(crate) fn close(self, response: &mut SampleResponse) {
        let window = self.windows.remove(self.id).expect("only its handle removes a window");
        let load = |caller, [requests, received_bytes, sent_bytes]: [u64; 3]| CallerLoad {
            caller,
            requests,
            received_bytes,
            sent_bytes,
        };
        let prefix = |(prefix, sums): (Vec<u8>, [u64; 4])| {
            let [reads, read_bytes, writes, written_bytes] = sums;
            PrefixLoad { prefix: prefix.into(), reads, read_bytes, writes, written_bytes }
        };
        response.is_approximate = window.callers.has_evicted || window.prefixes.has_evicted;
        response.total = Some(load(None, window.total));
        let callers = window.callers.into_rows();
        response.callers = callers.map(|(name, sums)| load(Some(name.to_proto()), sums)).collect();
        response.prefixes = window.prefixes.into_rows().map(prefix).collect();
    }
}

impl Drop for OpenWindow<'_> {
    fn drop(&mut self) {
        self.windows.remove(self.id);
    }
}

/// Returns the prefix under which `key` is counted, if its first `skipped` bytes were requested.
fn group(key: &[u8], skipped: usize) -> &[u8] {
    // A slash at the start of the rest ends no level.
    let slashes = key.iter().enumerate().skip(skipped + 1).filter(|(_, byte)| **byte == b'/');
    let end = slashes.take(LEVELS).last().map_or(key.len(), |(position, _)| position + 1);
    &key[..end.min(NAME_BYTES_MAX)]
}

impl Access {
    /// Returns the operations of a unary call that has succeeded.
    pub(crate) fn of_call(method: Method, request: &Bytes, response: &Framed) -> Vec<Self> {
        let body = request.clone();
        let queued = |name: Bytes| Self::write([&name[..], b"/"].concat().into(), Bytes::new(), 0);
        let mut accesses = Vec::new();
        let mut add = |operation| Self::add(&operation, None, response.len(), &mut accesses);
        // A message that only Go's rules can decode is not counted.
        let _ = match method {
            Method::Range => {
                pb::RangeRequest::decode(body).map(Request::RequestRange).map(&mut add)
            }
            Method::Put => pb::PutRequest::decode(body).map(Request::RequestPut).map(&mut add),
            Method::DeleteRange => {
                pb::DeleteRangeRequest::decode(body).map(Request::RequestDeleteRange).map(&mut add)
            }
            Method::Txn => txn::decode(body).map(|request| {
                let whole =
                    if let Framed::Whole(_) = response { Some(response.summary()) } else { None };
                let outcome = whole.and_then(|bytes| pb::TxnResponse::decode(bytes).ok());
                Self::add_txn(&request, outcome.as_ref(), response.len(), &mut accesses);
            }),
            Method::Lock => {
                v3lockpb::LockRequest::decode(body).map(|lock| accesses.push(queued(lock.name)))
            }
            Method::Campaign => v3electionpb::CampaignRequest::decode(body)
                .map(|campaign| accesses.push(queued(campaign.name))),
            _ => Ok(()),
        };
        accesses
    }

    /// Adds one operation. Without its `outcome`, it is taken to have caused `bytes` of the response.
    fn add(
        operation: &Request,
        outcome: Option<&Response>,
        bytes: usize,
        accesses: &mut Vec<Self>,
    ) {
        let access = match operation {
            Request::RequestRange(range) => {
                Self::read(range).with_bytes(1, outcome.map_or(bytes, Response::encoded_len))
            }
            Request::RequestPut(put) => Self::write(put.key.clone(), Bytes::new(), put.value.len()),
            Request::RequestDeleteRange(delete) => {
                Self::write(delete.key.clone(), delete.range_end.clone(), 0)
            }
            Request::RequestTxn(nested) => {
                let outcome = outcome.and_then(|outcome| match outcome {
                    Response::ResponseTxn(outcome) => Some(outcome),
                    _ => None,
                });
                return Self::add_txn(nested, outcome, bytes, accesses);
            }
        };
        accesses.push(access);
    }

    /// Adds the branch that ran. A response that is sent in chunks has no `outcome`, and counts as a success.
    fn add_txn(
        request: &pb::TxnRequest,
        outcome: Option<&pb::TxnResponse>,
        bytes: usize,
        accesses: &mut Vec<Self>,
    ) {
        let succeeded = outcome.is_none_or(|outcome| outcome.succeeded);
        let branch = if succeeded { &request.success } else { &request.failure };
        for (position, operation) in branch.iter().enumerate() {
            let outcome = outcome.and_then(|txn| txn.responses.get(position)?.response.as_ref());
            if let Some(operation) = &operation.request {
                Self::add(operation, outcome, bytes / branch.len(), accesses);
            }
        }
    }

    /// A read that has no amounts yet.
    pub(crate) fn read(range: &pb::RangeRequest) -> Self {
        Self { key: range.key.clone(), range_end: range.range_end.clone(), amounts: [0; 4] }
    }

    /// The same range, read this many times and with this many bytes.
    pub(crate) fn with_bytes(self, reads: u64, bytes: usize) -> Self {
        Self { amounts: [reads, bytes as u64, 0, 0], ..self }
    }

    fn write(key: Bytes, range_end: Bytes, value_bytes: usize) -> Self {
        Self { amounts: [0, 0, 1, (key.len() + value_bytes) as u64], key, range_end }
    }
}

#[cfg(test)]
mod tests {
    use etched_permissions::Caller;

    use super::*;

    #[test]
    fn key_is_counted_two_levels_below_the_requested_prefix() {
        for (prefix, key, expected) in [
            ("", "/a/b/c/d", "/a/b/"),
            ("", "a/b/c/d", "a/b/"),
            ("", "/a/b", "/a/"),
            ("", "/a", "/a"),
            ("/a/", "/a/b/c/d/e", "/a/b/c/"),
            ("/a", "/a/b/c/d/e", "/a/b/c/"),
            ("/a/", "/a/b", "/a/b"),
            ("/a/", "/a/", "/a/"),
        ] {
            assert_eq!(group(key.as_bytes(), prefix.len()), expected.as_bytes(), "{key}");
        }
        assert_eq!(group(&[b'k'; 5000], 0).len(), NAME_BYTES_MAX);
    }

    #[test]
    fn users_cannot_take_the_windows_of_others_or_of_administrators() {
        let windows = Windows::default();
        let open = |user: Option<usize>| {
            let user = user.map(|number| Caller { username: number.to_string(), revision: 1 });
            windows.open(View { user, prefix: Bytes::new() }).ok()
        };
        let of_one: Vec<_> = (0..100).filter_map(|_| open(Some(0))).collect();
        let of_others: Vec<_> = (1..100).filter_map(|user| open(Some(user))).collect();
        let of_root: Vec<_> = (0..100).filter_map(|_| open(None)).collect();
        assert_eq!([of_one.len(), of_others.len(), of_root.len()], [2, 6, 8]);
        drop((of_one, of_others));
        assert!(windows.is_any_open());
        drop(of_root);
        assert!(!windows.is_any_open());
    }
}
