//! Tests of the ignored settings that prevent a start, and of those that must not.

use crate::old_etcd_settings::{ExistingData, translate};
use crate::settings::{Settings, logging};
use crate::values::Values;
use crate::{arguments, sources};

const CLIENT_TLS: &str = "listen-client-urls: https://127.0.0.1:1\nclient-transport-security:\n  cert-file: c\n  key-file: k\n";
const PEER_TLS: &str = "listen-peer-urls: https://127.0.0.1:2\npeer-transport-security:\n  cert-file: c\n  key-file: k\n";
const MUTUAL: &str = "  trusted-ca-file: ca\n  client-cert-auth: true\n";

/// Reads the settings as a start does. `words` are flags and variables. An empty `file` means no config file.
fn start(words: &str, file: &str) -> Result<Settings, String> {
    let (flags, variables): (Vec<_>, Vec<_>) =
        words.split_whitespace().map(str::to_owned).partition(|word| word.starts_with('-'));
    let variables = variables.iter().filter_map(|word| word.split_once('='));
    let mut environment: crate::environment::Environment =
        variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let config = tempfile::NamedTempFile::new().unwrap();
    if !file.is_empty() {
        std::fs::write(&config, file).unwrap();
        environment.insert("ETCD_CONFIG_FILE".to_owned(), config.path().display().to_string());
    }
    let mut values = Values::default();
    arguments::parse(&flags, &mut values).unwrap();
    let mut values =
        sources::merge_sources(values, &environment).map_err(|error| error.to_string())?;
    translate(&mut values, ExistingData::Etcd, |_, _| Ok(()))?;
    Settings::new(&values, logging(&values).unwrap()).map_err(|error| error.to_string())
}

fn assert_refused(words: &str, file: &str, fix: &str) {
    let error = start(words, file).err().unwrap_or_else(|| panic!("starts: {words} {file}"));
    assert!(error.contains(fix), "{words} {file}: {error}");
    assert!(!error.contains("hunter2"), "{error}");
}

#[test]
fn misplaced_or_misspelled_security_key_is_refused_with_its_place() {
    let client_auth = "write client-cert-auth in the section client-transport-security";
    let peer_auth = "write client-cert-auth in the section peer-transport-security";
    for (file, fix) in [
        (format!("{CLIENT_TLS}client-cert-auth: true"), client_auth),
        (format!("{CLIENT_TLS}  trusted-ca-file: ca\nclient-cert-auth: 'yes'"), client_auth),
        (format!("{CLIENT_TLS}  client-cert-aut: true"), client_auth),
        (format!("{CLIENT_TLS}  clientCertAuth: true"), client_auth),
        (format!("{CLIENT_TLS}ETCD_CLIENT_CERT_AUTH: true"), client_auth),
        (format!("{CLIENT_TLS}client-transport-security.client-cert-auth: true"), client_auth),
        (format!("{CLIENT_TLS}etcd: {{tls: [{{client_cert_auth: true}}]}}"), client_auth),
        (format!("{CLIENT_TLS}{MUTUAL}{CLIENT_TLS}"), client_auth),
        (format!("{CLIENT_TLS}---\n{CLIENT_TLS}{MUTUAL}"), client_auth),
        (format!("{PEER_TLS}peer-client-cert-auth: true"), peer_auth),
        (format!("{PEER_TLS}  peer-client-cert-auth: true"), peer_auth),
        (format!("{CLIENT_TLS}{MUTUAL}per-transport-security:\n{MUTUAL}"), peer_auth),
        (format!("{CLIENT_TLS}{MUTUAL}  peer-transport-security: {{cert-auth: true}}"), peer_auth),
        (format!("{CLIENT_TLS}  ca-file: ca"), "write trusted-ca-file in the section client-"),
        (
            format!("{PEER_TLS}{MUTUAL}  cert-allowed-cn: a"),
            "write allowed-cn in the section peer-",
        ),
        (
            format!("{CLIENT_TLS}{MUTUAL}  allowed-cns: [a]"),
            "write allowed-cn in the section client-",
        ),
        (
            format!("{CLIENT_TLS}  tls-min-version: TLS1.3"),
            "write tls-min-version at the top level",
        ),
        (format!("{CLIENT_TLS}  cipher-suites: [a]"), "write cipher-suites at the top level"),
        (format!("{CLIENT_TLS}{MUTUAL}  crl-file: l"), "set the variable ETCD_CLIENT_CRL_FILE"),
        (format!("{PEER_TLS}{MUTUAL}PeerTLSInfo: {{CRLFile: l}}"), "ETCD_PEER_CRL_FILE"),
        ("cert-file: c".to_owned(), "the key cert-file has no effect: write cert-file in"),
        ("peer-auto-tls: true".to_owned(), "write auto-tls in the section peer-"),
        ("listen-client-url: https://127.0.0.1:1".to_owned(), "write listen-client-urls at"),
        ("host-white-list: a".to_owned(), "write host-whitelist at"),
        ("root-password: hunter2".to_owned(), "set the variable ETCD_ROOT_PASSWORD"),
    ] {
        assert_refused("", &file, fix);
    }
}

#[test]
fn security_flag_or_variable_that_a_config_file_disables_is_refused() {
    let mutual = format!("{CLIENT_TLS}{MUTUAL}  allowed-hostname: [a, b]");
    for (words, file, name) in [
        ("--client-cert-auth", CLIENT_TLS, "the flag --client-cert-auth"),
        ("ETCD_TRUSTED_CA_FILE=other", &mutual, "the variable ETCD_TRUSTED_CA_FILE"),
        ("ETCD_CLIENT_CERT_ALLOWED_HOSTNAME=a", &mutual, "allowed-hostname"),
        ("ETCD_PEER_CERT_FILE=c", CLIENT_TLS, "ETCD_PEER_CERT_FILE"),
        ("--listen-peer-urls=https://127.0.0.1:2380", CLIENT_TLS, "listen-peer-urls"),
        (
            "--listen-client-urls=http://127.0.0.1:1",
            "listen-client-urls: http://0.0.0.0:1",
            "listen-",
        ),
        ("--cors=http://a:1", "cors: '*'", "--cors"),
        ("--client-crl-file=a ETCD_CLIENT_CRL_FILE=b", &mutual, "ETCD_CLIENT_CRL_FILE"),
    ] {
        assert_refused(words, file, name);
    }
}

#[test]
fn unrecognised_security_variable_is_refused_with_the_right_name() {
    for (words, right) in [
        ("ETCD_CA_FILE=ca", "ETCD_TRUSTED_CA_FILE"),
        ("ETCD_PEER_CA_FILE=ca", "ETCD_PEER_TRUSTED_CA_FILE"),
        ("ETCD_CLIENT_CERT_AUHT=true", "ETCD_CLIENT_CERT_AUTH"),
        ("ETCHED_CLIENT_CERT_AUTH=1", "ETCD_CLIENT_CERT_AUTH"),
        ("\u{feff}ETCD_CLIENT_CERT_AUTH=true", "ETCD_CLIENT_CERT_AUTH"),
        ("ETCD_CFG_CERT_FILE=c", "ETCD_CERT_FILE"),
        ("etcd_peer_auto_tls=true", "ETCD_PEER_AUTO_TLS"),
        ("ETCD_CRL_FILE=l", "ETCD_CLIENT_CRL_FILE"),
        ("ETCD_PEER_ALLOWED_CN=a", "ETCD_PEER_CERT_ALLOWED_CN"),
        ("ETCD_ROOT_PASWORD=hunter2", "ETCD_ROOT_PASSWORD"),
    ] {
        assert_refused(words, "", &format!("set the variable {right}"));
    }
}

#[test]
fn tls_setting_that_other_settings_disable_is_refused() {
    let clients = "--listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://a:1";
    let peers = "--listen-peer-urls=https://127.0.0.1:2";
    for (words, fix) in [
        ("--client-cert-auth".to_owned(), "use https in --listen-client-urls"),
        ("--cert-file=c --key-file=k".to_owned(), "use https in --listen-client-urls"),
        ("--peer-client-cert-auth".to_owned(), "use https in --listen-peer-urls"),
        ("--peer-cert-file=c --peer-client-cert-auth".to_owned(), "https in --listen-peer-urls"),
        (
            "--cert-file=c --client-cert-auth --listen-metrics-urls=https://127.0.0.1:3".to_owned(),
            "use https in --listen-client-urls",
        ),
        (format!("{clients} --auto-tls --trusted-ca-file=ca"), "set --cert-file"),
        (format!("{peers} --peer-auto-tls --peer-client-cert-auth"), "set --peer-cert-file"),
        (format!("{clients} --cert-file=c --client-crl-file=l"), "set --trusted-ca-file"),
        (format!("{peers} --peer-cert-file=c --peer-cert-allowed-cn=a"), "set --peer-trusted-ca"),
    ] {
        assert_refused(&words, "", fix);
    }
}

#[test]
fn harmless_ignored_settings_and_common_configurations_start() {
    let mutual = format!("{CLIENT_TLS}{MUTUAL}  allowed-hostname: [a]\n{PEER_TLS}{MUTUAL}");
    let bitnami = "ETCD_CONF_FILE=/etcd.yaml ETCD_PID_FILE=/pid ETCD_NEW_MEMBERS_ENV_FILE=/e ETCD_ON_K8S=yes \
        ETCD_DAEMON_USER=etcd ETCD_AUTO_TLS=false ETCD_PEER_AUTO_TLS=false ETCD_CLIENT_CERT_AUTH=false ETCD_CERT_FILE= \
        ETCD_TRUSTED_CA_FILE= ETCD_ROOT_PASSWORD= ETCD_EXTRA_AUTH_FLAGS=--debug ETCD_CLUSTER_DOMAIN=a \
        ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 ETCD_ADVERTISE_CLIENT_URLS=http://127.0.0.1:2379";
    let of_others = "ETCD_PORT=tcp://10.0.0.1:2379 ETCD_CLIENT_SERVICE_HOST=10.0.0.1 ETCD_CORES=4 ETCD_URL_FILE=u \
        ETCDCTL_CACERT=ca ETCDCTL_CERT_FILE=c ETCD_CLIENT_CERT_PATH=/c ETCD_UNSUPPORTED_ARCH=arm64";
    let kubeadm = include_str!("../../../../../packaging/kubeadm-etcd.yaml");
    let kubeadm = kubeadm.lines().filter_map(|line| line.trim().strip_prefix("- --"));
    let kubeadm: String = kubeadm.map(|flag| format!(" --{flag}")).collect();
    let packaged = include_str!("../../../../../packaging/etched.env");
    let packaged: Vec<_> = packaged.lines().filter(|line| !line.starts_with('#')).collect();
    let empty_sections = "cors:\ndiscovery-fallback: proxy\nproxy: 'off'\nclient-transport-security:\n  cert-file:\n  \
        client-cert-auth: false\n  auto-tls: false\npeer-transport-security:\n  allowed-cn:\n  ca-file: ''\n\
        tls-min-version: TLS1.2\ncipher-suites: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256]";
    for (words, file) in [
        (bitnami, ""),
        (bitnami, "name: a"),
        (bitnami, &mutual),
        (of_others, ""),
        (&kubeadm, ""),
        (&packaged.join(" "), "listen-client-urls: http://0.0.0.0:2379"),
        (&packaged.join(" "), &mutual),
        ("--name=a --data-dir=d ETCD_QUOTA_BACKEND_BYTES=1", empty_sections),
        ("--client-cert-auth --cert-file=other ETCD_TRUSTED_CA_FILE=ca ETCD_CA_FILE=ca", &mutual),
        ("ETCD_CFG_PEER_CLIENT_CERT_AUTH=true --client-cert-allowed-hostname=a,b", &mutual),
        ("--tls-min-version=TLS1.2 --cors=* --host-whitelist=* --discovery-cacert=ca", &mutual),
        ("ETCD_ROOT_PASSWORD=a ETCD_ROOT_PASWORD=a", ""),
        ("", &format!("{mutual}client-cert-auth: true\npeer-trusted-ca-file: ca")),
        ("", "client-cert-auth: false\ndata-dri: d\nlog-file: l\nnotes: {owner: me}\n---\n["),
        ("", &format!("{PEER_TLS}  trusted-ca-file: ca\n  peer-client-cert-auth: true")),
        // The first step of moving a cluster to TLS.
        (
            "--peer-cert-file=c --peer-trusted-ca-file=ca --cert-file=c --client-cert-auth \
             --listen-client-urls=http://127.0.0.1:1,https://127.0.0.1:1 --advertise-client-urls=http://a:1",
            "",
        ),
    ] {
        assert_eq!(start(words, file).err(), None, "{words} {file}");
    }
}

#[test]
fn crl_files_and_client_names_take_effect_with_a_config_file() {
    let file = format!("{CLIENT_TLS}{MUTUAL}  allowed-cn: [web]\n{PEER_TLS}{MUTUAL}");
    let config = start("ETCD_CLIENT_CRL_FILE=a --peer-crl-file=b", &file).unwrap().config;
    assert_eq!(config.client_tls.info.crl_file, Some("a".into()));
    assert_eq!(config.peer_tls.info.crl_file, Some("b".into()));
    assert_eq!(config.client_tls.info.allowed_cn, ["web"]);
}

#[test]
fn old_variable_cannot_disable_the_check_of_peer_addresses() {
    let old = "ETCD_EXPERIMENTAL_PEER_SKIP_CLIENT_SAN_VERIFICATION";
    let tls = "--listen-peer-urls=https://127.0.0.1:2 --peer-cert-file=c --peer-trusted-ca-file=ca";
    assert_refused(&format!("{tls} {old}=true"), "", "ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION=true");
    for (words, skips) in [
        (format!("{old}=false"), false),
        (format!("{old}=true --peer-skip-client-san-verification=false"), false),
        (format!("{old}=true ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION=true"), true),
        ("--experimental-peer-skip-client-san-verification".to_owned(), true),
    ] {
        let config = start(&format!("{tls} {words}"), "").unwrap().config;
        assert_eq!(config.peer_tls.info.skip_client_san_verification, skips, "{words}");
    }
    assert!(start(&format!("{old}=true"), "").is_ok(), "without TLS, there is no check");
}
