//! The protocols and paths that an address serves.

use etched_api::http::PortKind;
use etched_member::state::config::Config;

/// What an address serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Service {
    /// gRPC and HTTP, told apart by the first bytes.
    GrpcAndHttp,
    /// gRPC only.
    Grpc,
    /// HTTP without gRPC.
    Http(PortKind),
}

impl Service {
    /// What the addresses for clients serve.
    pub(crate) fn for_clients(config: &Config) -> Self {
        if config.client_http.is_empty() { Self::GrpcAndHttp } else { Self::Grpc }
    }
}
