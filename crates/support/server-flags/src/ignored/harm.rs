//! Decides whether the effective settings protect the server less than an ignored value would.

use std::net::IpAddr;
use std::path::Path;

use etched_command_line::urls::{Scheme, Url};

use crate::flags::{Flag, Kind};
use crate::values::{Allowed, Value, ValueOrigin, Values};

/// Parses the value of an ignored setting. Returns `None` if it cannot be a value of the flag.
pub(super) fn parse(flag: &Flag, text: &str) -> Option<Value> {
    let text = match text.trim() {
        yes if flag.kind == Kind::Bool && ["yes", "on"].contains(&&*yes.to_ascii_lowercase()) => {
            "true"
        }
        text => text,
    };
    flag.kind.parse(text, &Value::Nothing).ok()
}

/// Whether `effective` admits someone whom `wanted` excludes, or omits encryption that `wanted` asks for.
pub(super) fn is_weaker(effective: &Values, flag: &Flag, wanted: &Value) -> bool {
    let name = flag.name;
    if name.starts_with("discovery-") && effective.texts("discovery-endpoints").is_empty() {
        return false;
    }
    let only_tls_1_3 = effective.text("tls-min-version") == "TLS1.3";
    match (name, wanted) {
        (_, Value::Text(text)) if text.is_empty() => false,
        ("cert-file" | "key-file", _) | ("auto-tls", Value::Bool(true)) => {
            !has_certificate(effective, "")
        }
        ("peer-cert-file" | "peer-key-file", _) | ("peer-auto-tls", Value::Bool(true)) => {
            !has_certificate(effective, "peer-")
        }
        ("client-cert-auth", Value::Bool(true)) => !effective.bool(name),
        // A CA file alone requires certificates. For clients, the flag also makes them log in by their certificate.
        ("peer-client-cert-auth", Value::Bool(true)) => {
            !effective.bool(name) && effective.text("peer-trusted-ca-file").is_empty()
        }
        (
            "peer-skip-client-san-verification"
            | "discovery-insecure-transport"
            | "discovery-insecure-skip-tls-verify",
            Value::Bool(false),
        ) => effective.bool(name),
        (
            "trusted-ca-file"
            | "peer-trusted-ca-file"
            | "client-crl-file"
            | "peer-crl-file"
            | "discovery-cacert",
            Value::Text(path),
        ) => !is_same_file(path, effective.text(name)),
        ("tls-min-version", Value::Text(version)) => version == "TLS1.3" && !only_tls_1_3,
        ("cipher-suites", _) if only_tls_1_3 => false,
        (
            "cipher-suites"
            | "host-whitelist"
            | "client-cert-allowed-hostname"
            | "peer-cert-allowed-cn"
            | "peer-cert-allowed-hostname",
            Value::Texts(allowed),
        ) => allows_more(effective.texts(name), allowed),
        ("cors", Value::Origins(Allowed::Only(allowed))) => {
            !matches!(effective.origins(name), Allowed::Only(origins) if origins.is_subset(allowed))
        }
        (_, Value::Urls(urls)) if name.starts_with("listen-") && !urls.is_empty() => {
            // Packages ship an environment file with such a URL, which their config files are meant to replace.
            let is_replaced_default = effective.source(name) == ValueOrigin::File
                && urls.iter().all(|url| {
                    is_plain(url)
                        && !is_remote(url)
                        && matches!(url.port(), "2379" | "2380" | "2381")
                });
            !is_replaced_default && is_more_exposed(effective.urls(name), urls)
        }
        _ => false,
    }
}

/// Whether client certificates may have other common names than those in the comma-separated `names`.
pub(super) fn admits_other_names(names: &str, effective: &Values) -> bool {
    allows_more(&effective.client_names, &Vec::from_iter(names.split(',').map(str::to_owned)))
}

fn has_certificate(values: &Values, prefix: &str) -> bool {
    !values.text(&format!("{prefix}cert-file")).is_empty()
        || values.bool(&format!("{prefix}auto-tls"))
}

fn is_same_file(wanted: &str, effective: &str) -> bool {
    let resolved = |path: &str| Path::new(path).canonicalize().unwrap_or_else(|_| path.into());
    resolved(wanted) == resolved(effective)
}

/// Compares two lists of allowed names. An empty list and the name `*` allow everything.
fn allows_more(effective: &[String], wanted: &[String]) -> bool {
    let allows_all = |names: &[String]| {
        names.iter().all(String::is_empty) || names.iter().any(|name| name == "*")
    };
    !allows_all(wanted)
        && (allows_all(effective) || effective.iter().any(|name| !wanted.contains(name)))
}

/// Whether `effective` has a kind of exposed listener that `wanted` does not have.
fn is_more_exposed(effective: &[Url], wanted: &[Url]) -> bool {
    let kinds: [fn(&Url) -> bool; 3] = [is_plain, is_remote, |url| is_plain(url) && is_remote(url)];
    kinds
        .into_iter()
        .any(|is_exposed| effective.iter().any(is_exposed) && !wanted.iter().any(is_exposed))
}

fn is_plain(url: &Url) -> bool {
    url.scheme() == Scheme::Http
}

fn is_remote(url: &Url) -> bool {
    let is_loopback = url.host().parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    !(url.scheme().is_unix() || url.host() == "localhost" || is_loopback)
}
