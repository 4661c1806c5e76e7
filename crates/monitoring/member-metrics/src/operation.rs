//! The operation label of the apply duration histogram.

use etched_apply::raft_request::{AuthRequest, Request};

/// The kind of an applied request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// An index into [`Self::COMMON`].
    Common(usize),
    /// A rare operation, identified by name.
    Named(&'static str),
}

impl Operation {
    /// The operations whose histograms are cached.
    pub(super) const COMMON: [&'static str; 11] = [
        "Put",
        "DeleteRange",
        "Txn",
        "Compaction",
        "LeaseGrant",
        "LeaseRevoke",
        "LeaseCheckpoint",
        "Alarm",
        "ClusterVersionSet",
        "ClusterMemberAttrSet",
        "DowngradeInfoSet",
    ];

    pub fn from_request(request: &Request) -> Self {
        let index = match request {
            Request::Put(_) => 0,
            Request::DeleteRange(_) => 1,
            Request::Txn(_) => 2,
            Request::Compaction(_) => 3,
            Request::LeaseGrant(_) => 4,
            Request::LeaseRevoke(_) => 5,
            Request::LeaseCheckpoint(_) => 6,
            Request::Alarm(_) => 7,
            Request::ClusterVersionSet(_) => 8,
            Request::ClusterMemberAttrSet(_) => 9,
            Request::DowngradeInfoSet(_) => 10,
            Request::Auth(request) => {
                // etcd has no label for AuthStatus.
                let is_status = matches!(**request, AuthRequest::AuthStatus(_));
                return Self::Named(if is_status { "unknown" } else { request.name() });
            }
        };
        Self::Common(index)
    }
}
