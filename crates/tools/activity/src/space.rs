//! Asks for sizes and quotas. Every etched member knows those of the whole cluster, so one answer is enough.

use etched_client::{Channel, Client, Error};
use etched_proto::etchedpb::{QuotasRequest, QuotasResponse, UsageRequest, UsageResponse};
use tonic::{Code, Response, Status};

/// Returns the sizes below a prefix and the member that has measured them, or `None` if no reachable member can.
///
/// # Errors
/// The request's error, such as a missing permission to read the whole prefix.
pub async fn usage(
    client: &Client,
    login: &Channel,
    request: &UsageRequest,
) -> Result<Option<(UsageResponse, Channel)>, Error> {
    let call = |channel: Channel| async move { channel.space().usage(request.clone()).await };
    ask_any(client, login, call).await
}

/// Returns the quotas of the prefixes that the user may read, or `None` if no reachable member enforces quotas.
///
/// # Errors
/// The request's error.
pub async fn quotas(client: &Client, login: &Channel) -> Result<Option<QuotasResponse>, Error> {
    let call = |channel: Channel| async move {
        channel.space().quotas(QuotasRequest { serializable: true }).await
    };
    Ok(ask_any(client, login, call).await?.map(|(quotas, _)| quotas))
}

/// Asks the connected member, or the others in turn if that runs etcd.
async fn ask_any<T, F>(
    client: &Client,
    login: &Channel,
    call: impl Fn(Channel) -> F,
) -> Result<Option<(T, Channel)>, Error>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    if let Some(answer) = ask(login.clone(), &call).await? {
        return Ok(Some(answer));
    }
    for member in client.members(login).await? {
        if let Ok(channel) = member.channel
            && let Some(answer) = ask(channel, &call).await?
        {
            return Ok(Some(answer));
        }
    }
    Ok(None)
}

async fn ask<T, F>(
    channel: Channel,
    call: &impl Fn(Channel) -> F,
) -> Result<Option<(T, Channel)>, Error>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    match channel.with_deadline(call(channel.clone())).await {
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        answer => Ok(Some((answer?, channel))),
    }
}
