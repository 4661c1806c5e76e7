//! The checked values of the flags, with etcd's defaults and minimums applied.
//!
//! ```text
//! flags, environment or config file --> Values --> build --> validate --> Settings
//! ```
//!
//! What stands here is *effective*: a default that etcd fills in at start (a data dir, 2 GiB of
//! quota, ten minutes between progress notifications) is filled in already, and a value that etcd
//! raises to a minimum is raised.

mod build;
mod refused;
mod token;
mod validate;

use etched_server::{Config, DnsDiscovery};

use crate::values::Values;
use etched_cli::urls::Url;
use etched_logging::{Format, Level, Output, Rotation};

pub use build::logging;
pub use refused::SettingsError;

/// All settings of a server.
#[derive(Debug, Clone, PartialEq)]
pub struct Settings {
    /// The settings of the member, as the library takes them.
    pub config: Config,
    /// Where the log goes and how it looks.
    pub logging: Logging,
    /// The URLs as the user wrote them, for checks and messages.
    pub urls: Urls,
    /// The text of `initial-cluster`. [`crate::bootstrap`] checks it, because it counts only while there is no data.
    pub initial_cluster: String,
    /// The domain that lists the members.
    pub dns: Option<DnsDiscovery>,
}

/// The URLs of a member. Each list is sorted, and has no duplicates.
#[derive(Debug, Clone, PartialEq)]
pub struct Urls {
    /// Bound for other members.
    pub listen_peer: Vec<Url>,
    /// Bound for clients.
    pub listen_client: Vec<Url>,
    /// Bound for HTTP only. If there is one, the other client URLs serve only gRPC.
    pub listen_client_http: Vec<Url>,
    /// Bound for metrics and health.
    pub listen_metrics: Vec<Url>,
    /// Told to other members.
    pub advertise_peer: Vec<Url>,
    /// Published in the member list.
    pub advertise_client: Vec<Url>,
}

/// Flags of etcd's group "Logging".
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Logging {
    /// Where lines go. Default stderr.
    pub outputs: Vec<Output>,
    /// Least level that is written. Default info.
    pub level: Level,
    /// The log format. None if it is not set; then a terminal gets console, and anything else gets JSON.
    pub format: Option<Format>,
    /// Rotation of the one file among the outputs.
    pub rotation: Option<Rotation>,
    /// The audit log. Default none.
    pub audit: Option<etched_logging::AuditOptions>,
}

impl Settings {
    /// The settings that the values of the flags mean, with the log as [`logging`] gave it.
    ///
    /// # Errors
    /// [`SettingsError`] for what etcd refuses, and for what has an effect only in a later version.
    pub fn new(values: &Values, logging: Logging) -> Result<Self, SettingsError> {
        let token = token::parse(values.text("auth-token"));
        let settings = build::settings(values, logging, token.clone().unwrap_or_default());
        validate::combinations(values, &settings, token.is_some())?;
        validate::warn_without_effect(values);
        Ok(settings)
    }

    /// Sets the text of `initial-cluster`, and all that follows from it.
    pub fn set_initial_cluster(&mut self, text: String) {
        // As in etcd, members that DNS lists with `https` have certificates for the domain, if the system's CAs sign them.
        let is_for_domain =
            text.contains("https://") && self.config.peer_tls.info.trusted_ca_file.is_none();
        self.config.peer_server_name =
            self.dns.as_ref().filter(|_| is_for_domain).map(|dns| dns.domain.clone());
        self.config.initial_cluster = build::initial_members(&text);
        self.initial_cluster = text;
    }
}
