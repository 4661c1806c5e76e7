//! The flags for a cluster. They are etcdctl's, and so are the variables `ETCDCTL_...` that stand for them.

use std::path::PathBuf;

use etched::cobra::{Flag, Kind, ParsedArguments};
use etched_backup::Access;
use etched_server::TlsInfo;

use super::flag;
use crate::Failure;

pub(super) const ENDPOINTS: Flag =
    flag("endpoints", Kind::Texts, "", "gRPC endpoints of the cluster");
pub(super) const CA: Flag = flag(
    "cacert",
    Kind::Text,
    "",
    "verify certificates of TLS-enabled secure servers using this CA bundle",
);
pub(super) const CERT: Flag =
    flag("cert", Kind::Text, "", "identify secure client using this TLS certificate file");
pub(super) const KEY: Flag =
    flag("key", Kind::Text, "", "identify secure client using this TLS key file");
pub(super) const SKIP_VERIFY: Flag = flag(
    "insecure-skip-tls-verify",
    Kind::Switch,
    "",
    "do not check the server's certificate (only for tests)",
);
pub(super) const USER: Flag =
    flag("user", Kind::Text, "", "username[:password], of a user with the role root");
pub(super) const PASSWORD: Flag = flag(
    "password",
    Kind::Text,
    "",
    "password of --user. Use ETCDCTL_PASSWORD instead, so that other users of this machine cannot see it",
);

/// The value of a flag, or of etcdctl's variable for it.
fn value(given: &ParsedArguments, flag: &Flag) -> String {
    let variable = || format!("ETCDCTL_{}", flag.name.to_uppercase().replace('-', "_"));
    match given.text(flag) {
        "" => std::env::var(variable()).unwrap_or_default(),
        text => text.to_owned(),
    }
}

/// The cluster and the credentials for it; None without endpoints.
pub(super) fn access(given: &ParsedArguments) -> Result<Option<Access>, Failure> {
    let endpoints = value(given, &ENDPOINTS);
    let endpoints: Vec<String> =
        endpoints.split(',').filter(|text| !text.is_empty()).map(str::to_owned).collect();
    if endpoints.is_empty() {
        return Ok(None);
    }
    let file = |flag| Some(value(given, flag)).filter(|path| !path.is_empty()).map(PathBuf::from);
    Ok(Some(Access {
        endpoints,
        tls: TlsInfo {
            cert_file: file(&CERT),
            key_file: file(&KEY),
            trusted_ca_file: file(&CA),
            ..TlsInfo::default()
        },
        skip_verify: value(given, &SKIP_VERIFY) == "true",
        user: user(given)?,
    }))
}

/// Name and password, as etcdctl takes them.
fn user(given: &ParsedArguments) -> Result<Option<(String, String)>, Failure> {
    let (user, password) = (value(given, &USER), value(given, &PASSWORD));
    if user.is_empty() {
        return Ok(None);
    }
    let (name, password) = match user.split_once(':') {
        Some((name, password)) if given.text(&PASSWORD).is_empty() => (name, password.to_owned()),
        _ => (&*user, password),
    };
    if password.is_empty() {
        let text = "--user needs a password: give it as NAME:PASSWORD, in --password or in ETCDCTL_PASSWORD";
        return Err(Failure::BadArguments(text.to_owned()));
    }
    Ok(Some((name.to_owned(), password)))
}
