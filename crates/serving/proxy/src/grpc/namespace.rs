//! Adds a prefix to all keys in requests, and strips it from the keys in responses.
//!
//! Unlike in etcd's proxy, the namespace also applies to the lock and election services.

use std::sync::Once;

use bytes::{Bytes, BytesMut};
use etched_net::grpc::Method;
use etched_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, LeaseTimeToLiveResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, RequestOp, ResponseOp, TxnRequest,
    TxnResponse, WatchCreateRequest, request_op, response_op,
};
use etched_proto::keys::prefix_end;
use etched_proto::mvccpb::{Event, KeyValue};
use etched_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ResignRequest,
};
use etched_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use prost::Message;
use tonic::Status;

use super::message::decode;

fn warn_of_mixed_proxies() {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        tracing::warn!(
            "--namespace applies to locks and elections, unlike in etcd's gRPC proxy; if clients use both proxies, a lock \
             can have two holders"
        );
    });
}

#[derive(Debug, Clone, Default)]
pub(super) struct Namespace {
    prefix: Bytes,
    /// The smallest key greater than all keys with the prefix.
    end: Bytes,
}

impl Namespace {
    pub(super) fn new(prefix: &str) -> Self {
        let prefix = Bytes::copy_from_slice(prefix.as_bytes());
        Self { end: prefix_end(&prefix), prefix }
    }

    /// Whether a namespace is configured.
    pub(super) fn is_enabled(&self) -> bool {
        !self.prefix.is_empty()
    }

    /// Whether the requests or responses of this method contain keys.
    pub(super) fn applies_to(&self, method: Method) -> bool {
        let has_keys = matches!(
            method,
            Method::Range
                | Method::RangeStream
                | Method::Put
                | Method::DeleteRange
                | Method::Txn
                | Method::LeaseTimeToLive
                | Method::Lock
                | Method::Unlock
                | Method::Campaign
                | Method::Proclaim
                | Method::Leader
                | Method::Observe
                | Method::Resign
        );
        self.is_enabled() && has_keys
    }

    /// Adds the prefix to the keys in a client's request.
    ///
    /// # Errors
    /// The request cannot be decoded, or has no key.
    pub(super) fn prefix_request(&self, method: Method, message: &Bytes) -> Result<Bytes, Status> {
        if matches!(method, Method::Lock | Method::Campaign) {
            warn_of_mixed_proxies();
        }
        match method {
            Method::Range | Method::RangeStream => {
                try_edit(message, |request: &mut RangeRequest| self.prefix_range(request))
            }
            Method::Put => try_edit(message, |request: &mut PutRequest| self.prefix_put(request)),
            Method::DeleteRange => {
                try_edit(message, |request: &mut DeleteRangeRequest| self.prefix_delete(request))
            }
            Method::Txn => try_edit(message, |request: &mut TxnRequest| self.prefix_txn(request)),
            Method::Lock => {
                edit(message, |request: &mut LockRequest| self.prefix_key(&mut request.name))
            }
            Method::Unlock => {
                edit(message, |request: &mut UnlockRequest| self.prefix_key(&mut request.key))
            }
            Method::Campaign => {
                edit(message, |request: &mut CampaignRequest| self.prefix_key(&mut request.name))
            }
            Method::Proclaim => edit(message, |request: &mut ProclaimRequest| {
                self.prefix_leader(&mut request.leader)
            }),
            Method::Leader | Method::Observe => {
                edit(message, |request: &mut LeaderRequest| self.prefix_key(&mut request.name))
            }
            Method::Resign => {
                edit(message, |request: &mut ResignRequest| self.prefix_leader(&mut request.leader))
            }
            _ => Ok(message.clone()),
        }
    }

    /// Strips the prefix from the keys in a server's response.
    ///
    /// # Errors
    /// The response cannot be decoded.
    pub(super) fn strip_response(&self, method: Method, message: &Bytes) -> Result<Bytes, Status> {
        match method {
            Method::Range => {
                edit(message, |response: &mut RangeResponse| self.strip_all(&mut response.kvs))
            }
            Method::RangeStream => edit(message, |response: &mut RangeStreamResponse| {
                response.range_response.iter_mut().for_each(|part| self.strip_all(&mut part.kvs));
            }),
            Method::Put => {
                edit(message, |response: &mut PutResponse| self.strip_all(&mut response.prev_kv))
            }
            Method::DeleteRange => edit(message, |response: &mut DeleteRangeResponse| {
                self.strip_all(&mut response.prev_kvs);
            }),
            Method::Txn => edit(message, |response: &mut TxnResponse| self.strip_txn(response)),
            Method::LeaseTimeToLive => edit(message, |response: &mut LeaseTimeToLiveResponse| {
                response.keys.retain(|key| key.starts_with(&self.prefix));
                response.keys.iter_mut().for_each(|key| self.strip(key));
            }),
            Method::Lock => {
                edit(message, |response: &mut LockResponse| self.strip(&mut response.key))
            }
            Method::Campaign => edit(message, |response: &mut CampaignResponse| {
                if let Some(leader) = &mut response.leader {
                    self.strip(&mut leader.name);
                    self.strip(&mut leader.key);
                }
            }),
            Method::Leader | Method::Observe => {
                edit(message, |response: &mut LeaderResponse| self.strip_all(&mut response.kv))
            }
            _ => Ok(message.clone()),
        }
    }

    /// Adds the prefix to the range of a watch.
    pub(super) fn prefix_watch(&self, request: &mut WatchCreateRequest) {
        if self.is_enabled() {
            self.prefix_interval(&mut request.key, &mut request.range_end);
        }
    }

    /// Strips the prefix from the keys of events.
    pub(super) fn strip_events(&self, events: &mut [Event]) {
        for event in events {
            self.strip_all(&mut event.kv);
            self.strip_all(&mut event.prev_kv);
        }
    }

    fn prefix_range(&self, request: &mut RangeRequest) -> Result<(), Status> {
        require_key(&request.key)?;
        self.prefix_interval(&mut request.key, &mut request.range_end);
        Ok(())
    }

    fn prefix_put(&self, request: &mut PutRequest) -> Result<(), Status> {
        require_key(&request.key)?;
        self.prefix_key(&mut request.key);
        Ok(())
    }

    fn prefix_delete(&self, request: &mut DeleteRangeRequest) -> Result<(), Status> {
        require_key(&request.key)?;
        self.prefix_interval(&mut request.key, &mut request.range_end);
        Ok(())
    }

    fn prefix_txn(&self, request: &mut TxnRequest) -> Result<(), Status> {
        for compare in &mut request.compare {
            require_key(&compare.key)?;
            self.prefix_interval(&mut compare.key, &mut compare.range_end);
        }
        for RequestOp { request } in request.success.iter_mut().chain(&mut request.failure) {
            match request {
                Some(request_op::Request::RequestRange(request)) => self.prefix_range(request)?,
                Some(request_op::Request::RequestPut(request)) => self.prefix_put(request)?,
                Some(request_op::Request::RequestDeleteRange(request)) => {
                    self.prefix_delete(request)?
                }
                Some(request_op::Request::RequestTxn(request)) => self.prefix_txn(request)?,
                None => {}
            }
        }
        Ok(())
    }

    fn prefix_leader(&self, leader: &mut Option<LeaderKey>) {
        if let Some(leader) = leader {
            self.prefix_key(&mut leader.name);
            self.prefix_key(&mut leader.key);
        }
    }

    fn prefix_key(&self, key: &mut Bytes) {
        let mut prefixed = BytesMut::with_capacity(self.prefix.len() + key.len());
        prefixed.extend_from_slice(&self.prefix);
        prefixed.extend_from_slice(key);
        *key = prefixed.freeze();
    }

    /// Adds the prefix to a key range. A range end of one zero byte means all keys from `key` on, so it becomes the end
    /// of the namespace.
    fn prefix_interval(&self, key: &mut Bytes, end: &mut Bytes) {
        self.prefix_key(key);
        match &end[..] {
            b"" => {}
            b"\0" => *end = self.end.clone(),
            _ => self.prefix_key(end),
        }
    }

    fn strip(&self, key: &mut Bytes) {
        if key.starts_with(&self.prefix) {
            *key = key.slice(self.prefix.len()..);
        }
    }

    fn strip_all<'a>(&self, pairs: impl IntoIterator<Item = &'a mut KeyValue>) {
        pairs.into_iter().for_each(|pair| self.strip(&mut pair.key));
    }

    fn strip_txn(&self, txn: &mut TxnResponse) {
        for ResponseOp { response } in &mut txn.responses {
            match response {
                Some(response_op::Response::ResponseRange(range)) => {
                    self.strip_all(&mut range.kvs);
                }
                Some(response_op::Response::ResponsePut(put)) => {
                    self.strip_all(&mut put.prev_kv);
                }
                Some(response_op::Response::ResponseDeleteRange(delete)) => {
                    self.strip_all(&mut delete.prev_kvs);
                }
                Some(response_op::Response::ResponseTxn(txn)) => self.strip_txn(txn),
                None => {}
            }
        }
    }
}

fn require_key(key: &Bytes) -> Result<(), Status> {
    let missing = || Status::invalid_argument("etcdserver: key is not provided");
    if key.is_empty() { Err(missing()) } else { Ok(()) }
}

fn edit<M: Message + Default>(
    message: &Bytes,
    change: impl FnOnce(&mut M),
) -> Result<Bytes, Status> {
    try_edit(message, |decoded| {
        change(decoded);
        Ok(())
    })
}

fn try_edit<M: Message + Default>(
    message: &Bytes,
    change: impl FnOnce(&mut M) -> Result<(), Status>,
) -> Result<Bytes, Status> {
    let mut decoded: M = decode(message)?;
    change(&mut decoded)?;
    Ok(decoded.encode_to_vec().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_is_confined_to_the_namespace() {
        for (prefix, key, end, expected) in [
            ("n/", "a", "", ("n/a", "")),
            ("n/", "a", "b", ("n/a", "n/b")),
            ("n/", "a", "\0", ("n/a", "n0")),
            ("n/", "\0", "\0", ("n/\0", "n0")),
        ] {
            let mut key = Bytes::from(key);
            let mut end = Bytes::from(end);
            Namespace::new(prefix).prefix_interval(&mut key, &mut end);
            assert_eq!((&key[..], &end[..]), (expected.0.as_bytes(), expected.1.as_bytes()));
        }
    }

    #[test]
    fn namespace_is_stripped_from_nested_txn_responses() {
        let pair = |key: &'static str| KeyValue { key: key.into(), ..Default::default() };
        let range = |key| RangeResponse { kvs: vec![pair(key)], ..Default::default() };
        let txn = |response| TxnResponse {
            responses: vec![ResponseOp { response: Some(response) }],
            ..Default::default()
        };
        let nested = |key| {
            let inner = txn(response_op::Response::ResponseRange(range(key)));
            txn(response_op::Response::ResponseTxn(inner)).encode_to_vec()
        };
        let response = Namespace::new("n/").strip_response(Method::Txn, &nested("n/a").into());
        assert_eq!(response.expect("the response decodes"), nested("a"));
    }
}
