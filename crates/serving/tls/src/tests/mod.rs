//! Handshakes with generated certificates.

mod expiry;
mod forms;
mod hello;
mod renewals;
mod revocations;
mod x509_v1;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose as Eku, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SerialNumber,
};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConnection};
use time::{Duration, OffsetDateTime};

use crate::{Client, Server, TlsInfo, self_signed};

/// A certificate with the key and parameters needed to sign others.
struct Issued {
    params: CertificateParams,
    der: CertificateDer<'static>,
    pem: String,
    key: KeyPair,
}

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn authority(name: &str) -> CertificateParams {
    let mut params = params(name);
    params.subject_alt_names.clear();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn root(params: CertificateParams) -> Issued {
    let key = KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap();
    Issued { der: certificate.der().clone(), pem: certificate.pem(), params, key }
}

impl Issued {
    fn issue(&self, params: CertificateParams) -> Self {
        let key = KeyPair::generate().unwrap();
        let issuer = Issuer::from_params(&self.params, &self.key);
        let certificate = params.signed_by(&key, &issuer).unwrap();
        Self { der: certificate.der().clone(), pem: certificate.pem(), params, key }
    }

    fn revoke(&self, serials: &[u64]) -> Vec<u8> {
        let mut params = self.params.clone();
        params.key_usages = vec![KeyUsagePurpose::CrlSign, KeyUsagePurpose::KeyCertSign];
        revocation_list(&Issuer::from_params(&params, &self.key), serials)
    }

    fn secret(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.key.serialize_der()).into()
    }
}

/// A CRL with these serial numbers.
pub(crate) fn revocation_list(issuer: &Issuer<'_, &KeyPair>, serials: &[u64]) -> Vec<u8> {
    let now = OffsetDateTime::now_utc();
    let revoked = |serial: &u64| RevokedCertParams {
        serial_number: SerialNumber::from(*serial),
        revocation_time: now,
        reason_code: None,
        invalidity_date: None,
    };
    let list = CertificateRevocationListParams {
        this_update: now,
        next_update: now + Duration::days(1),
        crl_number: SerialNumber::from(1),
        issuing_distribution_point: None,
        revoked_certs: serials.iter().map(revoked).collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    list.signed_by(issuer).unwrap().der().to_vec()
}

/// Files of a server, its CA, and the CA of its clients.
struct CertificateDirectory {
    directory: tempfile::TempDir,
    server_ca: Issued,
    client_ca: Issued,
}

impl CertificateDirectory {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let certificates = Self {
            directory,
            server_ca: root(authority("server ca")),
            client_ca: root(authority("ca")),
        };
        certificates.serve(&certificates.server_ca.issue(params("server")));
        certificates.write("ca.pem", &certificates.client_ca.pem);
        certificates
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.path(name), content).unwrap();
    }

    fn serve(&self, issued: &Issued) {
        self.write("cert.pem", &issued.pem);
        self.write("key.pem", issued.key.serialize_pem());
    }

    fn info(&self) -> TlsInfo {
        TlsInfo {
            cert_file: Some(self.path("cert.pem")),
            key_file: Some(self.path("key.pem")),
            trusted_ca_file: Some(self.path("ca.pem")),
            client_cert_auth: true,
            ..TlsInfo::default()
        }
    }

    fn server(&self) -> Server {
        Server::new(self.info()).unwrap()
    }

    /// Connects with this chain, and returns the server side of the connection.
    fn connect(&self, server: &Server, chain: &[&Issued]) -> Result<ServerConnection, String> {
        connect(server, &self.server_ca.der, chain)
    }

    fn accepts(&self, server: &Server, chain: &[&Issued]) -> bool {
        self.connect(server, chain).is_ok()
    }

    /// Whether the server accepts a client certificate with these parameters, signed by the client CA.
    fn accepts_leaf(&self, params: CertificateParams) -> bool {
        self.accepts(&self.server(), &[&self.client_ca.issue(params)])
    }
}

fn connect(
    server: &Server,
    trusted: &CertificateDer<'static>,
    chain: &[&Issued],
) -> Result<ServerConnection, String> {
    let mut roots = RootCertStore::empty();
    roots.add(trusted.clone()).unwrap();
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = match chain {
        [] => builder.with_no_client_auth(),
        [leaf, ..] => {
            let ders = chain.iter().map(|issued| issued.der.clone()).collect();
            builder.with_client_auth_cert(ders, leaf.secret()).unwrap()
        }
    };
    handshake(Arc::new(config), server)
}

/// Performs a handshake. Returns the server side of the connection, or the failure message.
fn handshake(config: Arc<ClientConfig>, server: &Server) -> Result<ServerConnection, String> {
    let name = ServerName::try_from("localhost").unwrap();
    let groups: Vec<_> =
        config.crypto_provider().kx_groups.iter().map(|group| group.name()).collect();
    let client = ClientConnection::new(config, name).unwrap();
    let config = server.handshake_config(&groups, None, std::time::Instant::now()).unwrap();
    drive_handshake(client, ServerConnection::new(config).unwrap())
}

/// Drives a handshake to completion.
fn drive_handshake(
    mut client: ClientConnection,
    mut server: ServerConnection,
) -> Result<ServerConnection, String> {
    loop {
        let mut wire = Vec::new();
        client.write_tls(&mut wire).unwrap();
        server.read_tls(&mut wire.as_slice()).unwrap();
        server.process_new_packets().map_err(|error| crate::describe_error(&error))?;
        let mut wire = Vec::new();
        server.write_tls(&mut wire).unwrap();
        client.read_tls(&mut wire.as_slice()).unwrap();
        client.process_new_packets().map_err(|error| format!("client: {error}"))?;
        if !server.is_handshaking() && !client.is_handshaking() && !client.wants_write() {
            return Ok(server);
        }
    }
}

fn params_with(name: &str, change: impl FnOnce(&mut CertificateParams)) -> CertificateParams {
    let mut params = params(name);
    change(&mut params);
    params
}

#[test]
fn client_needs_a_certificate_from_the_trusted_ca() {
    let certificates = CertificateDirectory::new();
    let server = certificates.server();
    let alice = certificates.client_ca.issue(params("alice"));
    let connection = certificates.connect(&server, &[&alice]).unwrap();
    let leaf = &connection.peer_certificates().unwrap()[0];
    assert_eq!(crate::Identity::from_der(leaf).unwrap().common_name, "alice");
    assert!(certificates.connect(&server, &[]).is_err());
    assert!(!certificates.accepts(&server, &[&root(authority("ca")).issue(params("mallory"))]));
}

#[test]
fn no_client_certificate_is_required_without_a_ca() {
    let certificates = CertificateDirectory::new();
    let info = TlsInfo { trusted_ca_file: None, client_cert_auth: false, ..certificates.info() };
    let connection = certificates.connect(&Server::new(info).unwrap(), &[]).unwrap();
    assert!(connection.peer_certificates().is_none());
}

#[test]
fn client_cert_auth_without_a_ca_rejects_all_clients() {
    let certificates = CertificateDirectory::new();
    let info = TlsInfo { trusted_ca_file: None, ..certificates.info() };
    let alice = certificates.client_ca.issue(params("alice"));
    assert!(!certificates.accepts(&Server::new(info).unwrap(), &[&alice]));
}

#[test]
fn extended_key_usage_must_allow_client_auth() {
    let certificates = CertificateDirectory::new();
    let accepts = |usages: &[Eku]| {
        certificates
            .accepts_leaf(params_with("a", |params| params.extended_key_usages = usages.to_vec()))
    };
    assert!(accepts(&[]));
    assert!(accepts(&[Eku::ClientAuth]));
    assert!(accepts(&[Eku::ServerAuth, Eku::ClientAuth]));
    assert!(accepts(&[Eku::Any]));
    assert!(!accepts(&[Eku::ServerAuth]));
    assert!(!accepts(&[Eku::CodeSigning]));
}

#[test]
fn certificate_is_accepted_only_within_its_validity_period() {
    let certificates = CertificateDirectory::new();
    let now = OffsetDateTime::now_utc();
    let accepts = |from, to| {
        certificates.accepts_leaf(params_with("a", |params| {
            params.not_before = now + from;
            params.not_after = now + to;
        }))
    };
    assert!(accepts(Duration::days(-1), Duration::days(1)));
    assert!(!accepts(Duration::days(-2), Duration::days(-1)));
    assert!(!accepts(Duration::days(1), Duration::days(2)));
}

#[test]
fn intermediate_must_be_sent_and_allowed_to_sign() {
    let certificates = CertificateDirectory::new();
    let server = certificates.server();
    let middle = certificates.client_ca.issue(authority("middle"));
    let leaf = middle.issue(params("a"));
    assert!(certificates.accepts(&server, &[&leaf, &middle]));
    assert!(!certificates.accepts(&server, &[&leaf]));
    let mut no_signer = authority("middle");
    no_signer.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let no_signer = certificates.client_ca.issue(no_signer);
    assert!(!certificates.accepts(&server, &[&no_signer.issue(params("a")), &no_signer]));
    let no_authority = certificates.client_ca.issue(params("middle"));
    assert!(!certificates.accepts(&server, &[&no_authority.issue(params("a")), &no_authority]));
    let mut for_servers = authority("middle");
    for_servers.extended_key_usages = vec![Eku::ServerAuth];
    let for_servers = certificates.client_ca.issue(for_servers);
    assert!(!certificates.accepts(&server, &[&for_servers.issue(params("a")), &for_servers]));
}

#[test]
fn root_must_be_valid_and_allowed_to_sign() {
    let certificates = CertificateDirectory::new();
    let accepts_under = |change: fn(&mut CertificateParams)| {
        let mut params = authority("root");
        change(&mut params);
        let root = root(params);
        certificates.write("ca.pem", &root.pem);
        certificates.accepts(&certificates.server(), &[&root.issue(self::params("a"))])
    };
    assert!(accepts_under(|_| {}));
    assert!(!accepts_under(|root| {
        root.not_before = OffsetDateTime::now_utc() - Duration::days(2);
        root.not_after = OffsetDateTime::now_utc() - Duration::days(1);
    }));
    assert!(!accepts_under(|root| root.key_usages = vec![KeyUsagePurpose::DigitalSignature]));
    assert!(!accepts_under(|root| root.is_ca = IsCa::ExplicitNoCa));
    assert!(!accepts_under(|root| root.extended_key_usages = vec![Eku::ServerAuth]));
}

#[test]
fn root_path_length_constraint_is_enforced() {
    let certificates = CertificateDirectory::new();
    let server = |roots: &[&Issued]| {
        certificates
            .write("ca.pem", roots.iter().map(|root| root.pem.as_str()).collect::<String>());
        certificates.server()
    };
    let limited = |length| {
        let mut params = authority("root");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(length));
        root(params)
    };
    for length in [0, 1] {
        let root = limited(length);
        let server = server(&[&root]);
        let first = root.issue(authority("first"));
        let second = first.issue(authority("second"));
        assert!(certificates.accepts(&server, &[&root.issue(params("a"))]), "{length}");
        assert_eq!(
            certificates.accepts(&server, &[&first.issue(params("a")), &first]),
            length >= 1
        );
        assert!(
            !certificates.accepts(&server, &[&second.issue(params("a")), &second, &first]),
            "{length}"
        );
    }
    // If several CA certificates share a name and key, it is enough that one of them permits the chain.
    let constrained = limited(0);
    let mut params = authority("root");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    let certificate = params.self_signed(&constrained.key).unwrap();
    let pem = [constrained.pem.as_str(), &certificate.pem()].concat();
    certificates.write("ca.pem", pem);
    let first = constrained.issue(authority("first"));
    assert!(
        certificates.accepts(&certificates.server(), &[&first.issue(self::params("a")), &first])
    );
}

#[test]
fn certificate_listed_in_the_ca_file_is_trusted() {
    let certificates = CertificateDirectory::new();
    let accepts = |params: CertificateParams| {
        let self_signed = root(params);
        certificates.write("ca.pem", &self_signed.pem);
        certificates.accepts(&certificates.server(), &[&self_signed])
    };
    assert!(accepts(params("a")));
    assert!(accepts(authority("a")));
    assert!(
        !accepts(params_with("a", |params| params.extended_key_usages = vec![Eku::ServerAuth]))
    );
    assert!(!accepts(params_with("a", |params| {
        params.not_before = OffsetDateTime::now_utc() - Duration::days(2);
        params.not_after = OffsetDateTime::now_utc() - Duration::days(1);
    })));
}

#[test]
fn allowed_cn_and_hostname_restrict_clients() {
    let certificates = CertificateDirectory::new();
    let alice = certificates.client_ca.issue(params("alice"));
    let bob = certificates.client_ca.issue(params("bob"));
    let info = TlsInfo { allowed_cn: vec!["carol".into(), "alice".into()], ..certificates.info() };
    let server = Server::new(info).unwrap();
    assert!(certificates.accepts(&server, &[&alice]));
    let refused = certificates.connect(&server, &[&bob]).err().unwrap();
    assert!(refused.contains("client certificate authentication failed"), "{refused}");
    for (host, is_accepted) in [("localhost", true), ("alice", false)] {
        let info = TlsInfo { allowed_hostname: vec![host.into()], ..certificates.info() };
        assert_eq!(
            certificates.accepts(&Server::new(info).unwrap(), &[&alice]),
            is_accepted,
            "{host}"
        );
    }
}

#[test]
fn allowed_cn_also_restricts_servers() {
    let certificates = CertificateDirectory::new();
    let info = TlsInfo { trusted_ca_file: None, client_cert_auth: false, ..certificates.info() };
    let server = Server::new(info).unwrap();
    certificates.write("servers.pem", &certificates.server_ca.pem);
    for (name, is_accepted) in [("server", true), ("another", false)] {
        let trusted_ca_file = Some(certificates.path("servers.pem"));
        let allowed_cn = vec![name.to_owned()];
        let info = TlsInfo { trusted_ca_file, allowed_cn, ..TlsInfo::default() };
        let client = Client::new(&info, false).unwrap();
        let connection = handshake(client.config().unwrap(), &server);
        assert_eq!(connection.is_ok(), is_accepted, "{name}: {:?}", connection.err());
    }
}

#[test]
fn post_quantum_key_exchange_is_used_unless_limited_to_tls_1_2() {
    let directory = CertificateDirectory::new();
    let server = TlsInfo { trusted_ca_file: None, client_cert_auth: false, ..directory.info() };
    let server = Server::new(server).unwrap();
    directory.write("servers.pem", &directory.server_ca.pem);
    let exchange = |max_version| {
        let trusted_ca_file = Some(directory.path("servers.pem"));
        let info = TlsInfo { trusted_ca_file, max_version, ..TlsInfo::default() };
        let client = Client::new(&info, false).unwrap();
        let connection = handshake(client.config().unwrap(), &server).unwrap();
        assert_eq!(connection.handshake_kind(), Some(rustls::HandshakeKind::Full));
        connection.negotiated_key_exchange_group().unwrap().name()
    };
    assert_eq!(exchange(None), rustls::NamedGroup::X25519MLKEM768);
    assert_eq!(exchange(Some(crate::Version::Tls12)), rustls::NamedGroup::X25519);
}

#[test]
fn revoked_serial_is_rejected_as_soon_as_the_crl_changes() {
    let certificates = CertificateDirectory::new();
    let numbered = |serial: u64| {
        let number = SerialNumber::from(serial);
        certificates.client_ca.issue(params_with("a", |params| params.serial_number = Some(number)))
    };
    let first = numbered(0x81);
    let second = numbered(0x0102);
    let info = TlsInfo { crl_file: Some(certificates.path("crl")), ..certificates.info() };
    let server = Server::new(info).unwrap();
    assert!(
        !certificates.accepts(&server, &[&first]),
        "all clients are rejected if the CRL was never loaded"
    );
    certificates.write("crl", certificates.client_ca.revoke(&[0x81]));
    let refused = certificates.connect(&server, &[&first]).err().unwrap();
    assert!(refused.contains("transport: certificate serial 81 revoked"), "{refused}");
    assert!(certificates.accepts(&server, &[&second]));
    certificates.write("crl", "broken");
    assert!(
        !certificates.accepts(&server, &[&first]),
        "a corrupt CRL leaves the previous one in effect"
    );
    assert!(certificates.accepts(&server, &[&second]));
    certificates.write("crl", certificates.client_ca.revoke(&[0x0102]));
    assert!(certificates.accepts(&server, &[&first]));
    assert!(!certificates.accepts(&server, &[&second]));
}

#[test]
fn certificate_and_ca_are_reloaded_and_broken_files_are_ignored() {
    let certificates = CertificateDirectory::new();
    let server = certificates.server();
    let client = certificates.client_ca.issue(params("a"));
    let other = root(authority("other"));
    certificates.serve(&other.issue(params("server")));
    assert!(connect(&server, &other.der, &[&client]).is_ok());
    certificates.write("cert.pem", "broken");
    assert!(connect(&server, &other.der, &[&client]).is_ok());
    certificates.write("ca.pem", &other.pem);
    assert!(connect(&server, &other.der, &[&client]).is_err());
    assert!(connect(&server, &other.der, &[&other.issue(params("a"))]).is_ok());
    certificates.write("key.pem", root(params("x")).key.serialize_pem());
    certificates.write("cert.pem", &other.pem);
    assert!(connect(&server, &other.der, &[&other.issue(params("a"))]).is_ok());
}

#[test]
fn inconsistent_tls_settings_are_rejected_with_etcd_messages() {
    let certificates = CertificateDirectory::new();
    let refused = |info: TlsInfo| Server::new(info).unwrap_err().to_string();
    let cert = certificates.path("cert.pem");
    assert_eq!(
        refused(TlsInfo { key_file: None, ..certificates.info() }),
        format!("KeyFile and CertFile must both be present[key: , cert: {}]", cert.display())
    );
    assert!(
        refused(TlsInfo { client_cert_file: Some(cert), ..certificates.info() })
            .starts_with("ClientKeyFile and ClientCertFile must both be present or both absent")
    );
    assert_eq!(
        refused(TlsInfo {
            allowed_cn: vec!["a".into()],
            allowed_hostname: vec!["b".into()],
            ..certificates.info()
        }),
        "AllowedCNs and AllowedHostnames are mutually exclusive (cns=[\"a\"], hostnames=[\"b\"])"
    );
    let unrelated_key = KeyPair::generate().unwrap();
    certificates.write("key.pem", unrelated_key.serialize_pem());
    let mismatch = refused(certificates.info());
    assert!(mismatch.contains("private key does not match public key"), "{mismatch}");
}

#[test]
fn errors_do_not_leak_key_contents() {
    let certificates = CertificateDirectory::new();
    let secret = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0\n-----END PRIVATE KEY-----\n";
    certificates.write("key.pem", secret);
    let error = Server::new(certificates.info()).unwrap_err();
    assert!(!format!("{error} {error:?}").contains("ecret"), "{error:?}");
}

#[test]
fn self_signed_certificate_is_generated_once_and_reused() {
    let directory = tempfile::tempdir().unwrap();
    let cert_dir = directory.path().join("fixtures").join("client");
    let hosts = ["localhost".to_owned(), "127.0.0.1".to_owned(), String::new()];
    let info = self_signed(&cert_dir, &hosts, 1).unwrap();
    let server = Server::new(info.clone()).unwrap();
    let read = |name: &str| std::fs::read(cert_dir.join(name)).unwrap();
    let certificate =
        crate::files::load_certificates(&cert_dir.join("cert.pem")).unwrap().remove(0);
    let identity = crate::Identity::from_der(&certificate).unwrap();
    assert_eq!(identity.dns_names, ["localhost"]);
    assert!(identity.matches_host("127.0.0.1"));
    assert!(server.config().alpn_protocols.contains(&b"h2".to_vec()));
    assert_eq!(mode(&cert_dir.join("key.pem")), 0o600);
    let before = (read("cert.pem"), read("key.pem"));
    assert_eq!(self_signed(&cert_dir, &hosts, 1).unwrap(), info);
    assert_eq!((read("cert.pem"), read("key.pem")), before);
    assert!(self_signed(&cert_dir, &hosts, 0).is_err());
}

#[test]
fn expired_self_signed_certificate_is_regenerated() {
    let directory = tempfile::tempdir().unwrap();
    let old = root(params_with("old", |params| {
        params.not_before = OffsetDateTime::now_utc() - Duration::days(9);
        params.not_after = OffsetDateTime::now_utc() - Duration::days(1);
    }));
    std::fs::write(directory.path().join("cert.pem"), &old.pem).unwrap();
    std::fs::write(directory.path().join("key.pem"), old.key.serialize_pem()).unwrap();
    let info = self_signed(directory.path(), &["localhost".to_owned()], 1).unwrap();
    let certificate = crate::files::load_certificates(&info.cert_file.unwrap()).unwrap();
    assert_ne!(certificate[0], old.der);
}

fn mode(path: &Path) -> u32 {
    use std::os::unix::fs::PermissionsExt as _;
    std::fs::metadata(path).unwrap().permissions().mode() & 0o777
}
