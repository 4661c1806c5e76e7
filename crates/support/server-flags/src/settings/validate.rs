//! Checks settings that depend on each other, in etcd's order.

use std::collections::BTreeSet;

use tracing::warn;

use super::Settings;
use super::build::{auto_compaction, tls_version};
use super::error::SettingsError;
use crate::flags::FlagSupport;
use crate::values::Values;
use etched_command_line::urls::{Scheme, Url};
use etched_settings::{Gate, Tls};
use etched_tls::Version as TlsVersion;

const ELECTION_TIMEOUT_MAX_MS: u64 = 50_000;

/// Runs the same consistency checks as etcd, in the same order.
pub(super) fn combinations(
    values: &Values,
    settings: &Settings,
    has_valid_token: bool,
) -> Result<(), SettingsError> {
    check_urls(settings)?;
    check_bootstrap(values, settings)?;
    check_timing(values)?;
    if settings.urls.advertise_client.is_empty() {
        return Err(SettingsError::AdvertiseClientMissing);
    }
    match values.text("auto-compaction-mode") {
        "periodic" | "revision" => {}
        "" => return Err(SettingsError::CompactionModeEmpty),
        other => return Err(SettingsError::CompactionMode(other.to_owned())),
    }
    let rate = values.signed("distributed-tracing-sampling-rate");
    if settings.config.tracing.is_some() && !(0..=1_000_000).contains(&rate) {
        return Err(SettingsError::SamplingRate(rate));
    }
    let gates = values.gates();
    if gates.is_on(Gate::LeaseCheckpoint) && !gates.is_on(Gate::LeaseCheckpointPersist) {
        warn!(
            "Detected that checkpointing is enabled without persistence. Consider enabling feature gate \
             LeaseCheckpointPersist"
        );
    }
    if gates.is_on(Gate::LeaseCheckpointPersist) && !gates.is_on(Gate::LeaseCheckpoint) {
        return Err(SettingsError::CheckpointPersist);
    }
    let check_time = values.duration("compact-hash-check-time");
    if check_time.0 <= 0 {
        return Err(SettingsError::CompactHashCheckTime(check_time));
    }
    // The default name is harmless in a single-member cluster.
    if settings.config.name == "default" && settings.config.initial_cluster.len() != 1 {
        warn!(
            name = settings.config.name,
            "it isn't recommended to use default name, please set a value for --name. Note that \
             etcd might run into issue when multiple members have the same default name"
        );
    }
    if !has_valid_token {
        return Err(SettingsError::AuthToken);
    }
    check_tls(values)?;
    check_same_url(settings)?;
    check_certificates(settings)?;
    auto_compaction(values).map(|_| ())
}

/// Warns about changed settings that have no effect.
pub(super) fn warn_without_effect(values: &Values) {
    for (flag, _) in values.changed() {
        if let FlagSupport::NoEffect(reason) = flag.support {
            warn!(flag = flag.name, reason, "a setting has no effect in etched");
        }
    }
    for (gate, _) in values.gates().states.changed() {
        if let Some(reason) = gate.why_without_effect() {
            warn!("feature-gate" = gate.name(), reason, "a setting has no effect in etched");
        }
    }
}

fn listen_urls(settings: &Settings) -> impl Iterator<Item = &Url> {
    let urls = &settings.urls;
    urls.listen_peer
        .iter()
        .chain(&urls.listen_client)
        .chain(&urls.listen_client_http)
        .chain(&settings.urls.listen_metrics)
}

fn check_urls(settings: &Settings) -> Result<(), SettingsError> {
    for url in listen_urls(settings).filter(|url| !url.scheme().is_unix()) {
        let host = url.host();
        if host != "localhost" && host.parse::<std::net::IpAddr>().is_err() {
            return Err(SettingsError::BindHost(url.clone()));
        }
        if url.bind_address().is_none() {
            return Err(SettingsError::BindPort(url.clone()));
        }
    }
    let no_host = |urls: &[Url]| {
        urls.iter().find(|url| !url.scheme().is_unix() && url.host().is_empty()).cloned()
    };
    let peers = &settings.urls.advertise_peer;
    if let Some(url) = no_host(peers) {
        return Err(SettingsError::AdvertisePeerHost(peers.clone(), url));
    }
    let clients = &settings.urls.advertise_client;
    match no_host(clients) {
        Some(url) => Err(SettingsError::AdvertiseClientHost(clients.clone(), url)),
        None => Ok(()),
    }
}

fn check_bootstrap(values: &Values, settings: &Settings) -> Result<(), SettingsError> {
    let endpoints = values.texts("discovery-endpoints");
    let methods =
        [!settings.initial_cluster.is_empty(), settings.dns.is_some(), !endpoints.is_empty()];
    if methods.into_iter().filter(|is_used| *is_used).count() > 1 {
        return Err(SettingsError::ConflictingBootstrap);
    }
    if values.text("discovery-token").is_empty() != endpoints.is_empty() {
        return Err(SettingsError::DiscoveryIncomplete);
    }
    if endpoints.iter().any(|endpoint| endpoint.trim().is_empty()) {
        return Err(SettingsError::DiscoveryEndpoint);
    }
    Ok(())
}

fn check_timing(values: &Values) -> Result<(), SettingsError> {
    let heartbeat = values.unsigned("heartbeat-interval");
    let election = values.unsigned("election-timeout");
    match (heartbeat, election) {
        (0, _) => Err(SettingsError::HeartbeatZero),
        (_, 0) => Err(SettingsError::ElectionZero),
        _ if heartbeat.saturating_mul(5) > election => {
            Err(SettingsError::ElectionShort { election, heartbeat })
        }
        (_, ELECTION_TIMEOUT_MAX_MS..) if election > ELECTION_TIMEOUT_MAX_MS => {
            Err(SettingsError::ElectionLong(election))
        }
        _ => Ok(()),
    }
}

fn check_tls(values: &Values) -> Result<(), SettingsError> {
    let min = tls_version(values, "tls-min-version")?;
    let max = tls_version(values, "tls-max-version")?;
    if (min, max) == (Some(TlsVersion::Tls13), Some(TlsVersion::Tls12)) {
        let text = |flag| values.text(flag).to_owned();
        let min = text("tls-min-version");
        let max = text("tls-max-version");
        return Err(SettingsError::TlsVersions { min, max });
    }
    if min == Some(TlsVersion::Tls13) && !values.texts("cipher-suites").is_empty() {
        return Err(SettingsError::CipherSuites);
    }
    Ok(())
}

/// Checks that each TLS listener has a certificate. Warns if a plain listener ignores TLS settings.
fn check_certificates(settings: &Settings) -> Result<(), SettingsError> {
    let client = &settings.config.client_tls;
    let peer = &settings.config.peer_tls;
    let has_files = |tls: &Tls| tls.info.cert_file.is_some() || tls.info.key_file.is_some();
    let is_configured = |tls: &Tls| tls.auto_years.is_some() || has_files(tls);
    // As in etcd, a generated certificate overrides the other TLS settings.
    let requires_client_cert =
        |tls: &Tls| tls.info.client_cert_auth && (has_files(tls) || tls.auto_years.is_none());
    let urls = &settings.urls;
    for url in &urls.listen_peer {
        if url.scheme() == Scheme::Http && is_configured(peer) {
            warn!(
                "peer-url" = %url,
                "scheme is HTTP while key and cert files are present; ignoring key and cert files"
            );
        }
        if url.scheme() == Scheme::Http && requires_client_cert(peer) {
            warn!(
                "peer-url" = %url,
                "scheme is HTTP while --peer-client-cert-auth is enabled; ignoring client cert auth \
                 for this URL"
            );
        }
    }
    for url in urls.listen_client.iter().chain(&urls.listen_client_http) {
        if url.scheme().is_tls() && !is_configured(client) {
            return Err(SettingsError::ClientCertificate(url.clone()));
        }
        if !url.scheme().is_tls() && is_configured(client) {
            warn!(
                "client-url" = %url,
                "scheme is http or unix while key and cert files are present; ignoring key and cert \
                 files"
            );
        }
        if !url.scheme().is_tls() && requires_client_cert(client) {
            warn!(
                "client-url" = %url,
                "scheme is http or unix while --client-cert-auth is enabled; ignoring client cert \
                 auth for this URL"
            );
        }
    }
    let metrics = &settings.urls.listen_metrics;
    if metrics.iter().any(|url| url.scheme().is_tls()) && !is_configured(client) {
        return Err(SettingsError::MetricsCertificate);
    }
    Ok(())
}

fn check_same_url(settings: &Settings) -> Result<(), SettingsError> {
    let address = |url: &Url| (url.authority().to_owned(), url.socket_path());
    let grpc: BTreeSet<_> = settings.urls.listen_client.iter().map(address).collect();
    let http = &settings.urls.listen_client_http;
    match http.iter().find(|url| grpc.contains(&address(url))) {
        Some(url) => Err(SettingsError::SameUrl(url.clone())),
        None => Ok(()),
    }
}
