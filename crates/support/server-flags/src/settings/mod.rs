//! The validated flag values, with etcd's defaults and minimums applied.
//!
//! ```text
//! flags, environment or config file --> Values --> build --> validate --> Settings
//! ```
//!
//! These are the *effective* values. Defaults that etcd fills in at startup are already present, such as the data
//! directory, the 2 GiB quota and the ten-minute progress notification interval. Values below etcd's minimums have been
//! raised.

mod build;
mod error;
mod token;
mod unused_tls;
mod validate;

use etched_client::srv::dns::DnsDiscovery;
use etched_settings::Config;

use crate::values::Values;
use etched_command_line::urls::Url;
use etched_logging::{Format, Level, Output, Rotation};

pub use build::logging;
pub use error::SettingsError;

/// All settings of a server.
#[derive(Debug, Clone, PartialEq)]
pub struct Settings {
    /// The member's settings, in the form that the library accepts.
    pub config: Config,
    /// The outputs, level and format of the log.
    pub logging: Logging,
    /// The URLs as the user wrote them, for checks and messages.
    pub urls: Urls,
    /// The unparsed `initial-cluster`. [`crate::bootstrap`] validates it, because it applies only to a member without
    /// data.
    pub initial_cluster: String,
    /// The DNS discovery settings, if `--discovery-srv` is set.
    pub dns: Option<DnsDiscovery>,
}

/// The URLs of a member. Each list is sorted, and has no duplicates.
#[derive(Debug, Clone, PartialEq)]
pub struct Urls {
    /// The listen URLs for peers.
    pub listen_peer: Vec<Url>,
    /// The listen URLs for clients.
    pub listen_client: Vec<Url>,
    /// The listen URLs for HTTP only. If there are any, the other client URLs serve only gRPC.
    pub listen_client_http: Vec<Url>,
    /// The listen URLs for metrics and health checks.
    pub listen_metrics: Vec<Url>,
    /// The URLs advertised to peers.
    pub advertise_peer: Vec<Url>,
    /// The client URLs that are published in the member list.
    pub advertise_client: Vec<Url>,
}

/// Flags of etcd's group "Logging".
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Logging {
    /// The log outputs. Defaults to stderr.
    pub outputs: Vec<Output>,
    /// The minimum level that is logged. Defaults to info.
    pub level: Level,
    /// The log format, or `None` for the default: console format on a terminal, and JSON otherwise.
    pub format: Option<Format>,
    /// Rotation settings for the log file. At most one output may be a file.
    pub rotation: Option<Rotation>,
    /// The audit log. Default none.
    pub audit: Option<etched_logging::AuditOptions>,
}

impl Settings {
    /// Builds and validates the settings. `logging` is the result of [`logging`].
    ///
    /// # Errors
    /// [`SettingsError`] for settings that etcd rejects, and for TLS settings that would have no effect.
    pub fn new(values: &Values, logging: Logging) -> Result<Self, SettingsError> {
        let token = token::parse(values.text("auth-token"));
        let settings = build::settings(values, logging, token.clone().unwrap_or_default());
        validate::combinations(values, &settings, token.is_some())?;
        unused_tls::check(&settings)?;
        validate::warn_without_effect(values);
        Ok(settings)
    }

    /// Sets `initial-cluster`, and updates the settings that are derived from it.
    pub fn set_initial_cluster(&mut self, text: String) {
        // As in etcd, `https` peers found through DNS must have certificates for the discovery domain, unless a trusted
        // CA file is set.
        let is_for_domain =
            text.contains("https://") && self.config.peer_tls.info.trusted_ca_file.is_none();
        self.config.peer_server_name =
            self.dns.as_ref().filter(|_| is_for_domain).map(|dns| dns.domain.clone());
        self.config.initial_cluster = build::initial_members(&text);
        self.initial_cluster = text;
    }
}
