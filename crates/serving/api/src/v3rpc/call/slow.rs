//! Logs slow requests with etcd's messages and fields: the request, the size of its response, and its client.
//!
//! A fast request incurs no logging cost. Keys are truncated and quoted, and values are logged only by size.

use std::time::Duration;

use bytes::Bytes;
use etched_member::state::member::MemberState;
use etched_mvcc::check;
use etched_proto::etcdserverpb as pb;
use etched_proto::schema::Schema;
use etched_proto::text;
use prost::Message as _;
use tonic::Status;

use crate::activity::Party;
use etched_net::grpc::{Framed, Method, PREFIX_LEN};

/// A slow request to log.
pub(crate) struct SlowRequest<'a> {
    pub(crate) member: &'a MemberState,
    pub(crate) method: Method,
    pub(crate) party: &'a Party,
    /// The message as the client sent it.
    pub(crate) request: Bytes,
    pub(crate) took: Duration,
    pub(crate) result: &'a Result<Framed, Status>,
}

/// The size of a request and its response. As in etcd, -1 means that a number does not apply.
struct RequestStats {
    request_count: i64,
    request_bytes: i64,
    response_count: i64,
    response_bytes: i64,
}

const NO_STATS: RequestStats =
    RequestStats { request_count: -1, request_bytes: -1, response_count: -1, response_bytes: -1 };

impl SlowRequest<'_> {
    /// Logs a warning for each threshold that the request exceeded.
    #[cold]
    pub(crate) fn report(&self) {
        let config = &self.member.config;
        if self.took > config.warning_apply {
            self.report_read(config.warning_apply);
        }
        if self.took > config.warning_request {
            self.report_request();
        }
    }

    /// Logs a slow read as a slow apply, as etcd does, although reads are not applied.
    fn report_read(&self, expected: Duration) {
        let prefix = match self.method {
            Method::Range => "read-only range ",
            Method::Txn if self.is_read_only_txn() => "read-only txn ",
            _ => return,
        };
        let response = match self.result {
            Ok(response) => {
                // As in etcd, the logged size counts the header's revision, but not the other header fields.
                let header_bytes = self.member.raft.header(0).encoded_len();
                let size = (response.len() - PREFIX_LEN).saturating_sub(header_bytes);
                format!("{}size:{size}", self.format_range_counts())
            }
            Err(_) => String::new(),
        };
        let error = self.result.as_ref().err().map(|status| status.message().to_owned());
        self.member.metrics.slow_apply.inc();
        tracing::warn!(
            took = ?self.took,
            "expected-duration" = ?expected,
            prefix,
            request = self.content(),
            response,
            error,
            user = self.party.log_name(),
            "apply request took too long"
        );
    }

    fn report_request(&self) {
        let stats = self.stats();
        let method = self.method;
        let remote = self.party.address.map(|remote| remote.to_string());
        let has_stats = stats.request_count >= 0;
        tracing::warn!(
            "time spent" = ?self.took,
            remote = remote.unwrap_or_default(),
            user = self.party.log_name(),
            "response type" = %format!("/{}", method.path()),
            "request count" = stats.request_count,
            "request size" = stats.request_bytes,
            "response count" = stats.response_count,
            "response size" = stats.response_bytes,
            "request content" = if has_stats { self.content() } else { String::new() },
            "request stats"
        );
    }

    fn content(&self) -> String {
        let method = Schema::get().method(self.method.path());
        method.map_or_else(String::new, |method| text::describe(method.input, &self.request))
    }

    fn is_read_only_txn(&self) -> bool {
        pb::TxnRequest::decode(self.request.clone())
            .is_ok_and(|request| check::is_read_only(&request))
    }

    /// Formats a field such as `range_response_count:5 `, if the whole response is in memory.
    fn format_range_counts(&self) -> String {
        let Some(response) = self.response_body() else { return String::new() };
        let count = |range: &pb::RangeResponse| format!("range_response_count:{}", range.kvs.len());
        if self.method == Method::Range {
            return count(&pb::RangeResponse::decode(response).unwrap_or_default()) + " ";
        }
        let response = pb::TxnResponse::decode(response).unwrap_or_default();
        let ranges = response.responses.iter().filter_map(|op| match &op.response {
            Some(pb::response_op::Response::ResponseRange(range)) => Some(count(range)),
            _ => None,
        });
        format!("responses:<{}> ", ranges.collect::<Vec<_>>().join(" "))
    }

    fn stats(&self) -> RequestStats {
        let bytes = |length: usize| i64::try_from(length).unwrap_or(i64::MAX);
        let request_bytes = bytes(self.request.len());
        let response = self.response_body();
        let response_bytes =
            self.result.as_ref().map_or(0, |response| bytes(response.len() - PREFIX_LEN));
        let with_counts = |request_count, response_count| RequestStats {
            request_count,
            request_bytes,
            response_count,
            response_bytes,
        };
        match self.method {
            Method::Range => with_counts(0, self.range_count(response)),
            Method::Put => with_counts(1, 0),
            Method::DeleteRange => {
                let response =
                    response.and_then(|bytes| pb::DeleteRangeResponse::decode(bytes).ok());
                with_counts(0, response.map_or(0, |response| response.deleted))
            }
            Method::Txn => {
                let request = pb::TxnRequest::decode(self.request.clone()).unwrap_or_default();
                let response = response.and_then(|bytes| pb::TxnResponse::decode(bytes).ok());
                let operations = match response.is_some_and(|response| response.succeeded) {
                    true => request.success,
                    false => request.failure,
                };
                let size = operations.iter().map(prost::Message::encoded_len).sum();
                RequestStats {
                    request_bytes: bytes(size),
                    ..with_counts(bytes(operations.len()), 0)
                }
            }
            _ => NO_STATS,
        }
    }

    /// The message of the response, if the whole response is in memory.
    fn response_body(&self) -> Option<Bytes> {
        match self.result {
            Ok(Framed::Whole(bytes)) => Some(bytes.slice(PREFIX_LEN..)),
            _ => None,
        }
    }

    /// Returns the `count` of a Range response. In a chunked response, this field comes last and is not available yet,
    /// so the keys are counted again.
    fn range_count(&self, response: Option<Bytes>) -> i64 {
        if self.result.is_err() {
            return 0;
        }
        if let Some(bytes) = response {
            return pb::RangeResponse::decode(bytes).unwrap_or_default().count;
        }
        let mut request = pb::RangeRequest::decode(self.request.clone()).unwrap_or_default();
        request.count_only = true;
        self.member.reader.range(&request).map_or(-1, |(response, _)| response.count)
    }
}
