//! The structure of a certificate, and the checks that involve only the certificate itself and its issuer.

use super::der::{BitString, INTEGER, Reader, SEQUENCE, constructed, primitive};
use super::extensions::Extensions;
use super::key::{Algorithms, Identifier, PublicKey};
use super::rejection::{Malformed, Rejection, require};
use super::{name, time};

/// The fields of a certificate. Its names, its key and its extensions are still encoded, and may be invalid.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fields<'a> {
    /// 1, 2 or 3.
    version: i64,
    /// The serial number in two's complement. Unlike Go 1.23 and later, etched accepts a negative serial number,
    /// because the serial number places no restriction on the certificate's use.
    pub(crate) serial: &'a [u8],
    pub(crate) issuer: &'a [u8],
    pub(crate) subject: &'a [u8],
    /// Seconds since 1970.
    pub(crate) not_before: i64,
    pub(crate) not_after: i64,
    /// The SubjectPublicKeyInfo.
    pub(crate) key_info: &'a [u8],
    extensions: &'a [u8],
    /// The bytes that the signature covers.
    signed: &'a [u8],
    algorithm: Identifier<'a>,
    signature: BitString<'a>,
}

impl<'a> Fields<'a> {
    pub(crate) fn parse(der: &'a [u8]) -> Result<Self, Malformed> {
        let mut input = Reader(der);
        let mut outer = input.nested(SEQUENCE)?;
        let signed = outer.element(SEQUENCE)?;
        let algorithm = outer.content(SEQUENCE)?;
        let signature = outer.bit_string()?;
        require(input.is_empty() && outer.is_empty())?;

        let mut fields = Reader(signed.content);
        let version = read_version(&mut fields)?;
        let serial = fields.big_integer(INTEGER)?;
        require(fields.content(SEQUENCE)? == algorithm)?;
        let issuer = fields.element(SEQUENCE)?.encoded;
        let mut validity = fields.nested(SEQUENCE)?;
        Ok(Self {
            version,
            serial,
            issuer,
            not_before: time::read(&mut validity)?,
            not_after: time::read(&mut validity)?,
            subject: fields.element(SEQUENCE)?.encoded,
            key_info: fields.element(SEQUENCE)?.encoded,
            extensions: read_extensions(fields, version)?,
            signed: signed.encoded,
            algorithm: Identifier::parse(algorithm)?,
            signature,
        })
    }

    /// Fails unless the certificate is valid at `now`, in seconds since 1970.
    pub(crate) const fn check_time(&self, now: i64) -> Result<(), Rejection> {
        if now < self.not_before {
            Err(Rejection::NotYetValid { not_before: self.not_before })
        } else if now > self.not_after {
            Err(Rejection::Expired { not_after: self.not_after })
        } else {
            Ok(())
        }
    }
}

fn read_version(fields: &mut Reader<'_>) -> Result<i64, Malformed> {
    let Some(mut field) = fields.optional(constructed(0))? else { return Ok(1) };
    let zero_based = field.integer(INTEGER)?;
    require(matches!(zero_based, 0..=2))?;
    Ok(zero_based + 1)
}

/// The content of the list of extensions. As in Go, fields that the version does not define are ignored.
fn read_extensions(mut fields: Reader<'_>, version: i64) -> Result<&[u8], Malformed> {
    if version > 1 {
        // The unique identifiers of the issuer and the subject.
        fields.optional(primitive(1))?;
        fields.optional(primitive(2))?;
    }
    if version < 3 {
        return Ok(&[]);
    }
    fields.optional(constructed(3))?.map_or(Ok(&[]), |mut list| list.content(SEQUENCE))
}

/// A fully parsed certificate, validated by Go's parsing rules.
#[derive(Debug)]
pub(crate) struct Certificate<'a> {
    pub(crate) fields: Fields<'a>,
    /// The subject's last common name; empty if there is none.
    pub(crate) common_name: String,
    pub(crate) key: PublicKey<'a>,
    pub(crate) extensions: Extensions<'a>,
}

impl<'a> Certificate<'a> {
    pub(crate) fn parse(der: &'a [u8]) -> Result<Self, Rejection> {
        let fields = Fields::parse(der)?;
        let common_names =
            |name| name::values(name, name::COMMON_NAME).map_err(|_| Rejection::MalformedName);
        common_names(fields.issuer)?;
        Ok(Self {
            fields,
            common_name: common_names(fields.subject)?.pop().unwrap_or_default(),
            key: PublicKey::parse(fields.key_info).map_err(|_| Rejection::MalformedKey)?,
            extensions: Extensions::parse(fields.extensions)
                .map_err(|_| Rejection::MalformedExtension)?,
        })
    }

    /// Fails if the certificate has a critical extension that no check here takes into account.
    pub(crate) const fn check_critical(&self) -> Result<(), Rejection> {
        match self.extensions.has_unhandled_critical {
            true => Err(Rejection::UnhandledCriticalExtension),
            false => Ok(()),
        }
    }

    /// Whether this certificate may sign others as an intermediate CA.
    pub(crate) const fn is_authority(&self) -> bool {
        self.extensions.is_ca && self.extensions.allows_signing_certificates
    }

    /// Whether this certificate may sign other certificates as a trusted root. X.509 version 1 and 2 certificates
    /// always may, because they cannot carry the CA flag.
    pub(crate) const fn may_be_root(&self) -> bool {
        self.is_authority() || self.fields.version < 3
    }

    /// Verifies that the holder of `key` has signed this certificate.
    pub(crate) fn check_signature(
        &self,
        key: &PublicKey<'_>,
        algorithms: Algorithms<'_>,
    ) -> Result<(), Rejection> {
        let Fields { signed, algorithm, signature, .. } = self.fields;
        let algorithm = algorithm.signature_algorithm().ok_or(Rejection::UnsupportedSignature)?;
        let signature = signature.whole_bytes().ok_or(Rejection::BadSignature)?;
        let candidates = algorithms
            .iter()
            .copied()
            .filter(|candidate| candidate.signature_alg_id() == algorithm);
        key.verify(candidates, signed, signature)
    }
}
