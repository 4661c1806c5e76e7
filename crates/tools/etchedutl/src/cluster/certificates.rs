//! Generates keys, CAs and certificates.
//!
//! Keys use P-256. Certificates include key identifiers, key usages and basic constraints, as strict verifiers require.

use std::path::{Path, PathBuf};

use etched_tls::{Expiry, Identity};
use jiff::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData as _, SerialNumber,
};
use time::{Duration, OffsetDateTime};

use super::files::{self, PUBLIC_MODE, SECRET_MODE, failure};
use crate::Failure;

/// A CA's validity in days, unless its certificates need to last longer.
const CA_DAYS: u16 = 3650;
/// A certificate is backdated by this much, for machines whose clocks are behind.
const BACKDATED: Duration = Duration::hours(1);

/// A name and the subject attribute that holds it.
pub(super) type Name<'a> = (DnType, &'a str);

/// The paths of a certificate and of its key.
pub(super) struct CertPaths {
    pub(super) certificate: PathBuf,
    pub(super) key: PathBuf,
}

impl CertPaths {
    pub(super) fn new(directory: &Path, name: &str) -> Self {
        let [certificate, key] =
            ["crt", "key"].map(|kind| directory.join(format!("{name}.{kind}")));
        Self { certificate, key }
    }

    pub(super) fn exists(&self) -> bool {
        files::exists(&self.certificate) && files::exists(&self.key)
    }

    fn read_key(&self) -> Result<KeyPair, Failure> {
        etched_tls::key_from_pem(files::read(&self.key)?.as_bytes())
            .and_then(|der| KeyPair::try_from(der).ok())
            .ok_or_else(|| failure(&self.key, "not a private key in PEM format"))
    }

    /// Loads the key, or generates it if it does not exist.
    fn load_or_create_key(&self) -> Result<KeyPair, Failure> {
        if !files::exists(&self.key) {
            let key = KeyPair::generate().map_err(|error| failure(&self.key, error))?;
            files::write(&self.key, SECRET_MODE, &key.serialize_pem())?;
        }
        self.read_key()
    }

    fn write(&self, issued: Result<rcgen::Certificate, rcgen::Error>) -> Result<(), Failure> {
        let issued = issued.map_err(|error| failure(&self.certificate, error))?;
        files::write(&self.certificate, PUBLIC_MODE, &issued.pem())
    }
}

/// The fields parsed from a certificate.
pub(super) struct CertInfo {
    pub(super) expiry: Timestamp,
    common_name: Option<String>,
    public_key: Vec<u8>,
}

impl CertInfo {
    pub(super) fn read(path: &Path) -> Result<Self, Failure> {
        let parse = |text: String| {
            let der = etched_tls::certificate_from_pem(text.as_bytes())?;
            let name = Identity::from_der(&der).unwrap_or_default().common_name;
            Some(Self {
                expiry: Timestamp::from_second(Expiry::from_der(&der)?.time).ok()?,
                common_name: (!name.is_empty()).then_some(name),
                public_key: etched_tls::public_key(&der)?,
            })
        };
        parse(files::read(path)?).ok_or_else(|| failure(path, "not a certificate in PEM format"))
    }
}

/// Creates a CA that is valid for at least `days`, unless an interrupted command has already created it.
pub(super) fn create_ca(pair: &CertPaths, name: &str, days: u16) -> Result<(), Failure> {
    if pair.exists() {
        return Ok(());
    }
    // Add a random suffix, because a client of several clusters distinguishes their CAs by name.
    let name = format!("{name} {}", &random_hex()?[..8]);
    let mut parameters = parameters(Some(&name), Vec::new(), days.max(CA_DAYS))?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    pair.write(parameters.self_signed(&pair.load_or_create_key()?))
}

/// Issues a client certificate. With `hosts`, it is also a server certificate, because etcd's JSON gateway needs both
/// usages.
pub(super) fn issue(
    authority: &CertPaths,
    pair: &CertPaths,
    (kind, name): Name<'_>,
    hosts: Vec<String>,
    days: u16,
) -> Result<(), Failure> {
    let ca = CertInfo::read(&authority.certificate)?;
    let ca_key = authority.read_key()?;
    if ca.public_key != ca_key.subject_public_key_info() {
        return Err(failure(&authority.key, "the key does not match the CA certificate"));
    }
    if ca.expiry < Timestamp::now() {
        let text = "the CA has expired: run etchedutl cluster change-ca";
        return Err(failure(&authority.certificate, text));
    }
    let serves = (!hosts.is_empty()).then_some(ExtendedKeyUsagePurpose::ServerAuth);
    let mut subject = parameters(None, hosts, days)?;
    subject.distinguished_name.push(kind, name);
    subject.not_after = subject
        .not_after
        .min(OffsetDateTime::UNIX_EPOCH + Duration::seconds(ca.expiry.as_second()));
    subject.is_ca = IsCa::ExplicitNoCa;
    subject.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    subject.extended_key_usages =
        serves.into_iter().chain([ExtendedKeyUsagePurpose::ClientAuth]).collect();
    subject.use_authority_key_identifier_extension = true;
    let issuer = Issuer::new(parameters(ca.common_name.as_deref(), Vec::new(), days)?, ca_key);
    pair.write(subject.signed_by(&pair.load_or_create_key()?, &issuer))
}

fn parameters(
    name: Option<&str>,
    hosts: Vec<String>,
    days: u16,
) -> Result<CertificateParams, Failure> {
    let mut parameters =
        CertificateParams::new(hosts).map_err(|error| Failure::Failed(error.to_string()))?;
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::OrganizationName, "etched");
    if let Some(name) = name {
        parameters.distinguished_name.push(DnType::CommonName, name);
    }
    // By default the library derives the serial number from the key, which a renewal does not change.
    parameters.serial_number = Some(SerialNumber::from_slice(&random()?));
    let now = OffsetDateTime::now_utc();
    parameters.not_before = now - BACKDATED;
    parameters.not_after = now + Duration::days(days.into());
    Ok(parameters)
}

fn random() -> Result<[u8; 16], Failure> {
    let mut bytes = [0; 16];
    let result = getrandom::fill(&mut bytes).map(|()| bytes);
    result.map_err(|error| Failure::Failed(format!("cannot generate random numbers: {error}")))
}

/// 128 random bits, as 32 hexadecimal digits.
pub(super) fn random_hex() -> Result<String, Failure> {
    Ok(format!("{:032x}", u128::from_be_bytes(random()?)))
}
