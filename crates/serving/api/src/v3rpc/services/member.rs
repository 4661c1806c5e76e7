//! `etchedpb.Member`: the release of this member, and the settings that it should share with the others.
//!
//! Like `Status`, it answers any known user from local state, so that `etchedutl status` can use it without a quorum.

use std::sync::Arc;

use etched_authentication::Credentials;
use etched_member::state::member::MemberState;
use etched_permissions::Action;
use etched_proto::etchedpb::{DescribeRequest, DescribeResponse, Setting};
use tonic::Request;

use crate::tonic_services::member_server::Member;
use crate::v3rpc::responses::reply::Reply;

/// The service for one call.
pub(crate) struct MemberService {
    pub(crate) member: Arc<MemberState>,
    pub(crate) credentials: Credentials,
}

#[tonic::async_trait]
impl Member for MemberService {
    async fn describe(&self, _: Request<DescribeRequest>) -> Reply<DescribeResponse> {
        self.member.authorizer.authorize(&self.credentials, Action::Authenticated)?;
        let settings = self.member.config.shared_settings().into_iter();
        Ok(DescribeResponse {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            settings: settings.map(|(name, value)| Setting { name: name.into(), value }).collect(),
        }
        .into())
    }
}
