//! A program that uses every public item of the library, as a downstream program might. This file must not change:
//! every item that it uses must remain available under the same name, if only as a deprecated alias.

#![allow(deprecated, reason = "old names go on working")]
#![allow(unused_must_use, reason = "`ready` returned nothing")]

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use etched_server::{
    AuthConfig, AutoCompaction, ClusterState, Config, Copied, CopyError, CopyPlan, Discovery,
    ETCD_VERSION, Feature, FillError, Found, GoBack, GoBackError, Handle, HowFar, Ids,
    InitialMember, JwtOptions, KvHash, Listen, Offline, Place, Restore, RestoreError, StartError,
    TakeOverError, Tls, TlsInfo, TlsVersion, TokenKind, WentBack, check_take_over, copy,
    free_beside, go_back, report_damage_on_panic, restore, run, start, store_file,
};

/// Every field of the settings.
fn config(data_dir: &Path) -> Config {
    let loopback = Place::Tcp("127.0.0.1:0".to_owned());
    let listen = |place: &Place| vec![Listen { place: place.clone(), secure: false }];
    let name = "one".to_owned();
    let peer_urls = vec!["http://127.0.0.1:2380".to_owned()];
    let mut config = Config {
        name: name.clone(),
        data_dir: data_dir.to_owned(),
        wal_dir: None,
        client: vec![Listen::plain("127.0.0.1:0")],
        client_http: Vec::new(),
        metrics: listen(&loopback),
        peer: listen(&loopback),
        client_tls: Tls { info: TlsInfo::default(), auto_years: None },
        peer_tls: Tls::default(),
        advertise_client_urls: vec!["http://127.0.0.1:2379".to_owned()],
        advertise_peer_urls: peer_urls.clone(),
        initial_cluster: vec![InitialMember { name, peer_urls }],
        discovery: None,
        initial_cluster_state: ClusterState::New,
        initial_cluster_token: "token".to_owned(),
        strict_reconfig_check: true,
        max_learners: 1,
        force_new_cluster: false,
        initial_election_tick_advance: true,
        heartbeat_interval: Duration::from_millis(100),
        election_timeout: Duration::from_millis(1000),
        raft_read_timeout: Duration::from_secs(5),
        raft_write_timeout: Duration::from_secs(5),
        snapshot_catch_up_entries: 5000,
        pre_vote: true,
        max_request_bytes: 1 << 20,
        max_txn_ops: 128,
        max_concurrent_streams: 1000,
        keepalive_interval: Some(Duration::from_secs(7200)),
        keepalive_timeout: Duration::from_secs(20),
        quota_bytes: Some(1 << 30),
        compaction_batch: 1000,
        compaction_pause: Duration::from_millis(10),
        auto_compaction: AutoCompaction::Revision(1000),
        watch_progress_interval: Duration::from_secs(600),
        memory_lock: false,
        defragment_at_start_bytes: 0,
        lease_checkpoint_interval: Duration::from_secs(300),
        downgrade_check_time: Duration::from_secs(5),
        corrupt_check_time: Duration::ZERO,
        compact_hash_check_time: Duration::from_secs(60),
        warning_apply: Duration::from_secs(10),
        warning_request: Duration::from_secs(10),
        features: vec![Feature { name: "CompactHashCheck", beta: true, enabled: true }],
        extensive_metrics: true,
        unsafe_no_fsync: false,
        network_threads: Some(1),
        cache_bytes: 1 << 20,
        log_segment_bytes: 1 << 20,
        log_beside: true,
        checkpoint_log_bytes: 1 << 20,
        commit_bytes: 1 << 20,
        reuse_port: false,
        grpc_gateway: true,
        pprof: false,
        cors: None,
        host_whitelist: None,
        auth: AuthConfig {
            token: TokenKind::Simple,
            token_ttl: Duration::from_secs(300),
            bcrypt_cost: 4,
        },
        ..Config::default()
    };
    config.exit_by_signal = false;
    config
}

/// The other values that settings can have.
fn other_values() -> (Discovery, TokenKind, TlsInfo, [AutoCompaction; 2]) {
    let discovery = Discovery {
        endpoints: vec!["http://127.0.0.1:2379".to_owned()],
        dial_timeout: Duration::from_secs(2),
        request_timeout: Duration::from_secs(5),
        insecure: true,
        skip_verify: false,
        cert_file: None,
        key_file: None,
        ca_file: None,
        user: Some(("name".to_owned(), "password".to_owned())),
    };
    let jwt = JwtOptions {
        sign_method: "RS256".to_owned(),
        public_key: None,
        private_key: None,
        ttl: Duration::from_secs(300),
    };
    let tls = TlsInfo {
        min_version: Some(TlsVersion::Tls12),
        max_version: Some(TlsVersion::Tls13),
        ..TlsInfo::default()
    };
    let compactions = [AutoCompaction::Off, AutoCompaction::Periodic(Duration::from_secs(3600))];
    (discovery, TokenKind::Jwt(jwt), tls, compactions)
}

fn target(data_dir: &Path, snapshot: &Path) -> Restore {
    Restore {
        snapshot: snapshot.to_owned(),
        skip_hash_check: true,
        data_dir: data_dir.to_owned(),
        wal_dir: None,
        name: "one".to_owned(),
        members: BTreeMap::from([("one".to_owned(), vec!["http://127.0.0.1:2380".to_owned()])]),
        token: "token".to_owned(),
        bump_revision: Some(1000),
    }
}

fn serve_and_copy(data_dir: &Path, copied_to: &Path) -> Copied {
    let handle: Handle = start(config(data_dir)).unwrap_or_else(|error| panic!("{error}"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(handle.ready());
    let plan = CopyPlan {
        endpoints: vec![handle.addresses()[0].clone()],
        tls: TlsInfo::default(),
        skip_verify: false,
        user: None,
        follow: false,
        target: target(copied_to, Path::new("")),
    };
    let mut lines = 0;
    let copied = copy(&plan, &mut |_: &str| lines += 1).unwrap_or_else(|error| panic!("{error}"));
    assert!(lines > 0);
    handle.stop();
    copied
}

#[test]
fn a_program_that_was_written_against_an_earlier_release_compiles_and_runs() {
    report_damage_on_panic();
    let folder = tempfile::tempdir().expect("a folder");
    let at = |name: &str| folder.path().join(name);
    let (_, token, tls, _) = other_values();
    assert!(token != TokenKind::Off && tls != TlsInfo::default());
    assert_eq!(ETCD_VERSION.split('.').count(), 3);

    let copied = serve_and_copy(&at("data"), &at("copy"));
    let Copied { revision, hash, source_revision, users_changed } = copied;
    assert_eq!((revision, source_revision, users_changed), (1, Some(1), false));

    let file = store_file(&at("copy"));
    let offline = Offline { lock_timeout: None };
    let how_far = Arc::new(HowFar::default());
    let found: KvHash = offline.hash_kv(&file, 0, &how_far).expect("a store");
    assert_eq!((found.hash, found.revision), (hash.hash, 1));
    offline.defragment(&at("copy"), &how_far).expect("there is room");
    let (done, total) = how_far.now();
    assert_eq!(done, total);
    assert!(free_beside(&file).expect("a folder") > 0);

    let plan = GoBack { data_dir: at("data"), wal_dir: None, out_dir: at("etcd") };
    let back: Result<WentBack, GoBackError> = go_back(&plan, &Arc::new(HowFar::default()));
    let back = back.unwrap_or_else(|error| panic!("{error}"));
    let there: Result<Option<Found>, TakeOverError> =
        check_take_over(&at("etcd"), None, &HowFar::default());
    let there = there.unwrap_or_else(|error| panic!("{error}")).expect("etcd's");
    assert_eq!((there.member_id, there.cluster_id), (back.member_id, back.cluster_id));
    assert_eq!((there.index, there.term, there.waiting), (back.index, back.term, back.waiting));
    assert!(there.kept_name().starts_with("db.etcd"));

    let snapshot = at("etcd").join("member/snap/db");
    restore(&target(&at("restored"), &snapshot), &mut |_: u64, _: u64| ())
        .unwrap_or_else(|error| panic!("{error}"));
    assert!(store_file(&at("restored")).exists());
    let again = restore(&target(&at("restored"), &snapshot), &mut |_, _| ());
    assert!(matches!(again, Err(RestoreError::Io { action: "mkdir", .. })), "{again:?}");
}

#[test]
fn errors_can_be_told_apart_by_their_kinds() {
    let folder = tempfile::tempdir().expect("a folder");
    let wrong = Config { name: "other".to_owned(), ..config(folder.path()) };
    let error = start(wrong).err().expect("it is in no cluster");
    assert!(matches!(error, StartError::Bootstrap(_)), "{error}");
    let wrong = Config { name: "other".to_owned(), ..config(folder.path()) };
    assert!(run(wrong).is_err_and(|line| line.contains("other")));
    let plan = target(&folder.path().join("new"), &folder.path().join("missing"));
    let error = restore(&plan, &mut |_, _| ()).expect_err("there is no snapshot");
    let error = CopyError::from(error);
    assert!(matches!(error, CopyError::Restore(RestoreError::Io { .. })), "{error}");
    let unknown = RestoreError::Fill(FillError::Unknown("bucket".to_owned()));
    assert!(unknown.to_string().starts_with("bucket"));
    let shown: fn(&Ids) -> String = Ids::to_string;
    let _ = shown;
}
