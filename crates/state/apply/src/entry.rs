//! Decodes the request in a log entry.

use etched_consensus::Entry;

use crate::fatal::Fatal;
use crate::raft_request::{AuthRequest, Request};
use crate::v2_request::V2Request;
use crate::{raft_request, v2_request};

fn bad_entry(entry: &Entry, reason: String) -> Fatal {
    Fatal::BadEntry { index: entry.index, reason }
}

/// Stack size for the deepest transaction nesting that etcd's decoder accepts, 5,000 levels. Only the used part
/// consumes memory.
const STACK_BYTES: usize = 256 << 20;

/// Runs `work` on a thread with a large stack, because it may recurse for each nested transaction.
fn on_large_stack<T: Send>(
    index: u64,
    work: impl FnOnce() -> Result<T, Fatal> + Send,
) -> Result<T, Fatal> {
    let thread = std::thread::Builder::new().name("deep".to_owned()).stack_size(STACK_BYTES);
    std::thread::scope(|scope| match thread.spawn_scoped(scope, work) {
        Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
        Err(error) => Err(Fatal::Store { index, reason: format!("no thread: {error}") }),
    })
}

/// Decodes an entry and passes it to `then`. An empty entry, which begins a term, has no request.
///
/// # Errors
/// [`Fatal::BadEntry`] or [`Fatal::UnknownRequest`] if the entry cannot be interpreted. This member must not skip such
/// an entry, because the other members applied it. Errors from `then` are returned too.
pub fn with_decoded<T: Send>(
    entry: &Entry,
    then: impl FnOnce(Option<raft_request::DecodedEntry>) -> Result<T, Fatal> + Send,
) -> Result<T, Fatal> {
    if entry.data.is_empty() {
        return then(None);
    }
    match raft_request::decode(entry.data.clone()) {
        Ok(decoded) => then(Some(require_known(entry, decoded)?)),
        Err(_) if V2Request::from_entry(entry).is_some_and(|old| old.is_no_op()) => {
            let caller = etched_permissions::Caller::default();
            then(Some(raft_request::DecodedEntry { id: 0, caller, request: None, unknown: None }))
        }
        // Only unusual requests, such as deeply nested transactions, need the fallback decoder.
        Err(_) => on_large_stack(entry.index, || {
            let decoded = raft_request::decode_as_etcd(&entry.data);
            let decoded = decoded.map_err(|error| bad_entry(entry, error.to_string()))?;
            then(Some(require_known(entry, decoded)?))
        }),
    }
}

/// Returns the plaintext password of an etcd 3.4 request. In that version, each member hashes the password itself.
pub fn plaintext_password(request: &mut Request) -> Option<&mut String> {
    let Request::Auth(request) = request else { return None };
    let (plaintext, hashed) = match &mut **request {
        AuthRequest::AuthUserAdd(user) => (&mut user.password, &user.hashed_password),
        AuthRequest::AuthUserChangePassword(user) => (&mut user.password, &user.hashed_password),
        _ => return None,
    };
    (hashed.is_empty() && !plaintext.is_empty()).then_some(plaintext)
}

/// Whether the entry has a [`plaintext_password`].
pub fn has_plaintext_password(entry: &Entry) -> bool {
    // Fast path: etcd encodes fields in numeric order, so only auth and cluster requests start with the header field.
    const HEADER_TAG: [u8; 2] = [0xa2, 0x06];
    entry.data.starts_with(&HEADER_TAG)
        && raft_request::decode(entry.data.clone())
            .is_ok_and(|mut found| found.request.as_mut().and_then(plaintext_password).is_some())
}

fn require_known(
    entry: &Entry,
    decoded: raft_request::DecodedEntry,
) -> Result<raft_request::DecodedEntry, Fatal> {
    let decoded = if decoded.unknown == Some(raft_request::V2_REQUEST) {
        v2_request::decode(entry.data.clone())
            .map_err(|error| bad_entry(entry, error.to_string()))?
    } else {
        decoded
    };
    match decoded.unknown {
        Some(field) => Err(Fatal::UnknownRequest { index: entry.index, field }),
        None => Ok(decoded),
    }
}
