//! The revocation list: serial numbers of certificates that are refused.
//!
//! As in etcd, only the serial numbers are used. The list's signature, issuer and validity period are ignored. etcd
//! reads lists in DER format, and up to version 3.5 also in PEM format.

use std::collections::HashSet;
use std::path::Path;

use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _};

use crate::{Error, files};

/// Serial numbers without leading zeros.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct RevocationList(HashSet<Box<[u8]>>);

impl RevocationList {
    /// The serial numbers of a list in DER, or of all lists in a PEM file.
    pub(crate) fn load(path: &Path) -> Result<Self, Error> {
        let bytes = files::read(path)?;
        let parsed = Self::from_der(&bytes).or_else(|reason| Self::from_pem(&bytes)?.ok_or(reason));
        parsed.map_err(|reason| Error::Content { path: path.to_owned(), reason: reason.into() })
    }

    fn from_der(bytes: &[u8]) -> Result<Self, &'static str> {
        let (rest, list) = CertificateRevocationList::from_der(bytes).map_err(
            |_| "x509: malformed crl (it must be in DER, or in PEM as X509 CRL in UTF-8)",
        )?;
        if !rest.is_empty() {
            return Err("x509: trailing data after crl");
        }
        let serials = list.iter_revoked_certificates();
        Ok(Self(serials.map(|entry| trim_leading_zeros(entry.raw_serial()).into()).collect()))
    }

    /// Returns `None` if the text contains no CRL. One malformed CRL fails the whole file, because the certificates
    /// that it revokes would otherwise be accepted.
    fn from_pem(text: &[u8]) -> Result<Option<Self>, &'static str> {
        const BEGIN: &[u8] = b"-----BEGIN X509 CRL";
        let text = files::strip_whitespace(text);
        // Split the text at each CRL header, because the PEM parser would silently skip a CRL that is truncated or does
        // not begin at the start of a line.
        let starts = (0..text.len()).filter(|at| text[*at..].starts_with(BEGIN));
        let boundaries: Vec<usize> = starts.chain([text.len()]).collect();
        let mut all = None::<Self>;
        for block in boundaries.windows(2) {
            let der = CertificateRevocationListDer::from_pem_slice(&text[block[0]..block[1]])
                .map_err(|_| "x509: malformed PEM block in crl")?;
            all.get_or_insert_default().0.extend(Self::from_der(&der)?.0);
        }
        Ok(all)
    }

    pub(crate) fn contains(&self, serial: &[u8]) -> bool {
        self.0.contains(trim_leading_zeros(serial))
    }
}

/// A serial number without leading zeros.
pub(crate) fn trim_leading_zeros(serial: &[u8]) -> &[u8] {
    let zeros = serial.iter().take_while(|byte| **byte == 0).count();
    &serial[zeros..]
}
