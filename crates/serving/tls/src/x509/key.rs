//! Public keys and signature algorithms: which ones are accepted, and which rustls algorithm verifies a signature.
//!
//! No cryptography is implemented here.

use std::ops::RangeInclusive;

use rustls::pki_types::{AlgorithmIdentifier, SignatureVerificationAlgorithm, alg_id};

use super::der::{INTEGER, NULL, Reader, SEQUENCE, constructed};
use super::rejection::{Malformed, OnlyInGo, Rejection, require};

/// The supported RSA key sizes. Go also accepts keys as small as 1024 bits, which are too weak.
const RSA_BITS: RangeInclusive<usize> = 2048..=8192;

/// Prefixes of encoded object identifiers. The byte after the prefix identifies the algorithm.
const PKCS1: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1];
const ECDSA_WITH_SHA2: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3];
const SHA2: &[u8] = &[0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2];
const NIST_SIGNATURES: &[u8] = &[0x60, 0x86, 0x48, 1, 0x65, 3, 4, 3];

/// Encoded object identifiers.
const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1];
const MGF1: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 8];
const ELLIPTIC_CURVE: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1];
const P224: &[u8] = &[0x2b, 0x81, 4, 0, 0x21];
const P256: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7];
const P384: &[u8] = &[0x2b, 0x81, 4, 0, 0x22];
const P521: &[u8] = &[0x2b, 0x81, 4, 0, 0x23];
const ED25519: &[u8] = &[0x2b, 0x65, 0x70];

/// The algorithms of a rustls provider.
pub(crate) type Algorithms<'a> = &'a [&'static dyn SignatureVerificationAlgorithm];

#[derive(Debug, Clone, Copy)]
pub(crate) struct PublicKey<'a> {
    /// The key type, or the reason why the key is unusable. An unusable key is not a parse error, because its
    /// certificate may appear in a file, or in a chain that does not need it.
    algorithm: Result<AlgorithmIdentifier, Rejection>,
    bytes: &'a [u8],
}

impl<'a> PublicKey<'a> {
    /// Parses a SubjectPublicKeyInfo.
    pub(crate) fn parse(key_info: &'a [u8]) -> Result<Self, Malformed> {
        let mut key_info = Reader(key_info).nested(SEQUENCE)?;
        let identifier = Identifier::parse(key_info.content(SEQUENCE)?)?;
        let Identifier { oid, parameters } = identifier;
        let bytes = key_info.bit_string()?.whole_bytes().ok_or(Malformed)?;
        let algorithm = match oid {
            RSA => {
                require(parameters == NULL)?;
                rsa_algorithm(bytes)?
            }
            ELLIPTIC_CURVE => curve_algorithm(Reader(parameters).oid()?, bytes)?,
            ED25519 => {
                require(parameters.is_empty() && bytes.len() == 32)?;
                Ok(alg_id::ED25519)
            }
            _ => identifier.ml_dsa().ok_or(Rejection::UnknownKey),
        };
        Ok(Self { algorithm, bytes })
    }

    /// Fails if no signature can be verified with this key.
    pub(crate) fn check_supported(&self) -> Result<(), Rejection> {
        self.algorithm.map(drop)
    }

    /// Whether this is an RSA key that is too large for a TLS handshake, even by Go's rules.
    pub(crate) fn is_oversized(&self) -> bool {
        matches!(
            self.algorithm,
            Err(Rejection::OnlyInGo(OnlyInGo::RsaSize { bits })) if bits > *RSA_BITS.end()
        )
    }

    /// Verifies a signature with the first algorithm in `candidates` that matches this key's type.
    pub(crate) fn verify(
        &self,
        candidates: impl IntoIterator<Item = &'static dyn SignatureVerificationAlgorithm>,
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), Rejection> {
        let key_algorithm = self.algorithm?;
        let algorithm =
            candidates.into_iter().find(|candidate| candidate.public_key_alg_id() == key_algorithm);
        let algorithm = algorithm.ok_or(Rejection::BadSignature)?;
        algorithm
            .verify_signature(self.bytes, message, signature)
            .map_err(|_| Rejection::BadSignature)
    }
}

fn rsa_algorithm(key: &[u8]) -> Result<Result<AlgorithmIdentifier, Rejection>, Malformed> {
    let mut key = Reader(key).nested(SEQUENCE)?;
    let modulus = key.big_integer(INTEGER)?;
    let exponent = key.integer(INTEGER)?;
    let bits = modulus.len() * 8 - modulus[0].leading_zeros() as usize;
    require(modulus[0] < 0x80 && bits > 0 && exponent > 0)?;
    Ok(if exponent > i64::from(i32::MAX) {
        Err(Rejection::UnknownKey)
    } else if RSA_BITS.contains(&bits) {
        Ok(alg_id::RSA_ENCRYPTION)
    } else {
        Err(Rejection::OnlyInGo(OnlyInGo::RsaSize { bits }))
    })
}

/// Returns the algorithm of an elliptic curve key. Only named curves are valid. Unlike in Go, the point may be
/// compressed.
fn curve_algorithm(
    curve: &[u8],
    point: &[u8],
) -> Result<Result<AlgorithmIdentifier, Rejection>, Malformed> {
    let (algorithm, coordinate_bytes) = match curve {
        P224 => (Err(Rejection::OnlyInGo(OnlyInGo::P224)), 28),
        P256 => (Ok(alg_id::ECDSA_P256), 32),
        P384 => (Ok(alg_id::ECDSA_P384), 48),
        P521 => (Ok(alg_id::ECDSA_P521), 66),
        _ => return Err(Malformed),
    };
    let coordinates = match point.first() {
        Some(2 | 3) => 1,
        Some(4) => 2,
        _ => return Err(Malformed),
    };
    require(point.len() == 1 + coordinates * coordinate_bytes)?;
    Ok(algorithm)
}

/// An AlgorithmIdentifier.
#[derive(Debug, Clone, Copy)]
pub(super) struct Identifier<'a> {
    oid: &'a [u8],
    /// The encoded parameters element. Empty if there is none.
    parameters: &'a [u8],
}

impl<'a> Identifier<'a> {
    pub(super) fn parse(content: &'a [u8]) -> Result<Self, Malformed> {
        let mut reader = Reader(content);
        let oid = reader.oid()?;
        let parameters = if reader.is_empty() { &[] } else { reader.any()?.encoded };
        Ok(Self { oid, parameters })
    }

    /// Returns the canonical identifier of this signature algorithm, or None if it is unknown or insecure, such as
    /// SHA-1. As in Go, the parameters of ECDSA and PKCS #1 are ignored.
    pub(super) fn signature_algorithm(&self) -> Option<AlgorithmIdentifier> {
        match self.oid.split_last()? {
            (10, PKCS1) => pss_algorithm(self.parameters).ok(),
            (11, PKCS1) => Some(alg_id::RSA_PKCS1_SHA256),
            (12, PKCS1) => Some(alg_id::RSA_PKCS1_SHA384),
            (13, PKCS1) => Some(alg_id::RSA_PKCS1_SHA512),
            (2, ECDSA_WITH_SHA2) => Some(alg_id::ECDSA_SHA256),
            (3, ECDSA_WITH_SHA2) => Some(alg_id::ECDSA_SHA384),
            (4, ECDSA_WITH_SHA2) => Some(alg_id::ECDSA_SHA512),
            _ if self.oid == ED25519 => self.parameters.is_empty().then_some(alg_id::ED25519),
            _ => self.ml_dsa(),
        }
    }

    /// Returns the ML-DSA identifier, which is the same for keys and for signatures. Go does not support ML-DSA.
    fn ml_dsa(&self) -> Option<AlgorithmIdentifier> {
        match (self.oid.strip_prefix(NIST_SIGNATURES)?, self.parameters) {
            ([17], []) => Some(alg_id::ML_DSA_44),
            ([18], []) => Some(alg_id::ML_DSA_65),
            ([19], []) => Some(alg_id::ML_DSA_87),
            _ => None,
        }
    }
}

/// RSA-PSS must use one hash function for the message and the mask, and a salt of that function's size.
fn pss_algorithm(parameters: &[u8]) -> Result<AlgorithmIdentifier, Malformed> {
    let mut fields = Reader(parameters).nested(SEQUENCE)?;
    let hash = hash_function(fields.nested(constructed(0))?)?;
    let mask = Identifier::parse(fields.nested(constructed(1))?.content(SEQUENCE)?)?;
    require(mask.oid == MGF1 && hash_function(Reader(mask.parameters))? == hash)?;
    let salt_bytes = fields.nested(constructed(2))?.integer(INTEGER)?;
    if let Some(mut trailer) = fields.optional(constructed(3))? {
        require(trailer.integer(INTEGER)? == 1)?;
    }
    require(fields.is_empty())?;
    match (hash.strip_prefix(SHA2), salt_bytes) {
        (Some([1]), 32) => Ok(alg_id::RSA_PSS_SHA256),
        (Some([2]), 48) => Ok(alg_id::RSA_PSS_SHA384),
        (Some([3]), 64) => Ok(alg_id::RSA_PSS_SHA512),
        _ => Err(Malformed),
    }
}

fn hash_function(mut reader: Reader<'_>) -> Result<&[u8], Malformed> {
    let Identifier { oid, parameters } = Identifier::parse(reader.content(SEQUENCE)?)?;
    require(parameters.is_empty() || parameters == NULL)?;
    Ok(oid)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A SubjectPublicKeyInfo of less than 128 bytes.
    fn key_info(algorithm: &AlgorithmIdentifier, key: &[u8]) -> Vec<u8> {
        let element = |tag: u8, content: &[u8]| [&[tag, content.len() as u8], content].concat();
        let bits = element(3, &[&[0], key].concat());
        element(SEQUENCE, &[element(SEQUENCE, algorithm), bits].concat())
    }

    #[test]
    fn ml_dsa_keys_and_compressed_points_map_to_rustls_algorithms() {
        for algorithm in [alg_id::ML_DSA_44, alg_id::ML_DSA_65, alg_id::ML_DSA_87] {
            let encoded = key_info(&algorithm, &[1]);
            assert_eq!(PublicKey::parse(&encoded).unwrap().algorithm, Ok(algorithm));
            assert_eq!(
                Identifier::parse(&algorithm).unwrap().signature_algorithm(),
                Some(algorithm)
            );
        }
        let compressed = key_info(&alg_id::ECDSA_P256, &[2; 33]);
        assert_eq!(PublicKey::parse(&compressed).unwrap().algorithm, Ok(alg_id::ECDSA_P256));
        assert!(PublicKey::parse(&key_info(&alg_id::ECDSA_P256, &[4; 33])).is_err());
    }
}
