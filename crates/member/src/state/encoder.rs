//! Turns a request into the data of a log entry, which names the caller if authentication is enabled.

use std::sync::Arc;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_apply::raft_request::{self, RequestKind};
use etched_authentication::{Auth, Credentials, HasCredentials};
use etched_settings::Config;

use crate::auth::callers::Authorizer;
use crate::cluster::older_etcd_members::{OlderEtcd, Prepared};

/// Encodes the entries of proposals.
pub(super) struct Encoder {
    pub(super) config: Arc<Config>,
    pub(super) auth: Arc<Auth>,
    pub(super) authorizer: Arc<Authorizer>,
    pub(super) older_etcd: Arc<OlderEtcd>,
}

impl Encoder {
    /// Encodes a client's request, or rejects it.
    ///
    /// # Errors
    /// [`Error::InvalidAuthToken`], [`Error::RequestTooLarge`], or any error from a read index.
    pub(super) async fn encode(
        &self,
        id: u64,
        credentials: &impl HasCredentials,
        kind: RequestKind,
        body: &[u8],
    ) -> Result<Prepared, Error> {
        let older_etcd = &self.older_etcd;
        // The futures are boxed to keep the future of a proposal small.
        let prepared = match self.auth.is_enabled() {
            _ if older_etcd.checks_before_proposal() => {
                Box::pin(older_etcd.prepare_checked(id, credentials.credentials(), kind, body))
                    .await?
            }
            true => {
                let data =
                    Box::pin(self.encode_with_caller(id, credentials.credentials(), kind, body))
                        .await?;
                Prepared::Entry { data, has_guard: false }
            }
            false => {
                Prepared::Entry { data: raft_request::encode(id, kind, body), has_guard: false }
            }
        };
        match prepared {
            Prepared::Entry { data, .. } if data.len() > self.config.max_request_bytes => {
                Err(Error::RequestTooLarge)
            }
            prepared => Ok(prepared),
        }
    }

    /// Encodes a request of the server itself.
    pub(super) fn encode_as_server(&self, id: u64, kind: RequestKind, body: &[u8]) -> Bytes {
        raft_request::encode_with_caller(id, &self.auth.internal_caller(), kind, body)
    }

    /// Encodes an entry that includes the caller's name.
    async fn encode_with_caller(
        &self,
        id: u64,
        credentials: &Credentials,
        kind: RequestKind,
        body: &[u8],
    ) -> Result<Bytes, Error> {
        let caller = self.authorizer.caller(credentials)?;
        Ok(raft_request::encode_with_caller(id, &caller, kind, body))
    }
}
