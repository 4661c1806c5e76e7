//! Asks all members of a cluster who does what, and merges their answers.
//!
//! ```text
//! Observer ──etchedpb.Activity/Sample, at the same time──> each member ──> merge ──> Report
//! ```
//! Each member knows only its own clients, and decides what the caller may see. A [`Report`] names every member whose
//! part is missing. This crate prints nothing, and its names are not escaped for any medium.
//!
//! [`space`] asks what uses the space.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

mod merge;
mod report;
pub mod space;

use std::time::Duration;

use etched_client::{Channel, Client, Error, MemberChannel, NoResponse};
pub use etched_proto::etchedpb::SampleRequest;
use etched_proto::etchedpb::SampleResponse;
use futures_util::future::join_all;
use tonic::Code;

pub use report::{
    Caller, Certificate, Contender, Key, Kind, Lease, Load, Lock, Missing, Party, Prefix, Reason,
    Report, Watcher,
};

/// How long a member may take beyond the window, unless the client has a timeout for commands.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A member's answer, or why there is none.
type Answer = Result<SampleResponse, (Reason, Error)>;

/// Takes samples of a cluster. It logs in once, because a login needs a quorum.
pub struct Observer {
    login: Channel,
}

impl Observer {
    /// `login` is a channel to any member, as [`Client::connect_to_any`] returns it.
    pub const fn new(login: Channel) -> Self {
        Self { login }
    }

    /// Takes one sample, which lasts for the request's window. If no member answers, or one rejects the token, this
    /// connects again and tries once more.
    ///
    /// # Errors
    /// The list of members cannot be read.
    pub async fn sample(
        &mut self,
        client: &Client,
        request: &SampleRequest,
    ) -> Result<Report, Error> {
        let needs_login = match self.try_sample(client, request).await {
            Ok(report) if report.missing.iter().all(|it| it.reason != Reason::Unauthenticated) => {
                return Ok(report);
            }
            Err(Error::Unavailable(_)) => false,
            Ok(_) | Err(_) => true,
        };
        self.login = match needs_login {
            true => client.connect_to_any().await?,
            false => client.reconnect_to_any(&self.login).await?,
        };
        self.try_sample(client, request).await
    }

    async fn try_sample(&self, client: &Client, request: &SampleRequest) -> Result<Report, Error> {
        let members = client.members(&self.login).await?;
        Ok(collect(&members, request, client.timeouts().command.unwrap_or(TIMEOUT)).await)
    }
}

/// Takes one sample over existing connections. Each member has `timeout` beyond the window to answer.
pub async fn collect(
    members: &[MemberChannel],
    request: &SampleRequest,
    timeout: Duration,
) -> Report {
    let timeout = timeout + Duration::from_millis(request.window_ms.into());
    let answers = join_all(members.iter().map(|member| ask(member, request, timeout))).await;
    merge::merge(members.iter().map(|member| member.name.as_str()).zip(answers), request.lease)
}

async fn ask(member: &MemberChannel, request: &SampleRequest, timeout: Duration) -> Answer {
    let classified = |error: Error| match error {
        Error::Unauthenticated(_) => (Reason::Unauthenticated, error),
        Error::PermissionDenied(_) | Error::Refused(_) => (Reason::Refused, error),
        _ => (Reason::Unreachable, error),
    };
    let mut service = member.channel.clone().map_err(classified)?.activity();
    let answer = tokio::time::timeout(timeout, service.sample(request.clone())).await;
    match answer.unwrap_or_else(|_| Err(NoResponse.into())) {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if status.code() == Code::Unimplemented => {
            Err((Reason::Unsupported, status.into()))
        }
        Err(status) if status.code() == Code::ResourceExhausted => {
            Err((Reason::Refused, status.into()))
        }
        Err(status) => Err(classified(status.into())),
    }
}
