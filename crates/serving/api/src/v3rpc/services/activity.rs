//! `etchedpb.Activity`: authorizes a sample, keeps its window open, and collects the requested lists.
//!
//! The caller's permissions are checked before the window opens, and again after everything has been collected. If they
//! have changed, the sample is discarded.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_authentication::Credentials;
use etched_member::cluster::leader::rights;
use etched_member::lifecycle::Phase;
use etched_member::state::clock;
use etched_net::origin::CallContext;
use etched_proto::etchedpb::{SampleRequest, SampleResponse};
use tonic::{Request, Status};

use crate::activity::{NAME_BYTES_MAX, View};
use crate::state::{Api, Frontend};
use crate::tonic_services::activity_server::Activity;
use crate::v3rpc::read_pool::on_read_pool;
use crate::v3rpc::responses::reply::Reply;

/// A request for a longer window is refused.
const WINDOW_MAX: Duration = Duration::from_secs(10);

pub(crate) struct ActivityService {
    frontend: Weak<Frontend>,
    context: CallContext,
    credentials: Credentials,
}

#[tonic::async_trait]
impl Activity for ActivityService {
    async fn sample(&self, request: Request<SampleRequest>) -> Reply<SampleResponse> {
        let request = request.into_inner();
        let length = Duration::from_millis(request.window_ms.into());
        if length > WINDOW_MAX || request.prefix.len() > NAME_BYTES_MAX {
            return Err(Status::invalid_argument(format!(
                "etched: a sample takes at most {WINDOW_MAX:?}, and its prefix has at most {NAME_BYTES_MAX} bytes"
            )));
        }
        let frontend = self.frontend.upgrade().ok_or(Error::Stopped)?;
        let view = self.view(&frontend, &request.prefix).await?;
        let only_user = view.only_user().unwrap_or_default().to_owned();
        let mut response = SampleResponse { only_user, ..SampleResponse::default() };
        if !length.is_zero() {
            let window = frontend.activity.windows.open(view.clone())?;
            let opened = clock::now();
            tokio::select! {
                () = tokio::time::sleep(length) => {}
                // Do not delay a shutdown.
                () = frontend.wait_for_phase(|phase| matches!(phase, Phase::Stopping { .. })) => {}
            }
            response.window_us = clock::since(opened).as_micros() as u64;
            window.close(&mut response);
        }
        let api = frontend.serving().await?;
        let task_view = view.clone();
        let now = clock::now();
        let collect = move || {
            let activity = &api.activity;
            let member = &api.member;
            let view = &task_view;
            if request.watchers {
                activity.streams.report(view, &member.authorizer, &mut response);
            }
            if request.leases {
                activity.renewers.report(view, member, request.lease, now, &mut response);
            }
            if request.certificates {
                activity.certificates.report(view, &mut response);
            }
            response.header = Some(member.raft.header(member.reader.current_revision()));
            Ok((response, request.prefix))
        };
        let (response, prefix) = on_read_pool(self.context.caller, collect).await?;
        if View::new(&frontend.latest().member.authorizer, &self.credentials, &prefix)? != view {
            return Err(Error::AuthOldRevision.into());
        }
        Ok(response.into())
    }
}

impl ActivityService {
    pub(crate) fn new(api: &Arc<Api>, context: CallContext, credentials: Credentials) -> Self {
        Self { frontend: Weak::clone(&api.frontend), context, credentials }
    }

    /// Returns the caller's view, once this member has applied all earlier changes of permissions.
    async fn view(&self, frontend: &Frontend, prefix: &Bytes) -> Result<View, Error> {
        let member = &frontend.serving().await?.member;
        let view = || View::new(&member.authorizer, &self.credentials, prefix);
        let catch_up = member.authorizer.catch_up_if_quorum();
        rights::check_current(member, &self.credentials, catch_up, view).await
    }
}
