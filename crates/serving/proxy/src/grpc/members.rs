//! The proxy responds to MemberList with proxy addresses, so that clients that sync their endpoints keep using the
//! proxies.
//!
//! With a resolver prefix, each proxy registers a leased key `PREFIX/URL`, in the format that etcd's client library
//! uses for gRPC endpoints. The member list is built from these keys.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use etched_net::grpc::Method;
use etched_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, Member, MemberListRequest,
    MemberListResponse, PutRequest, RangeRequest, RangeResponse,
};
use http::HeaderMap;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::message::decode;
use super::proxy::Proxy;
use super::settings::Resolver;
use super::stream_key::StreamKey;
use super::upstream::default_headers;

/// Delay before registration is retried, as in etcd.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for fetching the member list, as in etcd.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The value stored under a proxy's registration key.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct EndpointRecord {
    op: u8,
    addr: String,
    /// JSON with the name of the proxy's host.
    metadata: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Metadata {
    name: String,
}

/// Builds the MemberList response.
pub(super) async fn list(proxy: &Proxy, headers: &HeaderMap) -> Bytes {
    let registered = match &proxy.settings.resolver {
        Some(resolver) => registered(proxy, resolver, headers).await.unwrap_or_default(),
        None => Vec::new(),
    };
    let members = match registered.is_empty() {
        false => registered,
        true => vec![member(host_name(), proxy.settings.advertise_url.clone())],
    };
    MemberListResponse { header: None, members }.encode_to_vec().into()
}

fn member(name: String, url: String) -> Member {
    Member { name, client_urls: vec![url], ..Default::default() }
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

async fn registered(
    proxy: &Proxy,
    resolver: &Resolver,
    headers: &HeaderMap,
) -> Result<Vec<Member>, Status> {
    let request = RangeRequest {
        key: format!("{}/", resolver.prefix).into(),
        // `0` is the byte after `/`, so this range covers all keys that start with the prefix and a slash.
        range_end: format!("{}0", resolver.prefix).into(),
        ..Default::default()
    };
    let response = proxy.unary(Method::Range, headers, &request.encode_to_vec().into()).await?;
    let values = decode::<RangeResponse>(&response)?.kvs.into_iter().map(|pair| pair.value);
    let members = values.filter_map(|value| {
        let registered: EndpointRecord = serde_json::from_slice(&value).ok()?;
        let metadata: Metadata = serde_json::from_str(&registered.metadata).ok()?;
        Some(member(metadata.name, registered.addr))
    });
    Ok(members.collect())
}

/// Keeps this proxy registered, if there is a resolver prefix.
pub(super) fn register(proxy: &Rc<Proxy>) {
    let Some(resolver) = proxy.settings.resolver.clone() else { return };
    let proxy = Rc::clone(proxy);
    tokio::task::spawn_local(async move {
        loop {
            match register_once(&proxy, &resolver).await {
                Ok(()) => {
                    tracing::warn!("session expired; possible network partition or server restart");
                    tracing::warn!("creating a new session to rejoin");
                }
                Err(status) => {
                    tracing::warn!(error = status.message(), "failed to create a session");
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    });
}

/// If auto-sync is enabled, periodically replaces the endpoints with the members' client URLs.
pub(super) fn spawn_auto_sync(proxy: &Rc<Proxy>) {
    let interval = proxy.settings.sync_interval;
    if interval.is_zero() {
        return;
    }
    let proxy = Rc::clone(proxy);
    tokio::task::spawn_local(async move {
        loop {
            sleep(interval).await;
            match timeout(SYNC_TIMEOUT, client_urls(&proxy)).await {
                Ok(Ok(urls)) if !urls.is_empty() => use_endpoints(&proxy, &urls),
                Ok(Ok(_)) => {}
                Ok(Err(status)) => {
                    tracing::warn!(error = status.message(), "Auto sync endpoints failed.");
                }
                Err(_) => {
                    tracing::warn!(
                        error = "context deadline exceeded",
                        "Auto sync endpoints failed."
                    );
                }
            }
        }
    });
}

/// Switches to these endpoints, and logs the same messages as etcd's client and its gRPC library.
fn use_endpoints(proxy: &Proxy, urls: &[String]) {
    let fields = format!("\"endpoints\":{}", serde_json::Value::from(urls));
    let before = proxy.upstream.endpoints();
    proxy.upstream.set_endpoints(urls);
    if proxy.upstream.endpoints() != before {
        tracing::info!(fields, "Resolver state updated");
    }
    tracing::debug!(fields, "set etcd endpoints by autoSync");
}

/// Returns the client URLs of all members, except learners and members that have not started yet.
async fn client_urls(proxy: &Proxy) -> Result<Vec<String>, Status> {
    let request = MemberListRequest { linearizable: true }.encode_to_vec().into();
    let response = proxy.unary(Method::MemberList, &default_headers(), &request).await?;
    let members = decode::<MemberListResponse>(&response)?.members.into_iter();
    let members = members.filter(|member| !member.name.is_empty() && !member.is_learner);
    Ok(members.flat_map(|member| member.client_urls).collect())
}

/// Registers this proxy, and renews its lease until the lease is lost.
async fn register_once(proxy: &Proxy, resolver: &Resolver) -> Result<(), Status> {
    let url = &proxy.settings.advertise_url;
    let headers = default_headers();
    let grant = LeaseGrantRequest { ttl: resolver.ttl, ..Default::default() }.encode_to_vec();
    let lease = proxy.unary(Method::LeaseGrant, &headers, &grant.into()).await?;
    let lease = decode::<LeaseGrantResponse>(&lease)?;
    let metadata = Metadata { name: host_name() };
    let json = |error: serde_json::Error| Status::internal(error.to_string());
    let metadata = serde_json::to_string(&metadata).map_err(json)?;
    let value = EndpointRecord { op: 0, addr: url.clone(), metadata };
    let put = PutRequest {
        key: format!("{}/{url}", resolver.prefix).into(),
        value: serde_json::to_vec(&value).map_err(json)?.into(),
        lease: lease.id,
        ..Default::default()
    };
    proxy.unary(Method::Put, &headers, &put.encode_to_vec().into()).await?;
    tracing::info!(addr = url, "lease-ttl" = resolver.ttl, "registered session with lease");
    loop {
        let renew_interval_ms = lease.ttl.unsigned_abs().max(1) * 1000 / 3;
        sleep(Duration::from_millis(renew_interval_ms)).await;
        let renewed = proxy.renewals.renew(lease.id, &StreamKey::default()).await?;
        if decode::<LeaseKeepAliveResponse>(&renewed)?.ttl <= 0 {
            return Ok(());
        }
    }
}
