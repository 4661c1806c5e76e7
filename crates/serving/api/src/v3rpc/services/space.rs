//! `etchedpb.Space`: the sizes of prefixes, and their quotas. A caller sees only the prefixes that it may read.

use std::sync::Arc;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_authentication::Credentials;
use etched_member::state::member::MemberState;
use etched_net::origin::CallContext;
use etched_permissions::Action;
use etched_proto::etchedpb::{QuotasRequest, QuotasResponse, UsageRequest, UsageResponse};
use tonic::Request;

use crate::admission::quotas::range_of;
use crate::tonic_services::space_server::Space;
use crate::v3rpc::read_pool::on_read_pool;
use crate::v3rpc::responses::reply::{Reply, read_error};

/// A listing has at most this many entries. It reports the number of the others.
const ENTRIES_MAX: u32 = 10_000;

/// The service for one call.
pub(crate) struct SpaceService {
    pub(crate) member: Arc<MemberState>,
    pub(crate) context: CallContext,
    pub(crate) credentials: Credentials,
}

impl SpaceService {
    async fn catch_up(&self, is_serializable: bool) -> Result<(), Error> {
        if is_serializable { Ok(()) } else { self.member.reads.wait_for_linearizable_read().await }
    }
}

#[tonic::async_trait]
impl Space for SpaceService {
    async fn usage(&self, request: Request<UsageRequest>) -> Reply<UsageResponse> {
        let UsageRequest { prefix, limit, serializable } = request.into_inner();
        self.catch_up(serializable).await?;
        let member = Arc::clone(&self.member);
        let auth_revision =
            member.authorizer.authorize(&self.credentials, Action::Range(&range_of(&prefix)))?;
        on_read_pool(self.context.caller, move || {
            let listed = member.reader.usage(&prefix, limit.min(ENTRIES_MAX) as usize);
            let (response, revision) = listed.map_err(read_error)?;
            member.authorizer.check_auth_revision(auth_revision)?;
            Ok(UsageResponse { header: Some(member.raft.header(revision)), ..response }.into())
        })
        .await
    }

    async fn quotas(&self, request: Request<QuotasRequest>) -> Reply<QuotasResponse> {
        self.catch_up(request.get_ref().serializable).await?;
        let member = Arc::clone(&self.member);
        let caller = member.authorizer.caller(&self.credentials)?;
        member.authorizer.authorize_caller(&caller, Action::Authenticated)?;
        on_read_pool(self.context.caller, move || {
            let authorize = |prefix: &Bytes| {
                member.authorizer.authorize_caller(&caller, Action::Range(&range_of(prefix)))
            };
            // An outdated token must get its error, and not a list without quotas.
            if let Err(error) = authorize(&Bytes::new())
                && error != Error::PermissionDenied
            {
                return Err(error.into());
            }
            let response = QuotasResponse {
                header: Some(member.raft.header(member.reader.current_revision())),
                quotas: member.quotas.usage(|prefix| authorize(prefix).is_ok()),
                is_unreadable: member.quotas.are_unreadable(),
            };
            Ok(response.into())
        })
        .await
    }
}
