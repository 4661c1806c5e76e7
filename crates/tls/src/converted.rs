//! Accepts four forms of certificates that Go reads, and webpki does not.
//!
//! - X.509 version 1 and 2, which OpenSSL makes for requests without extensions. Such a certificate means the same in
//!   every version, so it is rewritten as version 3. Without extensions, it is not allowed to sign.
//! - Critical policies, and critical constraints on them. [`crate::policies`] checks these, so the mark is removed.
//! - A leaf that is marked as a CA, as `openssl req -x509 -CA` makes it. The mark only adds a right, so it is removed.
//! - URIs and e-mail addresses under name constraints. [`crate::extensions`] compares these, so they get another type.
//!
//! webpki then checks path, time and constraints as always. Only the signature is checked over the original bytes.

use std::borrow::Cow;

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use x509_parser::asn1_rs::{Any, Sequence, ToDer as _};
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{FromDer as _, TbsCertificate, X509Certificate, X509Version};

/// The field for version 3. The last byte is the version, counted from 0.
const VERSION: [u8; 5] = [0xa0, 3, 2, 1, 2];

/// The mark of a critical extension. It follows the OID, and its last byte is the value.
const CRITICAL: [u8; 3] = [1, 1, 0xff];

/// The tags of three types of alternative names. webpki does not read the last one, and assumes that each certificate has
/// such a name. So one more violates no further constraint.
const EMAIL_TAG: u8 = 0x81;
const URI_TAG: u8 = 0x86;
const DIRECTORY_TAG: u8 = 0xa4;

/// Certificates in forms that webpki can read.
#[derive(Debug, Default)]
pub(crate) struct NormalizedChain {
    pub(crate) chain: Vec<CertificateDer<'static>>,
    parts: Vec<SignedPart>,
}

/// The signed part of a certificate that was rewritten.
#[derive(Debug)]
struct SignedPart {
    rewritten: Vec<u8>,
    original: Vec<u8>,
}

impl NormalizedChain {
    /// The leaf comes first.
    pub(crate) fn new<'a>(chain: impl Iterator<Item = &'a CertificateDer<'a>>) -> Self {
        let mut all = Self::default();
        for certificate in chain {
            let (rewritten, part) = rewrite(certificate, all.chain.is_empty()).unzip();
            all.chain.push(rewritten.unwrap_or_else(|| certificate.clone().into_owned()));
            all.parts.extend(part);
        }
        all
    }

    /// The algorithms that verify the signatures on these certificates.
    pub(crate) fn algorithms(
        &self,
        all: &[&'static dyn SignatureVerificationAlgorithm],
    ) -> Vec<OriginalSignature<'_>> {
        all.iter().map(|&algorithm| OriginalSignature { algorithm, sent: self }).collect()
    }

    /// A certificate of [`Self::chain`], with the fields over which its signature is verified. These can come from another
    /// certificate that was sent, so a sender cannot hide a name by rewriting a copy itself.
    pub(crate) fn as_signed<'a>(&'a self, certificate: &'a [u8]) -> Option<X509Certificate<'a>> {
        let (_, mut parsed) = X509Certificate::from_der(certificate).ok()?;
        if let Some(original) = self.original(parsed.tbs_certificate.as_ref()) {
            parsed.tbs_certificate = TbsCertificate::from_der(original).ok()?.1;
        }
        Some(parsed)
    }

    fn original(&self, rewritten: &[u8]) -> Option<&[u8]> {
        Some(&self.parts.iter().find(|part| part.rewritten == rewritten)?.original)
    }
}

/// None if the certificate has none of these forms.
fn rewrite(
    certificate: &CertificateDer<'_>,
    is_leaf: bool,
) -> Option<(CertificateDer<'static>, SignedPart)> {
    let ([], parsed) = X509Certificate::from_der(certificate).ok()? else { return None };
    let rewritten = as_version_3(&parsed).or_else(|| with_changed_extensions(&parsed, is_leaf))?;
    let original = parsed.tbs_certificate.as_ref().to_owned();
    let (_, whole) = Sequence::from_der(certificate).ok()?;
    let der = sequence(&[&rewritten, whole.content.get(original.len()..)?])?;
    Some((der.into(), SignedPart { rewritten, original }))
}

fn as_version_3(parsed: &X509Certificate<'_>) -> Option<Vec<u8>> {
    let tbs = &parsed.tbs_certificate;
    let has_ids = tbs.issuer_uid.is_some() || tbs.subject_uid.is_some();
    let is_older = [X509Version::V1, X509Version::V2].contains(&tbs.version());
    if !is_older || has_ids || !tbs.extensions().is_empty() {
        return None;
    }
    let (_, fields) = Sequence::from_der(tbs.as_ref()).ok()?;
    let fields = match &*fields.content {
        [0xa0, 3, 2, 1, _, rest @ ..] => rest,
        // A certificate of version 1 may omit its version.
        all => all,
    };
    sequence(&[&VERSION, fields])
}

fn with_changed_extensions(parsed: &X509Certificate<'_>, is_leaf: bool) -> Option<Vec<u8>> {
    let mut rewritten = with_uncritical_policies(parsed);
    let mark = ca_mark(parsed).filter(|_| is_leaf).map(|offset| (offset, 0));
    let tags = uri_and_email_tags(parsed).unwrap_or_default();
    for (offset, byte) in tags.into_iter().map(|offset| (offset, DIRECTORY_TAG)).chain(mark) {
        rewritten.get_or_insert_with(|| parsed.tbs_certificate.as_ref().to_vec())[offset] = byte;
    }
    rewritten
}

/// The places of these tags in the signed part.
fn uri_and_email_tags(parsed: &X509Certificate<'_>) -> Option<Vec<usize>> {
    let extension = parsed
        .extensions()
        .iter()
        .find(|one| matches!(one.parsed_extension(), ParsedExtension::SubjectAlternativeName(_)))?;
    let (mut names, mut offsets) = (Any::from_der(extension.value).ok()?.1.data, Vec::new());
    while let Some(tag) = names.first() {
        if matches!(*tag, EMAIL_TAG | URI_TAG) {
            offsets.push(parsed.tbs_certificate.as_ref().element_offset(tag)?);
        }
        names = Any::from_der(names).ok()?.0;
    }
    Some(offsets)
}

/// The place in the signed part of the byte that marks a CA.
fn ca_mark(parsed: &X509Certificate<'_>) -> Option<usize> {
    parsed.extensions().iter().find_map(|one| match (one.parsed_extension(), one.value) {
        // A sequence that begins with the boolean true.
        (ParsedExtension::BasicConstraints(_), [0x30, 0..0x80, 1, 1, mark @ 0xff, ..]) => {
            parsed.tbs_certificate.as_ref().element_offset(mark)
        }
        _ => None,
    })
}

fn with_uncritical_policies(parsed: &X509Certificate<'_>) -> Option<Vec<u8>> {
    use ParsedExtension as E;
    let (signed, mut rewritten) = (parsed.tbs_certificate.as_ref(), None);
    for extension in parsed.extensions().iter().filter(|one| one.critical) {
        if let E::CertificatePolicies(_)
        | E::PolicyConstraints(_)
        | E::PolicyMappings(_)
        | E::InhibitAnyPolicy(_) = extension.parsed_extension()
        {
            // The parser borrows the OID from the signed part, which gives its place.
            let mark = signed.element_offset(extension.oid.as_bytes().last()?)? + 1;
            signed[mark..].strip_prefix(&CRITICAL)?;
            rewritten.get_or_insert_with(|| signed.to_vec())[mark + CRITICAL.len() - 1] = 0;
        }
    }
    rewritten
}

/// The certificate in a form that webpki can read, to get its key or its names.
pub(crate) fn normalize<'a>(certificate: &'a CertificateDer<'a>) -> Cow<'a, CertificateDer<'a>> {
    rewrite(certificate, false).map_or(Cow::Borrowed(certificate), |(der, _)| Cow::Owned(der))
}

/// A signature algorithm for webpki. If it gets the rewritten certificate, it verifies the signature over the original
/// bytes. All other messages are verified unchanged.
#[derive(Debug)]
pub(crate) struct OriginalSignature<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    sent: &'a NormalizedChain,
}

impl SignatureVerificationAlgorithm for OriginalSignature<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let message = self.sent.original(message).unwrap_or(message);
        self.algorithm.verify_signature(public_key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

fn sequence(parts: &[&[u8]]) -> Option<Vec<u8>> {
    Sequence::new(parts.concat().into()).to_der_vec().ok()
}
