//! Certificates that the server makes for itself (`--auto-tls`, `--peer-auto-tls`).
//!
//! File names, locations and contents are etcd's. The key uses P-256, because not every client supports etcd's P-521.
//! An existing certificate, made by etcd or by etched, is used until it is about to expire. etcd keeps using an expired
//! one.

use std::fs::{DirBuilder, OpenOptions};
use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};
use time::{Duration, OffsetDateTime};

use crate::{Error, Expiry, TlsInfo, files};

/// Number of days per year of validity.
const YEAR_DAYS: i64 = 365;
/// Maximum validity in years. A later expiry would not fit a certificate's time format.
const YEARS_MAX: u64 = 1000;

/// Returns the certificate in `directory`. Generates one for `hosts` if it is missing or about to expire.
///
/// # Errors
/// [`Error::ValidityZero`], or the error that prevented generating the certificate.
pub fn self_signed(directory: &Path, hosts: &[String], years: u64) -> Result<TlsInfo, Error> {
    if years == 0 {
        return Err(Error::ValidityZero);
    }
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .map_err(|source| Error::File { path: directory.to_owned(), source })?;
    let directory = std::path::absolute(directory)
        .map_err(|source| Error::File { path: directory.to_owned(), source })?;
    let cert = directory.join("cert.pem");
    let key = directory.join("key.pem");
    let expiry = expiry(&cert)?.filter(|_| key.exists());
    if expiry.as_ref().is_none_or(Expiry::is_near) {
        match generate(&cert, &key, hosts, years.min(YEARS_MAX)) {
            // A full disk must not stop a server whose certificate still works.
            Err(error) if expiry.is_some_and(|expiry| expiry.left() > 0) => {
                tracing::error!(%error, "failed to renew the generated certificate");
            }
            made => made?,
        }
    }
    Ok(TlsInfo {
        cert_file: Some(cert.clone()),
        key_file: Some(key.clone()),
        client_cert_file: Some(cert),
        client_key_file: Some(key),
        ..TlsInfo::default()
    })
}

/// The expiry of the certificate, if the file exists. An unreadable file is an error, which the operator must resolve.
fn expiry(cert: &Path) -> Result<Option<Expiry>, Error> {
    if !cert.exists() {
        return Ok(None);
    }
    let malformed =
        || Error::Content { path: cert.to_owned(), reason: Error::Malformed.to_string() };
    files::load_certificates(cert)?
        .first()
        .and_then(Expiry::from_der)
        .map(Some)
        .ok_or_else(malformed)
}

fn generate(cert: &Path, key: &Path, hosts: &[String], years: u64) -> Result<(), Error> {
    let failed = |error: rcgen::Error| Error::Generate(error.to_string());
    let now = OffsetDateTime::now_utc();
    let end = now + Duration::days(YEAR_DAYS * i64::try_from(years).unwrap_or(1));
    tracing::warn!(
        "certificate-validity-bound-not-after" = %end,
        "automatically generate certificates"
    );
    let pair = KeyPair::generate().map_err(failed)?;
    let certificate = parameters(hosts, now, end)?.self_signed(&pair).map_err(failed)?;
    let new_key = write_temp_file(key, 0o600, &pair.serialize_pem())?;
    let new_cert = write_temp_file(cert, 0o644, &certificate.pem())?;
    // Rename the certificate last. After a crash before that, the next start regenerates both files.
    for (new, path) in [(new_key, key), (new_cert, cert)] {
        std::fs::rename(new, path)
            .map_err(|source| Error::File { path: path.to_owned(), source })?;
    }
    tracing::info!(path = %cert.display(), "created cert file");
    tracing::info!(path = %key.display(), "created key file");
    Ok(())
}

fn parameters(
    hosts: &[String],
    now: OffsetDateTime,
    end: OffsetDateTime,
) -> Result<CertificateParams, Error> {
    let mut parameters = CertificateParams::default();
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, "etcd");
    parameters.distinguished_name = name;
    let mut serial = [0; 16];
    aws_lc_rs::rand::fill(&mut serial)
        .map_err(|_| Error::Generate("no randomness for a serial number".into()))?;
    // The serial number must be positive and have no leading zero byte.
    serial[0] = serial[0] & 0x7f | 0x40;
    parameters.serial_number = Some(SerialNumber::from_slice(&serial));
    parameters.not_before = now;
    parameters.not_after = end;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyEncipherment,
        KeyUsagePurpose::CrlSign,
    ];
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    for host in hosts.iter().filter(|host| !host.is_empty()) {
        parameters.subject_alt_names.push(match host.parse::<IpAddr>() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => {
                let name = host.as_str().try_into();
                SanType::DnsName(
                    name.map_err(|error: rcgen::Error| Error::Generate(error.to_string()))?,
                )
            }
        });
    }
    Ok(parameters)
}

/// Writes a temporary file that will replace `path`, so that a crash cannot leave a partial file.
fn write_temp_file(path: &Path, mode: u32, text: &str) -> Result<PathBuf, Error> {
    let failed = |source| Error::File { path: path.to_owned(), source };
    let temporary = PathBuf::from(format!("{}.tmp", path.display()));
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(&temporary)
        .map_err(failed)?;
    file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(failed)?;
    Ok(temporary)
}
