//! The validated flags of `grpc-proxy start`.

use std::time::Duration;

use etched_tls::TlsInfo;

use super::upstream::KeepAlive;
use crate::discovery::Discovery;

#[derive(Debug, Clone)]
pub struct Settings {
    pub listen_addr: String,
    /// The URL of an extra listener that serves only health and metrics. Empty if there is none.
    pub metrics_addr: String,
    /// The TLS settings for client connections, or None without TLS.
    pub client_tls: Option<TlsInfo>,

    /// The endpoints to use if discovery finds none.
    pub endpoints: Vec<String>,
    pub discovery: Discovery,
    /// How often the endpoints are replaced with the members' client URLs. Zero disables this.
    pub sync_interval: Duration,
    /// The TLS settings for connections to the servers, or None without TLS.
    pub server_tls: Option<TlsInfo>,
    pub skip_verify: bool,
    pub keep_alive: KeepAlive,
    pub max_send_bytes: usize,
    pub max_recv_bytes: usize,

    /// The URL that the proxy reports in the member list, if not empty.
    pub advertise_url: String,
    /// The key prefix under which proxies register, and the TTL of a registration in seconds.
    pub resolver: Option<Resolver>,
    /// The prefix added to every key.
    pub namespace: String,

    pub max_streams: u32,
    /// The idle time before a client is pinged. Zero disables pings.
    pub ping_interval: Duration,
    pub ping_timeout: Duration,

    pub pprof: bool,
    /// Whether a serializable read must be at least as recent as all earlier responses.
    pub ordering: bool,
    pub log_messages: bool,
}

#[derive(Debug, Clone)]
pub struct Resolver {
    pub prefix: String,
    pub ttl: i64,
}
