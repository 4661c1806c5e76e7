//! A program that was written against release 8e1ac7e8, and uses the items that `public_items` does not cover. This
//! file must not change. It lists every field of the settings, so adding a field breaks this test, just as it would
//! break downstream programs.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use etched_server::{
    AuditLog, AuthConfig, AutoCompaction, Builder, ClusterState, Config, Discovery, DnsDiscovery,
    Error, ErrorKind, Export, ExportError, Exported, Feature, Gate, Handle, InitialMember, Listen,
    ListenAddress, MemberError, Progress, RootPassword, Tls, TracingConfig, export, start_cluster,
};
#[allow(unused_imports, reason = "only the commands call these, but their names must stay")]
use etched_server::{
    EtcdDirectory, ImportError, check_cipher_suites, find_members, has_window,
    parts::{
        BufferedSocket, ListenSocket, TlsAcceptor, bind, pause_after, probe, raise_descriptors,
        ready, run_buffered,
    },
    self_signed,
};

fn with_every_field(config: Config) -> Config {
    use std::convert::identity as is;
    Config {
        name: is::<String>(config.name),
        data_dir: is::<PathBuf>(config.data_dir),
        wal_dir: is::<Option<PathBuf>>(config.wal_dir),
        client: is::<Vec<Listen>>(config.client),
        client_http: is::<Vec<Listen>>(config.client_http),
        metrics: is::<Vec<Listen>>(config.metrics),
        peer: is::<Vec<Listen>>(config.peer),
        client_tls: is::<Tls>(config.client_tls),
        peer_tls: is::<Tls>(config.peer_tls),
        advertise_client_urls: is::<Vec<String>>(config.advertise_client_urls),
        advertise_peer_urls: is::<Vec<String>>(config.advertise_peer_urls),
        initial_cluster: is::<Vec<InitialMember>>(config.initial_cluster),
        discovery: is::<Option<Discovery>>(config.discovery),
        peer_server_name: is::<Option<String>>(config.peer_server_name),
        initial_cluster_state: is::<ClusterState>(config.initial_cluster_state),
        initial_cluster_token: is::<String>(config.initial_cluster_token),
        strict_reconfig_check: is::<bool>(config.strict_reconfig_check),
        max_learners: is::<usize>(config.max_learners),
        force_new_cluster: is::<bool>(config.force_new_cluster),
        initial_election_tick_advance: is::<bool>(config.initial_election_tick_advance),
        heartbeat_interval: is::<Duration>(config.heartbeat_interval),
        election_timeout: is::<Duration>(config.election_timeout),
        raft_read_timeout: is::<Duration>(config.raft_read_timeout),
        raft_write_timeout: is::<Duration>(config.raft_write_timeout),
        snapshot_catch_up_entries: is::<usize>(config.snapshot_catch_up_entries),
        pre_vote: is::<bool>(config.pre_vote),
        max_request_bytes: is::<usize>(config.max_request_bytes),
        max_txn_ops: is::<usize>(config.max_txn_ops),
        max_concurrent_streams: is::<u32>(config.max_concurrent_streams),
        keepalive_interval: is::<Option<Duration>>(config.keepalive_interval),
        keepalive_timeout: is::<Duration>(config.keepalive_timeout),
        quota_bytes: is::<Option<u64>>(config.quota_bytes),
        compaction_batch: is::<usize>(config.compaction_batch),
        compaction_pause: is::<Duration>(config.compaction_pause),
        auto_compaction: is::<AutoCompaction>(config.auto_compaction),
        watch_progress_interval: is::<Duration>(config.watch_progress_interval),
        memory_lock: is::<bool>(config.memory_lock),
        defragment_at_start_bytes: is::<u64>(config.defragment_at_start_bytes),
        lease_checkpoint_interval: is::<Duration>(config.lease_checkpoint_interval),
        downgrade_check_time: is::<Duration>(config.downgrade_check_time),
        corrupt_check_time: is::<Duration>(config.corrupt_check_time),
        compact_hash_check_time: is::<Duration>(config.compact_hash_check_time),
        warning_apply: is::<Duration>(config.warning_apply),
        warning_request: is::<Duration>(config.warning_request),
        features: is::<Vec<Feature>>(config.features),
        extensive_metrics: is::<bool>(config.extensive_metrics),
        tracing: is::<Option<TracingConfig>>(config.tracing),
        unsafe_no_fsync: is::<bool>(config.unsafe_no_fsync),
        network_threads: is::<Option<usize>>(config.network_threads),
        cache_bytes: is::<usize>(config.cache_bytes),
        log_segment_bytes: is::<u64>(config.log_segment_bytes),
        log_beside: is::<bool>(config.log_beside),
        checkpoint_log_bytes: is::<u64>(config.checkpoint_log_bytes),
        commit_bytes: is::<usize>(config.commit_bytes),
        reuse_port: is::<bool>(config.reuse_port),
        grpc_gateway: is::<bool>(config.grpc_gateway),
        pprof: is::<bool>(config.pprof),
        cors: is::<Option<Vec<String>>>(config.cors),
        host_whitelist: is::<Option<Vec<String>>>(config.host_whitelist),
        auth: is::<AuthConfig>(config.auth),
        root_password: is::<Option<RootPassword>>(config.root_password),
        requires_authentication: is::<bool>(config.requires_authentication),
        raise_open_files: is::<bool>(config.raise_open_files),
        exit_by_signal: is::<bool>(config.exit_by_signal),
    }
}

#[test]
fn the_settings_keep_their_fields_and_methods() {
    let tracing = TracingConfig {
        address: "127.0.0.1:4317".to_owned(),
        service_name: "etcd".to_owned(),
        instance_id: String::new(),
        samples_per_million: 0,
    };
    let root_password = Some(RootPassword::from("secret".to_owned()));
    let config = Config { tracing: Some(tracing), root_password, ..Config::in_directory("data") };
    assert!(config.is_on("CompactHashCheck") && config.message_limit() > config.max_request_bytes);
    assert!(config.request_timeout() > config.slow_request_time() && config.election_ticks() > 1);
    match &config.client[0].place {
        ListenAddress::Tcp(_) => assert!(config.client[0].host().is_some()),
        ListenAddress::Unix(path) => panic!("{}", path.display()),
    }
    let _ = (config.paths(), RootPassword::unreadable("no file".to_owned()));
    let _ = DnsDiscovery {
        domain: "example.test".to_owned(),
        service_suffix: String::new(),
        name: config.name,
        peer_urls: config.advertise_peer_urls,
        joins: false,
    };
    let _ = [
        Gate::CompactHashCheck,
        Gate::InitialCorruptCheck,
        Gate::LeaseCheckpoint,
        Gate::LeaseCheckpointPersist,
        Gate::SetMemberLocalAddr,
        Gate::StopGRPCServiceOnDefrag,
        Gate::FastFailover,
        Gate::AvoidLeadership,
        Gate::SelfRepair,
        Gate::AutoJoin,
        Gate::AutoDisarm,
        Gate::AutoDefrag,
        Gate::CompactNearQuota,
        Gate::KeepLogForAbsentMembers,
    ];
    let _ = [
        ErrorKind::Settings,
        ErrorKind::AddressInUse,
        ErrorKind::Data,
        ErrorKind::Cluster,
        ErrorKind::Other,
    ];
    let _: fn(Builder) -> Result<(), Error> = Builder::run;
    let _ = async |member: &Handle| -> Result<(), MemberError> { member.wait().await };
}

#[tokio::test(flavor = "current_thread")]
async fn members_are_started_stopped_and_exported()
-> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let folder = tempfile::tempdir()?;
    let at = |name: &str| folder.path().join(name);
    let config = |name: &str| with_every_field(Config::in_directory(at(name)));
    let audit = AuditLog::new(std::io::sink()).exclude("events/");
    let member = Builder::new(config("data")).audit(audit).gate(Gate::AutoDefrag, false).start()?;
    member.ready().await?;
    assert!(!member.config().is_on("AutoDefrag"));
    assert!(member.client_urls()[0].ends_with(&member.addresses()[0]));
    let refusal = Builder::new(config("data")).start().err();
    assert_eq!(refusal.map(|error| error.kind()), Some(ErrorKind::DirectoryInUse));
    member.shutdown().await;

    let plan = Export { data_dir: at("data"), wal_dir: None, out_dir: at("etcd") };
    let exported: Result<Exported, ExportError> = export(&plan, &Arc::new(Progress::default()));
    assert!(exported?.index > 0);

    let configs = ["a", "b", "c"].map(|name| Config { name: name.to_owned(), ..config(name) });
    let members: Vec<Handle> = start_cluster(configs).map_err(Error::from)?;
    for member in &members {
        member.ready().await?;
    }
    members.into_iter().for_each(Handle::stop);
    Ok(())
}
