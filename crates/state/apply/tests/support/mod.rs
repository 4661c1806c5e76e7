//! A member's state, without a thread, a file or a clock.

#![allow(dead_code, reason = "each test file uses its own part of this")]

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etched_apply::applier::{Applier, ApplyResult, BatchChanges, Options};
use etched_apply::error::Error;
use etched_apply::raft_request::Request;
use etched_apply::state::ReplicatedState;
use etched_apply::users::Users;
use etched_cluster::state::Cluster;
use etched_lease::Lessor;
use etched_mvcc::{CompactState, RawRecord, Record, Records, RecordsError, Revision, Store};
use etched_permissions::Caller;
use etched_proto::etcdserverpb as pb;
use etched_storage::Applied;
use etched_watch::Hub;
use parking_lot::{Mutex, RwLock};

/// An empty database file.
struct NoRecords;

impl Records for NoRecords {
    fn get(&self, _: Revision) -> Result<Option<Record>, RecordsError> {
        Ok(None)
    }

    fn scan(
        &self,
        _: Revision,
        _: Revision,
        _: &mut dyn FnMut(Revision, RawRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), RecordsError> {
        Ok(())
    }
}

/// A test member that starts with an empty store.
pub(crate) struct Member {
    pub(crate) applier: Applier,
    pub(crate) state: ReplicatedState,
    /// The caller of subsequent requests.
    pub(crate) caller: Caller,
    /// The index of the last entry.
    index: u64,
}

impl Member {
    pub(crate) fn new() -> Self {
        Self::with(Options { persists_checkpoints: false, max_learners: 1 })
    }

    pub(crate) fn with(options: Options) -> Self {
        let (store, _) = Store::open_indexed(Arc::new(NoRecords), CompactState::default(), [])
            .expect("an empty store opens");
        let leases = etched_lease::Options { min_ttl: 1, checkpoints: None };
        let lessor = Lessor::restore::<Bytes, Bytes>(leases, []).expect("an empty table restores");
        let state = ReplicatedState {
            reader: store.reader(),
            hub: Arc::new(Hub::new(store.current_revision(), 0).0),
            lessor: Arc::new(Mutex::new(lessor)),
            users: Arc::new(Users::new(etched_permissions::Store::default())),
            cluster: Arc::new(RwLock::new(Cluster::default())),
        };
        let applier = Applier::new(store, state.clone(), options, None, Vec::new());
        Self { applier, state, caller: Caller::default(), index: 1 }
    }

    pub(crate) fn apply(&mut self, request: Request) -> ApplyResult {
        self.index += 1;
        let result = self.applier.apply(self.index, &self.caller, request, Duration::ZERO, true);
        result.expect("the store does not fail")
    }

    pub(crate) fn accept(&mut self, requests: impl IntoIterator<Item = Request>) {
        for request in requests {
            self.apply(request).response.expect("the request is accepted");
        }
    }

    pub(crate) fn refused(&mut self, request: Request) -> Error {
        self.apply(request).response.expect_err("the request is rejected")
    }

    pub(crate) fn finish_batch(&mut self) -> BatchChanges {
        self.applier
            .finish_batch(Applied { index: self.index, term: 1 })
            .expect("the store does not fail")
    }
}

pub(crate) fn put(key: &str, lease: i64) -> Request {
    Request::Put(pb::PutRequest { key: key.to_owned().into(), lease, ..Default::default() })
}

pub(crate) fn grant(id: i64) -> Request {
    Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 })
}

pub(crate) fn revoke(id: i64) -> Request {
    Request::LeaseRevoke(pb::LeaseRevokeRequest { id })
}
