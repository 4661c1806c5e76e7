//! Why a certificate or a chain is rejected. The texts are Go's where Go has the same error.

/// The error for an encoding that Go's parser rejects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Malformed;

/// The reason for a rejection. Times are seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("x509: malformed certificate")]
    Malformed,
    #[error("x509: malformed subject or issuer")]
    MalformedName,
    #[error("x509: malformed public key")]
    MalformedKey,
    #[error("x509: malformed or duplicate extension")]
    MalformedExtension,
    #[error("x509: unhandled critical extension")]
    UnhandledCriticalExtension,
    #[error("x509: certificate is not yet valid")]
    NotYetValid { not_before: i64 },
    #[error("x509: certificate has expired")]
    Expired { not_after: i64 },
    #[error("x509: certificate signed by unknown authority")]
    UnknownAuthority,
    #[error("x509: invalid signature")]
    BadSignature,
    #[error("x509: cannot verify signature: insecure or unimplemented algorithm")]
    UnsupportedSignature,
    #[error("x509: unsupported type of public key")]
    UnknownKey,
    #[error("x509: certificate is not authorized to sign other certificates")]
    NotAuthorizedToSign,
    #[error("x509: too many intermediates for path length constraint")]
    TooManyIntermediates,
    #[error("x509: certificate specifies an incompatible key usage")]
    IncompatibleUsage,
    #[error("x509: no valid chains built: invalid policies")]
    InvalidPolicies,
    #[error("x509: a root or intermediate certificate is not authorized to sign for this name")]
    NameNotAuthorized,
    #[error("x509: signature check attempts limit reached while verifying certificate chain")]
    TooManySignatureChecks,
    #[error("x509: {0}")]
    OnlyInGo(OnlyInGo),
}

/// Certificate properties that Go accepts but etched deliberately rejects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OnlyInGo {
    #[error("the RSA key has {bits} bits, and needs 2048 to 8192")]
    RsaSize { bits: usize },
    #[error("the curve P-224 is not supported")]
    P224,
    #[error("an IPv4-mapped IPv6 address is not allowed under constraints on addresses")]
    MappedAddress,
    #[error("too many comparisons of names with name constraints")]
    TooManyComparisons,
    #[error("the chain has {count} certificates, and the limit is {limit}")]
    TooManyCertificates { count: usize, limit: usize },
}

impl From<Malformed> for Rejection {
    fn from(_: Malformed) -> Self {
        Self::Malformed
    }
}

/// Fails unless the condition holds.
pub(super) const fn require(condition: bool) -> Result<(), Malformed> {
    if condition { Ok(()) } else { Err(Malformed) }
}
