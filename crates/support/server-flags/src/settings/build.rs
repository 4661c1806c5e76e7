//! Builds the settings from individual flag values, applying etcd's defaults and minimums.

use std::net::UdpSocket;
use std::path::PathBuf;
use std::time::Duration;

use etched_authentication::{AuthConfig, TokenKind};
use etched_client::srv::dns::DnsDiscovery;
use etched_cluster::initial::{ClusterState, Discovery, InitialMember};
use etched_settings::{AutoCompaction, Config, Listen, ListenAddress, Tls, TracingConfig};
use etched_tls::{TlsInfo, Version as TlsVersion};
use tracing::{info, warn};

use super::{Logging, Settings, SettingsError, Urls};
use crate::initial_cluster::InitialCluster;
use crate::text::decode_lossy;
use crate::values::{Allowed, ValueOrigin, Values};
use etched_command_line::go_values::GoDuration;
use etched_command_line::urls::{Url, join};
use etched_logging::{AuditOptions, Format, Level, Output, Rotation};

const WATCH_PROGRESS_MIN: Duration = Duration::from_millis(100);
const RAFT_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// Builds the logging settings. They are needed before anything else is checked and reported.
///
/// # Errors
/// [`SettingsError`] if the logging flags are invalid or conflict with each other.
pub fn logging(values: &Values) -> Result<Logging, SettingsError> {
    let logger = values.text("logger");
    if logger != "zap" {
        return Err(SettingsError::Logger(logger.to_owned()));
    }
    let outputs =
        Output::parse_list(values.texts("log-outputs")).map_err(SettingsError::LogOutput)?;
    let rotation = rotation(values, &outputs)?;
    let level = values.text("log-level");
    let level = Level::parse(level).ok_or_else(|| SettingsError::LogLevel(level.to_owned()))?;
    let format = match values.text("log-format") {
        _ if !values.is_set("log-format") => None,
        "json" | "" => Some(Format::Json),
        "console" => Some(Format::Console),
        other => return Err(SettingsError::LogFormat(other.to_owned())),
    };
    let audit = audit(values, &outputs).map_err(SettingsError::Audit)?;
    Ok(Logging { outputs, level, format, rotation, audit })
}

/// Builds the audit log options. `log_outputs` are the outputs of the server log, which must not share a file with the
/// audit log.
fn audit(values: &Values, log_outputs: &[Output]) -> Result<Option<AuditOptions>, String> {
    let list_items = |flag| {
        // List items from a config file are used verbatim. Values from a flag or variable are trimmed and split into
        // lines, because they may have spaces after commas, or may have been copied from a file.
        let is_exact = values.source(flag) == ValueOrigin::File;
        let items = values.texts(flag).iter().flat_map(|text| match is_exact {
            true => vec![text.clone()],
            false => decode_lossy(text).lines().map(|line| line.trim().to_owned()).collect(),
        });
        Vec::from_iter(items.filter(|text| !text.is_empty()))
    };
    let mut names = list_items("audit-log-outputs");
    let excluded = list_items("audit-log-exclude-prefixes");
    if names.is_empty() {
        let other = values.changed().find(|(flag, _)| {
            flag.group == crate::flags::Group::Audit && flag.name != "audit-log-outputs"
        });
        return other.map_or(Ok(None), |(flag, _)| {
            Err(format!("--{} needs --audit-log-outputs", flag.name))
        });
    }
    // As in etcd, `/dev/null` in a list of outputs would silence all other outputs. The audit log must not be silenced
    // that way, so `/dev/null` is removed if there is another output.
    if names.iter().any(|name| name != "/dev/null") {
        names.retain(|name| name != "/dev/null");
    }
    let outputs = Output::parse_list(&names).map_err(|error| {
        format!("--audit-log-outputs: {}", error.0.replace("--log", "--audit-log"))
    })?;
    if outputs
        .iter()
        .any(|output| matches!(output, Output::File(_)) && log_outputs.contains(output))
    {
        return Err("--audit-log-outputs and --log-outputs name the same file".to_owned());
    }
    let json = values.text("audit-log-rotation-config-json");
    let rotation = Rotation::parse(json)
        .map_err(|error| format!("--audit-log-rotation-config-json: {error}"))?;
    for key in Rotation::unknown_keys(json) {
        warn!(key, "a key of --audit-log-rotation-config-json has no effect");
    }
    Ok(Some(AuditOptions { outputs, rotation, excluded }))
}

fn rotation(values: &Values, outputs: &[Output]) -> Result<Option<Rotation>, SettingsError> {
    if !values.bool("enable-log-rotation") {
        return Ok(None);
    }
    let is_file = |output: &&Output| !matches!(output, Output::Stderr | Output::Stdout);
    let files = outputs.iter().filter(is_file).count();
    // As in etcd, stderr together with stdout is accepted without a file.
    if files > 1 || (files == 0 && outputs.len() == 1) {
        return Err(SettingsError::RotationWithoutFile);
    }
    let json = values.text("log-rotation-config-json");
    Rotation::parse(json).map(Some).map_err(SettingsError::Rotation)
}

/// Builds the settings without validating them. An invalid value is replaced by a default here. `validate` rejects the
/// value later, so that errors are reported in the same order as in etcd.
pub(super) fn settings(values: &Values, logging: Logging, token: TokenKind) -> Settings {
    let urls = urls(values);
    let config = config(values, &urls, token);
    let domain = values.text("discovery-srv");
    let dns = (!domain.is_empty()).then(|| DnsDiscovery {
        domain: domain.to_owned(),
        service_suffix: values.text("discovery-srv-name").to_owned(),
        name: config.name.clone(),
        peer_urls: config.advertise_peer_urls.clone(),
        joins: config.initial_cluster_state == ClusterState::Existing,
    });
    let text = initial_cluster(values, &config.name, &urls.advertise_peer);
    let mut settings = Settings { config, logging, urls, initial_cluster: String::new(), dns };
    settings.set_initial_cluster(text);
    settings
}

/// Builds the member's `Config`, except for the initial cluster, the audit log and the secrets.
fn config(values: &Values, urls: &Urls, token: TokenKind) -> Config {
    let default = Config::default();
    let name = values.text("name");
    let discovery = discovery(values);
    let duration_or = |flag, default| match values.duration(flag).0 {
        0 => default,
        _ => duration(values, flag),
    };
    let cluster_token =
        if discovery.is_some() { "discovery-token" } else { "initial-cluster-token" };
    let keepalive_timeout = duration(values, "grpc-keepalive-timeout");
    Config {
        name: name.to_owned(),
        data_dir: data_dir(values, name),
        wal_dir: path(values, "wal-dir"),
        client: listen(&urls.listen_client),
        client_http: listen(&urls.listen_client_http),
        // As in etcd, unix sockets for metrics and peers never use TLS.
        metrics: without_unixs(listen(&urls.listen_metrics)),
        peer: without_unixs(listen(&urls.listen_peer)),
        client_tls: tls(values, "auto-tls", client_tls(values)),
        peer_tls: tls(values, "peer-auto-tls", peer_tls(values)),
        advertise_client_urls: texts(&urls.advertise_client),
        advertise_peer_urls: texts(&urls.advertise_peer),
        initial_cluster_state: match values.text("initial-cluster-state") {
            "existing" => ClusterState::Existing,
            _ => ClusterState::New,
        },
        initial_cluster_token: values.text(cluster_token).to_owned(),
        discovery,
        strict_reconfig_check: values.bool("strict-reconfig-check"),
        max_learners: usize::try_from(values.signed("max-learners")).unwrap_or(0),
        force_new_cluster: values.bool("force-new-cluster"),
        initial_election_tick_advance: values.bool("initial-election-tick-advance"),
        heartbeat_interval: Duration::from_millis(values.unsigned("heartbeat-interval")),
        election_timeout: Duration::from_millis(values.unsigned("election-timeout")),
        raft_read_timeout: raft_timeout(values, "raft-read-timeout"),
        raft_write_timeout: raft_timeout(values, "raft-write-timeout"),
        snapshot_catch_up_entries: match values.unsigned("snapshot-catchup-entries") {
            0 => default.snapshot_catch_up_entries,
            entries => size(entries),
        },
        pre_vote: values.bool("pre-vote"),
        max_request_bytes: size(values.unsigned("max-request-bytes")),
        max_txn_ops: size(values.unsigned("max-txn-ops")),
        max_concurrent_streams: u32::try_from(values.unsigned("max-concurrent-streams"))
            .expect("the flag was parsed as a 32-bit number"),
        keepalive_interval: Some(duration(values, "grpc-keepalive-interval"))
            .filter(|interval| !interval.is_zero() && !keepalive_timeout.is_zero()),
        keepalive_timeout,
        quota_bytes: match values.signed("quota-backend-bytes") {
            0 => default.quota_bytes,
            bytes => u64::try_from(bytes).ok(),
        },
        compaction_batch: match values.signed("compaction-batch-limit") {
            ..=0 => default.compaction_batch,
            limit => size(limit.unsigned_abs()),
        },
        compaction_pause: duration_or("compaction-sleep-interval", default.compaction_pause),
        auto_compaction: auto_compaction(values).unwrap_or(AutoCompaction::Off),
        watch_progress_interval: duration_or(
            "watch-progress-notify-interval",
            default.watch_progress_interval,
        )
        .max(WATCH_PROGRESS_MIN),
        memory_lock: values.bool("memory-mlock"),
        defragment_at_start_bytes: values
            .unsigned("bootstrap-defrag-threshold-megabytes")
            .saturating_mul(1 << 20),
        downgrade_check_time: duration(values, "downgrade-check-time"),
        // etcd exits at startup if this is negative. etched disables the check, as it does for zero.
        corrupt_check_time: duration(values, "corrupt-check-time"),
        compact_hash_check_time: duration(values, "compact-hash-check-time"),
        warning_apply: duration(values, "warning-apply-duration"),
        warning_request: duration_or("warning-unary-request-duration", default.warning_request),
        gates: values.gates().states,
        extensive_metrics: values.text("metrics") == "extensive",
        tracing: tracing_config(values),
        unsafe_no_fsync: values.bool("unsafe-no-fsync"),
        reuse_port: values.bool("socket-reuse-port"),
        grpc_gateway: values.bool("enable-grpc-gateway"),
        // As in etcd, `--log-level=debug` also enables pprof.
        pprof: values.bool("enable-pprof") || values.text("log-level") == "debug",
        cors: match values.origins("cors") {
            Allowed::Any => values.is_set("cors").then(|| vec!["*".to_owned()]),
            Allowed::Only(names) => Some(names.iter().cloned().collect()),
        },
        host_whitelist: host_whitelist(values),
        auth: auth(values, token),
        ..default
    }
}

fn auth(values: &Values, token: TokenKind) -> AuthConfig {
    let token_ttl = match values.unsigned("auth-token-ttl") {
        0 => AuthConfig::default().token_ttl,
        seconds => Duration::from_secs(seconds),
    };
    AuthConfig { token, token_ttl, bcrypt_cost: values.unsigned("bcrypt-cost") }
}

fn urls(values: &Values) -> Urls {
    let flag_urls = |flag| values.urls(flag).to_vec();
    let listen_peer = flag_urls("listen-peer-urls");
    let listen_client = flag_urls("listen-client-urls");
    let mut clients = flag_urls("advertise-client-urls");
    // If the client listen URLs are set by a flag or variable, the advertised client URLs must be set too. If they are
    // set in a config file, the default advertised URLs still apply.
    let is_explicit = values.source("listen-client-urls") == ValueOrigin::Given;
    if is_explicit && !values.is_set("advertise-client-urls") {
        clients.clear();
    }
    let advertised = |listen: &[Url], urls: Vec<Url>, default_url| {
        default_host(listen, &urls, default_url).map_or(urls, |host| vec![host])
    };
    Urls {
        advertise_peer: advertised(
            &listen_peer,
            flag_urls("initial-advertise-peer-urls"),
            "http://localhost:2380",
        ),
        advertise_client: advertised(&listen_client, clients, "http://localhost:2379"),
        listen_peer,
        listen_client,
        listen_client_http: flag_urls("listen-client-http-urls"),
        listen_metrics: flag_urls("listen-metrics-urls"),
    }
}

/// Returns the discovery service settings, if any endpoints are configured.
fn discovery(values: &Values) -> Option<Discovery> {
    let user = values.text("discovery-user");
    let password = values.text("discovery-password");
    let endpoints = values.texts("discovery-endpoints");
    (!endpoints.is_empty()).then(|| Discovery {
        endpoints: endpoints.to_vec(),
        dial_timeout: duration(values, "discovery-dial-timeout"),
        request_timeout: duration(values, "discovery-request-timeout"),
        insecure: values.bool("discovery-insecure-transport"),
        skip_verify: values.bool("discovery-insecure-skip-tls-verify"),
        cert_file: path(values, "discovery-cert"),
        key_file: path(values, "discovery-key"),
        ca_file: path(values, "discovery-cacert"),
        // etcd's client authenticates only if both the user and the password are set.
        user: (!user.is_empty() && !password.is_empty())
            .then(|| (user.to_owned(), password.to_owned())),
    })
}

fn data_dir(values: &Values, name: &str) -> PathBuf {
    path(values, "data-dir").unwrap_or_else(|| PathBuf::from(format!("{name}.etcd")))
}

fn raft_timeout(values: &Values, flag: &'static str) -> Duration {
    let timeout = duration(values, flag);
    if timeout < RAFT_TIMEOUT_MIN {
        info!("{flag} increased to minimum value: 5s");
    }
    timeout.max(RAFT_TIMEOUT_MIN)
}

/// Returns the value of `--initial-cluster`. The default lists only this member, or is empty if discovery is
/// configured.
fn initial_cluster(values: &Values, name: &str, peers: &[Url]) -> String {
    let configured = values.text("initial-cluster");
    let default =
        crate::flags::find("initial-cluster").expect("the flag is in the flag table").default;
    let discovers = !values.text("discovery-srv").is_empty()
        || !values.text("discovery-srv-name").is_empty()
        || !values.texts("discovery-endpoints").is_empty();
    if configured != default {
        return configured.to_owned();
    }
    if discovers && values.source("initial-cluster") != ValueOrigin::Given {
        return String::new();
    }
    if name == "default" {
        return configured.to_owned();
    }
    let name = if name.is_empty() { "default" } else { name };
    peers.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",")
}

/// Returns a URL with the machine's default address, to be advertised if the member listens on 0.0.0.0 and its
/// advertised URL is the default.
fn default_host(listen: &[Url], advertise: &[Url], default_url: &str) -> Option<Url> {
    let first = listen.first()?;
    if first.host() != "0.0.0.0" || join(advertise) != default_url {
        return None;
    }
    // Connecting a UDP socket consults the routing table without sending a packet.
    let socket = UdpSocket::bind(("0.0.0.0", 0)).ok()?;
    let host = socket.connect(("192.0.2.1", 9)).and_then(|()| socket.local_addr());
    match host {
        Ok(address) => {
            let host = address.ip().to_string();
            info!(host, "detected default host for advertise");
            Url::parse(&format!("http://{host}:{}", first.port())).ok()
        }
        Err(error) => {
            info!(%error, "failed to detect default host");
            None
        }
    }
}

/// Returns the auto-compaction settings. The mode must be valid.
pub(super) fn auto_compaction(values: &Values) -> Result<AutoCompaction, SettingsError> {
    // As in etcd, an empty value means 0. Unit files and Helm charts pass `--x=${X}` even if `X` is unset.
    let retention = Some(values.text("auto-compaction-retention")).filter(|text| !text.is_empty());
    let retention = retention.unwrap_or("0");
    let mode = values.text("auto-compaction-mode");
    let count: Option<i64> = retention.parse().ok().filter(|count| *count >= 0);
    let nanos = match (mode, count) {
        ("revision", Some(count)) => count,
        (_, Some(hours)) => hours.saturating_mul(3600 * 1_000_000_000),
        (_, None) => GoDuration::parse(retention).map_err(SettingsError::CompactionRetention)?.0,
    };
    if nanos < 0 {
        return Err(SettingsError::CompactionRetentionNegative(retention.to_owned()));
    }
    match (mode, nanos) {
        ("revision", 1..) => Ok(AutoCompaction::Revision(nanos)),
        ("periodic", 1..) => Ok(AutoCompaction::Periodic(GoDuration(nanos).to_duration())),
        _ => Ok(AutoCompaction::Off),
    }
}

/// Parses a TLS version flag. Returns `None` if it is empty.
pub(super) fn tls_version(
    values: &Values,
    flag: &str,
) -> Result<Option<TlsVersion>, SettingsError> {
    match values.text(flag) {
        "TLS1.2" => Ok(Some(TlsVersion::Tls12)),
        "TLS1.3" => Ok(Some(TlsVersion::Tls13)),
        "" => Ok(None),
        other => Err(SettingsError::TlsVersion(other.to_owned())),
    }
}

/// Returns the allowed host names, or `None` if all are allowed.
fn host_whitelist(values: &Values) -> Option<Vec<String>> {
    match values.texts("host-whitelist") {
        [] => None,
        [name] if name.is_empty() => None,
        names => names.iter().all(|name| name != "*").then(|| names.to_vec()),
    }
}

/// Completes the client or peer TLS settings in `info` with the options that apply to both.
fn tls(values: &Values, auto_flag: &str, info: TlsInfo) -> Tls {
    let version = |flag| tls_version(values, flag).unwrap_or_default();
    Tls {
        auto_years: values
            .bool(auto_flag)
            .then(|| values.unsigned("self-signed-cert-validity").max(1)),
        info: TlsInfo {
            cipher_suites: values.texts("cipher-suites").to_vec(),
            min_version: version("tls-min-version").or(Some(TlsVersion::Tls12)),
            max_version: version("tls-max-version"),
            ..info
        },
    }
}

fn client_tls(values: &Values) -> TlsInfo {
    TlsInfo {
        cert_file: path(values, "cert-file"),
        key_file: path(values, "key-file"),
        client_cert_file: path(values, "client-cert-file"),
        client_key_file: path(values, "client-key-file"),
        client_cert_auth: values.bool("client-cert-auth"),
        trusted_ca_file: path(values, "trusted-ca-file"),
        crl_file: path(values, "client-crl-file"),
        allowed_cn: values.client_names.clone(),
        allowed_hostname: values.texts("client-cert-allowed-hostname").to_vec(),
        ..TlsInfo::default()
    }
}

fn peer_tls(values: &Values) -> TlsInfo {
    TlsInfo {
        cert_file: path(values, "peer-cert-file"),
        key_file: path(values, "peer-key-file"),
        client_cert_file: path(values, "peer-client-cert-file"),
        client_key_file: path(values, "peer-client-key-file"),
        client_cert_auth: values.bool("peer-client-cert-auth"),
        trusted_ca_file: path(values, "peer-trusted-ca-file"),
        crl_file: path(values, "peer-crl-file"),
        allowed_cn: values.texts("peer-cert-allowed-cn").to_vec(),
        allowed_hostname: values.texts("peer-cert-allowed-hostname").to_vec(),
        skip_client_san_verification: values.bool("peer-skip-client-san-verification"),
        ..TlsInfo::default()
    }
}

fn tracing_config(values: &Values) -> Option<TracingConfig> {
    let rate = values.signed("distributed-tracing-sampling-rate");
    values.bool("enable-distributed-tracing").then(|| TracingConfig {
        address: values.text("distributed-tracing-address").to_owned(),
        service_name: values.text("distributed-tracing-service-name").to_owned(),
        instance_id: values.text("distributed-tracing-instance-id").to_owned(),
        samples_per_million: u32::try_from(rate).unwrap_or_default(),
    })
}

/// Parses the initial members. Errors are ignored here, and reported only if the member has no data yet.
pub(super) fn initial_members(text: &str) -> Vec<InitialMember> {
    let members = InitialCluster::parse(text).map(|cluster| cluster.members).unwrap_or_default();
    members
        .into_iter()
        .map(|(name, urls)| InitialMember { name, peer_urls: texts(&urls) })
        .collect()
}

fn listen(urls: &[Url]) -> Vec<Listen> {
    urls.iter()
        .map(|url| Listen {
            place: match url.socket_path() {
                Some(path) => ListenAddress::Unix(path),
                None => ListenAddress::Tcp(url.authority().to_owned()),
            },
            secure: url.scheme().is_tls(),
        })
        .collect()
}

fn without_unixs(mut addresses: Vec<Listen>) -> Vec<Listen> {
    for address in &mut addresses {
        address.secure &= matches!(address.place, ListenAddress::Tcp(_));
    }
    addresses
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(|url| url.as_str().to_owned()).collect()
}

/// Converts to `usize`, saturating.
fn size(value: u64) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}

/// The value of a duration flag. A negative one becomes zero.
fn duration(values: &Values, flag: &str) -> Duration {
    values.duration(flag).to_duration()
}

fn path(values: &Values, flag: &str) -> Option<PathBuf> {
    Some(values.text(flag)).filter(|text| !text.is_empty()).map(PathBuf::from)
}
