//! The content of a CRL file: serial numbers of certificates that are refused.
//!
//! As in etcd, only the serial numbers are used. A list's signature, issuer and validity period are ignored.
//!
//! Invariant: every list in the file takes effect, or the file is refused. A skipped list would admit the certificates
//! that it revokes.

use std::collections::HashSet;
use std::path::Path;

use crate::pem::{Pem, Skipped};
use crate::x509::certificate::Fields;
use crate::x509::crl;
use crate::{Error, files};

const MALFORMED: &str = "x509: malformed crl (it must be in DER, or in PEM as X509 CRL in UTF-8)";

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct RevocationList {
    /// Serial numbers without leading zeros.
    serials: HashSet<Box<[u8]>>,
    /// The certificates and keys in the file.
    pub(crate) skipped: Vec<Skipped>,
}

impl RevocationList {
    /// Reads any number of lists in DER, followed by any number of lists in PEM.
    pub(crate) fn load(path: &Path) -> Result<Self, Error> {
        Self::parse(&files::read(path)?)
            .map_err(|reason| Error::Content { path: path.to_owned(), reason })
    }

    fn parse(bytes: &[u8]) -> Result<Self, String> {
        let mut combined = Self::default();
        let after_der = combined.add_lists(bytes);
        let mut has_list = after_der.is_some();
        let text = after_der.unwrap_or(bytes);
        let lines_before =
            bytes[..bytes.len() - text.len()].split(|byte| *byte == b'\n').count() - 1;
        let in_file = |part: Skipped| Skipped { line: part.line + lines_before, ..part };
        let refused = |part| format!("{MALFORMED}: {}", in_file(part));
        let pem = Pem::parse(text);
        if let Some(part) = pem.skipped.first() {
            return Err(refused(*part));
        }
        for block in pem.blocks {
            match combined.add_lists(&block.content) {
                Some([]) => has_list = true,
                None if block.is_private_key() || Fields::parse(&block.content).is_ok() => {
                    combined.skipped.push(in_file(block.skipped("the block is not a CRL")));
                }
                _ => return Err(refused(block.skipped("the block is not a valid CRL"))),
            }
        }
        if has_list { Ok(combined) } else { Err(MALFORMED.to_owned()) }
    }

    /// Adds the DER lists at the start of `bytes`, which may be padded. Returns the bytes after them, or `None` if
    /// there is no list.
    fn add_lists<'a>(&mut self, bytes: &'a [u8]) -> Option<&'a [u8]> {
        let mut rest = None;
        while let Ok((serials, after)) = crl::serials(rest.unwrap_or(bytes)) {
            self.serials
                .extend(serials.into_iter().map(|serial| trim_leading_zeros(serial).into()));
            let padding = after.iter().take_while(|byte| **byte == 0 || byte.is_ascii_whitespace());
            rest = Some(&after[padding.count()..]);
        }
        rest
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
