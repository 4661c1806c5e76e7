//! Starts a server with checked settings, and waits until it ends.
//!
//! If the member has no write-ahead log yet, the settings must say which members the cluster has, or how to find them.
//! Then this file converts the settings of the command to the [`Config`] of the library.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use etched_server::{
    AuthConfig, AutoCompaction, Builder, ClusterState, Config, Discovery, Feature, InitialMember,
    JwtOptions, Listen, ListenAddress, Tls, TlsInfo, TlsVersion, TokenKind, TracingConfig,
};
use tracing::error;

use crate::bootstrap::{self, find_by_dns};
use crate::logging::AuditOptions;
use crate::settings::{self, Security, Settings};
use crate::signals;
use crate::values::Allowed;
use etched_cli::initial_cluster::InitialCluster;
use etched_cli::urls::Url;

/// Runs a server with these settings until it ends; what keeps it from starting or goes wrong later is one
/// line of the log and exit code 1.
pub fn start(mut settings: Settings) -> ExitCode {
    // A member that has data finds its cluster there; then these settings are not even looked at.
    if !has_log(&settings.member.effective_wal_dir())
        && let Err(reason) =
            find_by_dns(&mut settings).and_then(|()| bootstrap::initial_cluster(&settings))
    {
        error!(level = "fatal", error = %reason, "discovery failed");
        return ExitCode::FAILURE;
    }
    let audit = match settings.logging.audit.as_ref().map(AuditOptions::open).transpose() {
        Ok(audit) => audit,
        Err(error) => {
            error!(level = "fatal", error = %error, "cannot open the audit log");
            return ExitCode::FAILURE;
        }
    };
    etched_server::report_damage_on_panic();
    signals::ignore();
    let config = config(settings);
    if let Err(reason) = etched_server::check_older_members(&config) {
        error!(level = "fatal", error = reason, "the server cannot go on");
        return ExitCode::FAILURE;
    }
    let builder = audit.into_iter().fold(Builder::new(config), Builder::audit);
    let secret = crate::environment::join_secret(&crate::environment::of_process());
    match secret.into_iter().fold(builder, Builder::join_secret).run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            error!(level = "fatal", error = reason.to_string(), "the server cannot go on");
            ExitCode::FAILURE
        }
    }
}

/// Whether a log is there, and not just a place for it, as a volume is.
pub(crate) fn has_log(dir: &Path) -> bool {
    let is_part = |entry: std::io::Result<std::fs::DirEntry>| {
        entry
            .is_ok_and(|entry| entry.path().extension().is_some_and(|extension| extension == "wal"))
    };
    std::fs::read_dir(dir).is_ok_and(|mut entries| entries.any(is_part))
}

/// What the server is told. Values that the settings refuse, or warn of, are not looked at here.
pub(crate) fn config(settings: Settings) -> Config {
    let discovery = discovery(&settings);
    let peer_server_name = peer_server_name(&settings);
    let Settings {
        member,
        clustering,
        security,
        auth,
        monitoring,
        tracing,
        features,
        unsafe_features,
        ..
    } = settings;
    Config {
        name: member.name,
        data_dir: member.data_dir,
        wal_dir: member.wal_dir,
        client: listen(&member.listen_client_urls),
        client_http: listen(&member.listen_client_http_urls),
        // As in etcd the unix sockets of these two never have TLS.
        metrics: without_unixs(listen(&monitoring.listen_metrics_urls)),
        peer: without_unixs(listen(&member.listen_peer_urls)),
        client_tls: tls(&security, &security.client),
        peer_tls: tls(&security, &security.peer),
        advertise_client_urls: texts(&clustering.advertise_client_urls),
        advertise_peer_urls: texts(&clustering.initial_advertise_peer_urls),
        initial_cluster: initial_cluster(&clustering.initial_cluster),
        initial_cluster_state: match clustering.initial_cluster_state {
            settings::ClusterState::New => ClusterState::New,
            settings::ClusterState::Existing => ClusterState::Existing,
        },
        initial_cluster_token: match &discovery {
            Some(_) => clustering.discovery.token,
            None => clustering.initial_cluster_token,
        },
        discovery,
        peer_server_name,
        strict_reconfig_check: clustering.strict_reconfig_check,
        max_learners: usize::try_from(features.max_learners).unwrap_or(0),
        force_new_cluster: unsafe_features.force_new_cluster,
        initial_election_tick_advance: member.initial_election_tick_advance,
        heartbeat_interval: member.heartbeat_interval,
        election_timeout: member.election_timeout,
        raft_read_timeout: member.raft_read_timeout,
        raft_write_timeout: member.raft_write_timeout,
        snapshot_catch_up_entries: size(features.snapshot_catchup_entries),
        pre_vote: clustering.pre_vote,
        max_request_bytes: size(member.max_request_bytes),
        max_txn_ops: size(member.max_txn_ops),
        max_concurrent_streams: member.max_concurrent_streams,
        keepalive_interval: (member.grpc_keepalive_interval != Duration::ZERO
            && member.grpc_keepalive_timeout != Duration::ZERO)
            .then_some(member.grpc_keepalive_interval),
        keepalive_timeout: member.grpc_keepalive_timeout,
        quota_bytes: member.quota_backend_bytes,
        compaction_batch: size(features.compaction_batch_limit),
        compaction_pause: features.compaction_sleep_interval,
        auto_compaction: match clustering.auto_compaction {
            settings::AutoCompaction::Off => AutoCompaction::Off,
            settings::AutoCompaction::Periodic(period) => AutoCompaction::Periodic(period),
            settings::AutoCompaction::Revision(keep) => AutoCompaction::Revision(keep),
        },
        watch_progress_interval: features.watch_progress_notify_interval,
        memory_lock: member.memory_mlock,
        defragment_at_start_bytes: features
            .bootstrap_defrag_threshold_megabytes
            .saturating_mul(1 << 20),
        downgrade_check_time: features.downgrade_check_time,
        corrupt_check_time: features.corrupt_check_time,
        compact_hash_check_time: features.compact_hash_check_time,
        warning_apply: features.warning_apply_duration,
        warning_request: features.warning_unary_request_duration,
        features: member
            .feature_gates
            .all()
            .map(|(name, beta, enabled)| Feature { name, beta, enabled })
            .collect(),
        extensive_metrics: monitoring.extensive_metrics,
        tracing: tracing.enabled.then_some(TracingConfig {
            address: tracing.address,
            service_name: tracing.service_name,
            instance_id: tracing.instance_id,
            samples_per_million: tracing.sampling_rate_per_million,
        }),
        unsafe_no_fsync: unsafe_features.no_fsync,
        reuse_port: member.socket_reuse_port,
        grpc_gateway: member.enable_grpc_gateway,
        pprof: monitoring.enable_pprof,
        cors: only(security.cors),
        host_whitelist: only(security.host_whitelist),
        auth: AuthConfig {
            token: token(auth.token),
            token_ttl: ttl(auth.token_ttl),
            bcrypt_cost: auth.bcrypt_cost,
        },
        root_password: auth.root_password,
        ..Config::default()
    }
}

/// The service that knows the other members, when there is one.
fn discovery(settings: &Settings) -> Option<Discovery> {
    let discovery = settings.clustering.discovery.clone();
    // As etcd's client, which does not log in with one of the two alone.
    let logs_in = !discovery.user.is_empty() && !discovery.password.is_empty();
    (!discovery.endpoints.is_empty()).then_some(Discovery {
        endpoints: discovery.endpoints,
        dial_timeout: discovery.dial_timeout,
        request_timeout: discovery.request_timeout,
        insecure: discovery.insecure_transport,
        skip_verify: discovery.insecure_skip_tls_verify,
        cert_file: discovery.cert,
        key_file: discovery.key,
        ca_file: discovery.cacert,
        user: logs_in.then_some((discovery.user, discovery.password)),
    })
}

/// As in etcd, members that DNS lists with `https` have certificates for the domain, if the system's CAs sign them.
fn peer_server_name(settings: &Settings) -> Option<String> {
    let clustering = &settings.clustering;
    let is_for_domain = !clustering.discovery.srv.is_empty()
        && clustering.initial_cluster.contains("https://")
        && settings.security.peer.trusted_ca_file.is_none();
    is_for_domain.then(|| clustering.discovery.srv.clone())
}

/// What does not read is refused where it counts, at a first start.
fn initial_cluster(text: &str) -> Vec<InitialMember> {
    let members = InitialCluster::parse(text).map(|cluster| cluster.members).unwrap_or_default();
    members
        .into_iter()
        .map(|(name, urls)| InitialMember { name, peer_urls: texts(&urls) })
        .collect()
}

fn token(token: settings::Token) -> TokenKind {
    match token {
        settings::Token::Off | settings::Token::Invalid => TokenKind::Off,
        settings::Token::Simple => TokenKind::Simple,
        settings::Token::Jwt { sign_method, public_key, private_key, ttl } => {
            TokenKind::Jwt(JwtOptions { sign_method, public_key, private_key, ttl })
        }
    }
}

/// No time at all means the default.
fn ttl(ttl: Duration) -> Duration {
    if ttl.is_zero() { AuthConfig::default().token_ttl } else { ttl }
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

fn tls(security: &Security, side: &settings::Tls) -> Tls {
    let version = |version| match version {
        settings::TlsVersion::Tls12 => TlsVersion::Tls12,
        settings::TlsVersion::Tls13 => TlsVersion::Tls13,
    };
    let side = side.clone();
    Tls {
        auto_years: side.auto.then_some(security.self_signed_cert_validity_years),
        info: TlsInfo {
            cert_file: side.cert_file,
            key_file: side.key_file,
            client_cert_file: side.client_cert_file,
            client_key_file: side.client_key_file,
            trusted_ca_file: side.trusted_ca_file,
            client_cert_auth: side.client_cert_auth,
            crl_file: side.crl_file,
            allowed_cn: side.allowed_cn,
            allowed_hostname: side.allowed_hostname,
            cipher_suites: security.cipher_suites.clone(),
            min_version: Some(version(security.tls_min_version)),
            max_version: security.tls_max_version.map(version),
            skip_client_san_verification: side.skip_client_san_verification,
        },
    }
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(|url| url.as_str().to_owned()).collect()
}

fn only(allowed: Allowed) -> Option<Vec<String>> {
    match allowed {
        Allowed::Any => None,
        Allowed::Only(names) => Some(names.into_iter().collect()),
    }
}

/// A limit that the machine's memory could never reach is as good as none.
fn size(value: u64) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::Values;

    #[test]
    fn a_member_in_a_program_has_the_defaults_of_the_command() {
        let values = Values::default();
        let logging = settings::logging(&values).expect("the defaults");
        let command = config(Settings::new(&values, logging).expect("the defaults"));
        // The command spells out these two defaults of the library.
        let mut library =
            Config { initial_cluster: command.initial_cluster.clone(), ..Config::default() };
        library.client_tls.info.min_version = Some(TlsVersion::Tls12);
        library.peer_tls.info.min_version = Some(TlsVersion::Tls12);
        assert_eq!(format!("{command:#?}"), format!("{library:#?}"));
    }

    #[test]
    fn a_program_that_names_one_gate_leaves_the_others_at_their_defaults() {
        let gate = |name, enabled| Feature { name, beta: false, enabled };
        let mut config =
            Config { features: vec![gate("LeaseCheckpoint", true)], ..Config::default() };
        assert!(config.is_on("LeaseCheckpoint") && config.is_on("CompactHashCheck"));
        config.features.push(gate("CompactHashCheck", false));
        assert!(!config.is_on("CompactHashCheck"));
    }
}
