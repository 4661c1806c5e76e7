//! Refuses TLS settings that other settings would make ineffective. etcd starts, and serves without that protection.
//!
//! A port may have listeners with and without TLS. A member may also have peer certificates but no TLS listener: it
//! needs them to reach the other members while a cluster moves to TLS.

use etched_command_line::urls::{Scheme, Url};

use super::Settings;
use super::error::SettingsError;

pub(super) fn check(settings: &Settings) -> Result<(), SettingsError> {
    let urls = &settings.urls;
    let for_clients =
        [&urls.listen_client[..], &urls.listen_client_http, &urls.listen_metrics].concat();
    let client = &settings.config.client_tls;
    check_port(client, &for_clients, "")?;
    // TLS for the metrics does not protect the keys.
    let for_keys = [&urls.listen_client[..], &urls.listen_client_http].concat();
    if client.info.client_cert_auth && for_keys.iter().any(|url| url.scheme() == Scheme::Http) {
        check_port(client, &for_keys, "")?;
    }
    check_port(&settings.config.peer_tls, &urls.listen_peer, "peer-")
}

/// `prefix` begins the names of the port's flags.
fn check_port(tls: &etched_settings::Tls, urls: &[Url], prefix: &str) -> Result<(), SettingsError> {
    let is_peer = !prefix.is_empty();
    let side = if is_peer { "peer" } else { "client" };
    let info = &tls.info;
    let has_names = |names: &[String]| names.iter().any(|name| !name.is_empty());
    let first_set = |settings: &[(bool, String)]| {
        settings.iter().find(|(is_set, _)| *is_set).map(|(_, name)| name.clone())
    };
    let requirement = first_set(&[
        (info.client_cert_auth, format!("--{prefix}client-cert-auth")),
        (info.trusted_ca_file.is_some(), format!("--{prefix}trusted-ca-file")),
    ]);
    let restriction = first_set(&[
        (info.crl_file.is_some(), format!("--{side}-crl-file")),
        (has_names(&info.allowed_hostname), format!("--{side}-cert-allowed-hostname")),
        (
            has_names(&info.allowed_cn),
            if is_peer { "--peer-cert-allowed-cn" } else { "allowed-cn" }.to_owned(),
        ),
    ]);
    let certificate = first_set(&[
        (!info.is_empty(), format!("--{prefix}cert-file")),
        (tls.auto_years.is_some(), format!("--{prefix}auto-tls")),
    ]);
    let (setting, cause, fix) = if !urls.iter().any(|url| url.scheme().is_tls()) {
        let setting = match is_peer {
            // The other settings also apply to outgoing connections.
            true => requirement.filter(|_| info.client_cert_auth),
            false => {
                let has_network = urls.iter().any(|url| url.scheme() == Scheme::Http);
                requirement.or(restriction).or(certificate.filter(|_| has_network))
            }
        };
        (setting, "without a TLS listener", format!("use https in --listen-{side}-urls"))
    } else if info.is_empty() && tls.auto_years.is_some() {
        let fix = format!("set --{prefix}cert-file and --{prefix}key-file");
        (requirement.or(restriction), "with a generated certificate", fix)
    } else {
        let setting = restriction.filter(|_| requirement.is_none());
        (setting, "unless certificates are required", format!("set --{prefix}trusted-ca-file"))
    };
    setting.map_or(Ok(()), |setting| Err(SettingsError::UnusedTls { setting, cause, fix }))
}
