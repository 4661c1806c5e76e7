//! `grpc-proxy start`: its flags, and the checks of their values in etcd's order.

use std::path::PathBuf;

use etched_proxy::StartError;
use etched_proxy::grpc::{self, KeepAlive, Resolver, Settings};
use etched_server::{TlsInfo, TlsVersion, check_cipher_suites, self_signed};

use super::{
    DISCOVERY_NAME, ENDPOINTS, INSECURE_DISCOVERY, LISTEN, discovery, duration, flag, path,
};
use etched_cli::cobra::{Flag, Kind, ParsedArguments};
use etched_cli::go_values::quote;
use etched_logging::Level;

const SYNC: Flag = flag(
    "endpoints-auto-sync-interval",
    Kind::Duration,
    "0s",
    "etcd endpoints auto sync interval (disabled by default)",
);
const METRICS: Flag = flag(
    "metrics-addr",
    Kind::Text,
    "",
    "listen for endpoint /metrics requests on an additional interface",
);
const DOMAIN: Flag = flag(
    "discovery-srv",
    Kind::Text,
    "",
    "domain name to query for SRV records describing cluster endpoints",
);
const DIAL_KEEPALIVE_TIME: Flag = flag(
    "dial-keepalive-time",
    Kind::Duration,
    "0s",
    "keepalive time for client(grpc-proxy) connections (default 0, disable).",
);
const DIAL_KEEPALIVE_TIMEOUT: Flag = flag(
    "dial-keepalive-timeout",
    Kind::Duration,
    "20s",
    "keepalive timeout for client(grpc-proxy) connections (default 20s).",
);
const PERMIT_WITHOUT_STREAM: Flag = flag(
    "permit-without-stream",
    Kind::Switch,
    "",
    "Enable client(grpc-proxy) to send keepalive pings even with no active RPCs.",
);
const ADVERTISE: Flag = flag(
    "advertise-client-url",
    Kind::Text,
    "127.0.0.1:23790",
    "advertise address to register (must be reachable by client)",
);
const RESOLVER_PREFIX: Flag = flag(
    "resolver-prefix",
    Kind::Text,
    "",
    "prefix to use for registering proxy (must be shared with other grpc-proxy members)",
);
const RESOLVER_TTL: Flag = flag(
    "resolver-ttl",
    Kind::Signed,
    "0",
    "specify TTL, in seconds, when registering proxy endpoints",
);
const NAMESPACE: Flag =
    flag("namespace", Kind::Text, "", "string to prefix to all keys for namespacing requests");
const PPROF: Flag = flag(
    "enable-pprof",
    Kind::Switch,
    "",
    "Enable runtime profiling data via HTTP server. Address is at client URL + \"/debug/pprof/\"",
);
const DATA_DIR: Flag =
    flag("data-dir", Kind::Text, "default.proxy", "Data directory for persistent data");
const SEND_BYTES: Flag = flag(
    "max-send-bytes",
    Kind::Signed,
    "1572864",
    "message send limits in bytes (default value is 1.5 MiB)",
);
const RECEIVE_BYTES: Flag = flag(
    "max-recv-bytes",
    Kind::Signed,
    "2147483647",
    "message receive limits in bytes (default value is math.MaxInt32)",
);
/// It has no effect: clients may ping as often as they like, as with the server.
const KEEPALIVE_MIN_TIME: Flag = flag(
    "grpc-keepalive-min-time",
    Kind::Duration,
    "5s",
    "Minimum interval duration that a client should wait before pinging proxy.",
);
const KEEPALIVE_INTERVAL: Flag = flag(
    "grpc-keepalive-interval",
    Kind::Duration,
    "2h0m0s",
    "Frequency duration of server-to-client ping to check if a connection is alive (0 to disable).",
);
const KEEPALIVE_TIMEOUT: Flag = flag(
    "grpc-keepalive-timeout",
    Kind::Duration,
    "20s",
    "Additional duration of wait before closing a non-responsive connection (0 to disable).",
);
const SERVER_CERT: Flag = flag(
    "cert",
    Kind::Text,
    "",
    "identify secure connections with etcd servers using this TLS certificate file",
);
const SERVER_KEY: Flag = flag(
    "key",
    Kind::Text,
    "",
    "identify secure connections with etcd servers using this TLS key file",
);
const SERVER_CA: Flag = flag(
    "cacert",
    Kind::Text,
    "",
    "verify certificates of TLS-enabled secure etcd servers using this CA bundle",
);
const SKIP_VERIFY: Flag = flag(
    "insecure-skip-tls-verify",
    Kind::Switch,
    "",
    "skip authentication of etcd server TLS certificates (CAUTION: this option should be enabled only for testing purposes)",
);
const CERT: Flag = flag(
    "cert-file",
    Kind::Text,
    "",
    "identify secure connections to the proxy using this TLS certificate file",
);
const KEY: Flag = flag(
    "key-file",
    Kind::Text,
    "",
    "identify secure connections to the proxy using this TLS key file",
);
const CA: Flag = flag(
    "trusted-ca-file",
    Kind::Text,
    "",
    "verify certificates of TLS-enabled secure proxy using this CA bundle",
);
const CIPHER_SUITES: Flag = flag(
    "listen-cipher-suites",
    Kind::Texts,
    "",
    "Comma-separated list of supported TLS cipher suites between client/proxy (empty will be auto-populated by Go).",
);
const AUTO_TLS: Flag = flag("auto-tls", Kind::Switch, "", "proxy TLS using generated certificates");
const CRL_FILE: Flag =
    flag("client-crl-file", Kind::Text, "", "proxy client certificate revocation list file.");
const VALIDITY: Flag = flag(
    "self-signed-cert-validity",
    Kind::Number,
    "1",
    "The validity period of the proxy certificates, unit is year",
);
const TLS_MIN: Flag = flag(
    "tls-min-version",
    Kind::Text,
    "TLS1.2",
    "Minimum TLS version supported by grpc proxy. Possible values: TLS1.2, TLS1.3.",
);
const TLS_MAX: Flag = flag(
    "tls-max-version",
    Kind::Text,
    "",
    "Maximum TLS version supported by grpc proxy. Possible values: TLS1.2, TLS1.3 (empty defers to Go).",
);
const ORDERING: Flag = flag(
    "experimental-serializable-ordering",
    Kind::Switch,
    "",
    "Ensure serializable reads have monotonically increasing store revisions across endpoints.",
);
const LEASING: Flag = flag(
    "experimental-leasing-prefix",
    Kind::Text,
    "",
    "leasing metadata prefix for disconnected linearized reads.",
);
const LOG_MESSAGES: Flag = flag(
    "experimental-enable-grpc-logging",
    Kind::Switch,
    "",
    "logging all grpc requests and responses",
);
const DEBUG: Flag = flag("debug", Kind::Switch, "", "Enable debug-level logging for grpc-proxy.");
const STREAMS: Flag = flag(
    "max-concurrent-streams",
    Kind::Number32,
    "4294967295",
    "Maximum concurrent streams that each client can open at a time.",
);

pub(super) const FLAGS: [Flag; 39] = [
    LISTEN,
    DOMAIN,
    DISCOVERY_NAME,
    METRICS,
    INSECURE_DISCOVERY,
    ENDPOINTS,
    SYNC,
    DIAL_KEEPALIVE_TIME,
    DIAL_KEEPALIVE_TIMEOUT,
    PERMIT_WITHOUT_STREAM,
    ADVERTISE,
    RESOLVER_PREFIX,
    RESOLVER_TTL,
    NAMESPACE,
    PPROF,
    DATA_DIR,
    SEND_BYTES,
    RECEIVE_BYTES,
    KEEPALIVE_MIN_TIME,
    KEEPALIVE_INTERVAL,
    KEEPALIVE_TIMEOUT,
    SERVER_CERT,
    SERVER_KEY,
    SERVER_CA,
    SKIP_VERIFY,
    CERT,
    KEY,
    CA,
    CIPHER_SUITES,
    AUTO_TLS,
    CRL_FILE,
    VALIDITY,
    TLS_MIN,
    TLS_MAX,
    ORDERING,
    LEASING,
    LOG_MESSAGES,
    DEBUG,
    STREAMS,
];

pub(super) fn start(given: &ParsedArguments, _: &[String]) -> Result<(), StartError> {
    check(given)?;
    super::start_log(if given.is_on(DEBUG.name) { Level::Debug } else { Level::Info });
    grpc::run(settings(given)?)
}

/// Refuses values that do not go together.
fn check(given: &ParsedArguments) -> Result<(), StartError> {
    let prefix = given.text(&RESOLVER_PREFIX);
    let ttl = number(given, &RESOLVER_TTL);
    if !prefix.is_empty() && ttl < 1 {
        return Err(StartError::line(format!("invalid resolver-ttl {ttl}")));
    }
    if prefix.is_empty() && ttl > 0 {
        return Err(StartError::line("invalid resolver-prefix \"\""));
    }
    if !prefix.is_empty() && given.text(&ADVERTISE).is_empty() {
        return Err(StartError::line("invalid advertise-client-url \"\""));
    }
    if given.is_on(AUTO_TLS.name) && number(given, &VALIDITY) == 0 {
        return Err(StartError::line(
            "selfSignedCertValidity is invalid,it should be greater than 0",
        ));
    }
    let min = version(given, &TLS_MIN)?;
    let max = version(given, &TLS_MAX)?;
    if max.is_some() && min > max {
        let min = given.text(&TLS_MIN);
        let max = given.text(&TLS_MAX);
        return Err(StartError::line(format!(
            "min version ({min}) is greater than max version ({max})"
        )));
    }
    if min == Some(TlsVersion::Tls13) && !given.texts(&CIPHER_SUITES).is_empty() {
        let text = "cipher suites cannot be configured when only TLS1.3 is enabled";
        return Err(StartError::line(text));
    }
    if !given.text(&LEASING).is_empty() {
        return Err(StartError::line(
            "--experimental-leasing-prefix is not supported by etched: its cache could answer with old data",
        ));
    }
    Ok(())
}

fn number(given: &ParsedArguments, flag: &Flag) -> i64 {
    given.text(flag).parse().unwrap_or(i64::MAX)
}

fn version(given: &ParsedArguments, flag: &Flag) -> Result<Option<TlsVersion>, StartError> {
    match given.text(flag) {
        "" => Ok(None),
        "TLS1.2" => Ok(Some(TlsVersion::Tls12)),
        "TLS1.3" => Ok(Some(TlsVersion::Tls13)),
        other => Err(StartError::line(format!(
            "{} is invalid: unexpected TLS version {} (must be one of: TLS1.2, TLS1.3)",
            flag.name,
            quote(other)
        ))),
    }
}

/// Returns the flag's limit in bytes, or `default` if it is not positive.
fn bytes(given: &ParsedArguments, flag: &Flag, default: usize) -> usize {
    usize::try_from(number(given, flag)).ok().filter(|bytes| *bytes > 0).unwrap_or(default)
}

/// The certificates for clients, generated if the flags say so.
fn client_tls(given: &ParsedArguments) -> Result<Option<TlsInfo>, StartError> {
    let mut info = tls_files(given, [&CERT, &KEY, &CA]);
    if info.is_none() && given.is_on(AUTO_TLS.name) {
        let directory = PathBuf::from(given.text(&DATA_DIR)).join("fixtures").join("proxy");
        let address = given.text(&LISTEN);
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let years = u64::try_from(number(given, &VALIDITY)).unwrap_or(u64::MAX);
        info = Some(self_signed(&directory, &[host], years).map_err(StartError::line)?);
    }
    let Some(mut info) = info else { return Ok(None) };
    info.crl_file = path(given, &CRL_FILE);
    info.cipher_suites = given.texts(&CIPHER_SUITES);
    check_cipher_suites(&info.cipher_suites).map_err(StartError::line)?;
    info.min_version = version(given, &TLS_MIN)?;
    info.max_version = version(given, &TLS_MAX)?;
    Ok(Some(info))
}

/// Certificate, key and CA, if one of them is given.
fn tls_files(given: &ParsedArguments, [cert, key, ca]: [&Flag; 3]) -> Option<TlsInfo> {
    let cert_file = path(given, cert);
    let key_file = path(given, key);
    let trusted_ca_file = path(given, ca);
    let has_one = cert_file.is_some() || key_file.is_some() || trusted_ca_file.is_some();
    has_one.then(|| TlsInfo { cert_file, key_file, trusted_ca_file, ..TlsInfo::default() })
}

fn settings(given: &ParsedArguments) -> Result<Settings, StartError> {
    let text = |flag: &Flag| given.text(flag).to_owned();
    let time = |flag: &Flag| duration(given, flag).to_duration();
    let prefix = text(&RESOLVER_PREFIX);
    let ttl = number(given, &RESOLVER_TTL);
    Ok(Settings {
        listen_addr: text(&LISTEN),
        metrics_addr: text(&METRICS),
        client_tls: client_tls(given)?,
        endpoints: given.texts(&ENDPOINTS),
        discovery: discovery(given, &DOMAIN, &SERVER_CA),
        sync_interval: time(&SYNC),
        server_tls: tls_files(given, [&SERVER_CERT, &SERVER_KEY, &SERVER_CA]),
        skip_verify: given.is_on(SKIP_VERIFY.name),
        keep_alive: KeepAlive {
            interval: time(&DIAL_KEEPALIVE_TIME),
            timeout: time(&DIAL_KEEPALIVE_TIMEOUT),
            without_calls: given.is_on(PERMIT_WITHOUT_STREAM.name),
        },
        // The defaults are those of etcd's client library.
        max_send_bytes: bytes(given, &SEND_BYTES, 2 << 20),
        max_recv_bytes: bytes(given, &RECEIVE_BYTES, i32::MAX as usize),
        advertise_url: text(&ADVERTISE),
        resolver: (!prefix.is_empty()).then_some(Resolver { prefix, ttl }),
        namespace: text(&NAMESPACE),
        max_streams: u32::try_from(number(given, &STREAMS)).unwrap_or(u32::MAX),
        ping_interval: time(&KEEPALIVE_INTERVAL),
        ping_timeout: time(&KEEPALIVE_TIMEOUT),
        pprof: given.is_on(PPROF.name),
        ordering: given.is_on(ORDERING.name),
        log_messages: given.is_on(LOG_MESSAGES.name),
    })
}
