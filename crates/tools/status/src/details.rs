//! The answers of etched's own services, which etcd and etched up to 0.1.4 lack.
//!
//! Each is requested once per observation, and needs no quorum.

use etched_client::Error;
use etched_proto::etchedpb as pb;

use crate::text::printable;

#[derive(Debug, Clone, Default)]
pub(crate) struct Details {
    pub(crate) description: Answer<pb::DescribeResponse>,
    pub(crate) quotas: Answer<pb::QuotasResponse>,
    /// Has only the certificates.
    pub(crate) clients: Answer<pb::SampleResponse>,
    /// Requested only if the database is nearly full.
    pub(crate) usage: Answer<pb::UsageResponse>,
}

#[derive(Debug, Clone, Default)]
pub(crate) enum Answer<T> {
    #[default]
    Awaited,
    /// The call has failed for this reason, and is repeated.
    Failed(String),
    Unsupported,
    Denied,
    Received(T),
}

impl<T> Answer<T> {
    pub(crate) fn new(result: Result<T, Error>) -> Self {
        match result {
            Ok(response) => Self::Received(response),
            Err(Error::Refused(_)) => Self::Unsupported,
            Err(Error::PermissionDenied(_)) => Self::Denied,
            Err(error) => Self::Failed(printable(&error.to_string())),
        }
    }

    pub(crate) fn received(&self) -> Option<&T> {
        if let Self::Received(response) = self { Some(response) } else { None }
    }

    /// Returns the reason if the member may still answer.
    pub(crate) fn outstanding(&self) -> Option<&str> {
        match self {
            Self::Awaited => Some("no response in time"),
            Self::Failed(reason) => Some(reason),
            _ => None,
        }
    }
}

impl Details {
    /// Returns the reason if an answer that a rule depends on is outstanding.
    pub(crate) fn outstanding(&self) -> Option<&str> {
        self.description.outstanding().or(self.quotas.outstanding()).or(self.clients.outstanding())
    }
}
