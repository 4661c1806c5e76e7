//! The revocation list: serial numbers of certificates that are refused.
//!
//! As in etcd, only the serial numbers are used. The list's signature, issuer and validity period are ignored. etcd
//! reads lists in DER format, and up to version 3.5 also in PEM format.

use std::collections::HashSet;
use std::path::Path;

use x509_parser::prelude::{CertificateRevocationList, FromDer as _};

use crate::x509::crl;
use crate::{Error, files, pem};

const LABEL: &[u8] = b"X509 CRL";

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct RevocationList {
    /// Serial numbers without leading zeros.
    serials: HashSet<Box<[u8]>>,
    /// Number of ignored bytes after the DER of a list.
    trailing_bytes: usize,
    /// Number of parts of a PEM file that are not lists.
    ignored_parts: usize,
}

impl RevocationList {
    /// The serial numbers of a list in DER, or of all lists in a PEM file.
    pub(crate) fn load(path: &Path) -> Result<Self, Error> {
        let bytes = files::read(path)?;
        let parsed = Self::from_der(&bytes).or_else(|reason| Self::from_pem(&bytes)?.ok_or(reason));
        parsed.map_err(|reason| Error::Content { path: path.to_owned(), reason: reason.into() })
    }

    /// As in etcd, everything after the first list is ignored.
    fn from_der(bytes: &[u8]) -> Result<Self, &'static str> {
        let parsed = CertificateRevocationList::from_der(bytes);
        let (serials, trailing_bytes) = match &parsed {
            Ok((rest, list)) => (
                list.iter_revoked_certificates().map(|entry| entry.raw_serial()).collect(),
                rest.len(),
            ),
            Err(_) => crl::serials(bytes).map_err(
                |_| "x509: malformed crl (it must be in DER, or in PEM as X509 CRL in UTF-8)",
            )?,
        };
        let serials = serials.into_iter().map(|serial| trim_leading_zeros(serial).into()).collect();
        Ok(Self { serials, trailing_bytes, ignored_parts: 0 })
    }

    /// Returns `None` if the text contains no CRL. One malformed CRL fails the whole file, because the certificates
    /// that it revokes would otherwise be accepted.
    fn from_pem(text: &[u8]) -> Result<Option<Self>, &'static str> {
        let stripped = pem::strip_whitespace(text);
        let mut blocks = pem::blocks_anywhere(&stripped);
        let is_list = |der: &[u8]| Self::from_der(der).is_ok();
        blocks.retain(|block| {
            block.label.starts_with(LABEL) || block.content.as_deref().is_some_and(is_list)
        });
        let ignored_parts = pem::count_parts(text).saturating_sub(blocks.len());
        let mut combined = Self { ignored_parts, ..Self::default() };
        for block in &blocks {
            let der = block.content.as_ref().ok_or("x509: malformed PEM block in crl")?;
            let list = Self::from_der(der)?;
            combined.serials.extend(list.serials);
            combined.trailing_bytes += list.trailing_bytes;
        }
        Ok((!blocks.is_empty()).then_some(combined))
    }

    /// Logs a warning if any part of the file at `path` was ignored.
    pub(crate) fn log_ignored(&self, path: &Path) {
        if self.trailing_bytes > 0 || self.ignored_parts > 0 {
            tracing::warn!(
                path = %path.display(),
                "trailing-bytes" = self.trailing_bytes,
                "other-parts" = self.ignored_parts,
                "what-to-do" = "save one list in DER, or any number of lists in PEM as X509 CRL",
                "ignoring a part of the CRL file"
            );
        }
    }

    pub(crate) fn contains(&self, serial: &[u8]) -> bool {
        self.serials.contains(trim_leading_zeros(serial))
    }
}

/// A serial number without leading zeros.
pub(crate) fn trim_leading_zeros(serial: &[u8]) -> &[u8] {
    let zeros = serial.iter().take_while(|byte| **byte == 0).count();
    &serial[zeros..]
}
