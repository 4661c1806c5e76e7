//! Connects to every member of a cluster, for questions that each member answers about itself.

use std::sync::Arc;

use etched_proto::etcdserverpb as pb;
use futures_util::future::join_all;

use crate::channel::Channel;
use crate::client::Client;
use crate::endpoint::Endpoint;
use crate::error::Error;

/// A member, and a connection to it.
pub struct MemberChannel {
    pub id: u64,
    /// The hexadecimal ID, if the member has not started yet.
    pub name: String,
    pub channel: Result<Channel, Error>,
}

impl Client {
    /// Connects to all members at once, with the token of `login`. This needs no quorum.
    ///
    /// # Errors
    /// `login` does not return the list of members.
    pub async fn members(&self, login: &Channel) -> Result<Vec<MemberChannel>, Error> {
        let request = pb::MemberListRequest { linearizable: false };
        let list = login.with_deadline(login.cluster().member_list(request)).await?;
        let connected = list.header.unwrap_or_default().member_id;
        let connect = |member: pb::Member| async move {
            let channel = match member.id == connected {
                true => Ok(login.clone()),
                false => self.dial_member(login, &member).await,
            };
            let name =
                if member.name.is_empty() { format!("{:x}", member.id) } else { member.name };
            MemberChannel { id: member.id, name, channel }
        };
        Ok(join_all(list.members.into_iter().map(connect)).await)
    }

    /// Tries the member's own URLs, and then the given endpoints, which may be the only way to reach it.
    async fn dial_member(&self, login: &Channel, member: &pb::Member) -> Result<Channel, Error> {
        let own: Vec<_> =
            member.client_urls.iter().map(|url| Arc::new(Endpoint::parse(url, false))).collect();
        let given = self.endpoints().iter().filter(|given| !own.contains(given));
        let mut first_error = None;
        for endpoint in own.iter().chain(given).cloned().collect::<Vec<_>>() {
            let attempt = async {
                let channel = self.dial_with_token(login, &endpoint).await?;
                match channel.member_status().await?.header {
                    Some(header) if header.member_id == member.id => Ok(channel),
                    _ => Err(Error::unavailable("another member answers at its address")),
                }
            };
            match attempt.await {
                Ok(channel) => return Ok(channel),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| Error::unavailable("it has no client URL")))
    }
}
