//! Checks that a trusted CA has signed the certificate of a client or of a server.
//!
//! ```text
//! leaf ──> in the CA file itself? ──yes──────────────────────────────────┐
//!            └─no──> search for issuers: signature, time, path length ──> whole chain: policies, usages,
//!                                                                                     name constraints
//! ```
//! The rules are those of Go, and therefore of etcd, except for [`OnlyInGo`]. The
//! search is depth-first, tries trusted CAs before the CAs sent in the handshake, and ends with the first valid chain.
//! Host names are not compared here.

use rustls::pki_types::{CertificateDer, UnixTime};

use crate::roots::Roots;
use crate::x509::certificate::Certificate;
use crate::x509::key::Algorithms;
use crate::x509::rejection::{OnlyInGo, Rejection};
use crate::x509::{constraints, extensions, policies};

/// Maximum number of issuers that one verification may try before it rejects the chain, as in Go. This also bounds the
/// recursion.
pub(crate) const SIGNATURE_CHECKS_MAX: usize = 100;
/// Maximum number of certificates in a handshake. A longer list is rejected before any of them is parsed.
pub(crate) const CERTIFICATES_MAX: usize = 128;

/// The side of the connection that presents the certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Client,
    Server,
}

impl Purpose {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Client => "clientAuth",
            Self::Server => "serverAuth",
        }
    }

    pub(crate) fn is_allowed(self, certificate: &Certificate<'_>) -> bool {
        certificate.extensions.allows_usage(match self {
            Self::Client => extensions::CLIENT_AUTH,
            Self::Server => extensions::SERVER_AUTH,
        })
    }
}

/// Converts to seconds since the Unix epoch, the unit used for certificate dates.
pub(crate) fn seconds(time: UnixTime) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}

pub(crate) fn verify(
    roots: &Roots,
    leaf_der: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    purpose: Purpose,
    algorithms: Algorithms<'_>,
    now: UnixTime,
) -> Result<(), Rejection> {
    let count = 1 + intermediates.len();
    if count > CERTIFICATES_MAX {
        let reason = OnlyInGo::TooManyCertificates { count, limit: CERTIFICATES_MAX };
        return Err(Rejection::OnlyInGo(reason));
    }
    let leaf = parse_sent(leaf_der)?;
    let mut sent = Vec::new();
    let mut unusable = None;
    for (position, der) in intermediates.iter().enumerate() {
        if !intermediates[..position].contains(der) {
            match parse_sent(der) {
                Ok(certificate) => sent.push(certificate),
                // Unlike in Go, an unusable intermediate certificate causes an error only if the remaining certificates
                // form no valid chain.
                Err(reason) => unusable = unusable.or(Some(reason)),
            }
        }
    }
    let now = seconds(now);
    leaf.check_critical()?;
    leaf.fields.check_time(now)?;
    leaf.key.check_supported()?;
    let mut search = Search {
        roots,
        sent: &sent,
        purpose,
        algorithms,
        now,
        signature_checks_left: SIGNATURE_CHECKS_MAX,
        comparisons_left: constraints::COMPARISONS_MAX,
    };
    if roots.contains(leaf_der) {
        return search.check_chain(&[&leaf]);
    }
    search.extend(&[&leaf]).map_err(|reason| unusable.unwrap_or(reason))
}

/// Parses a certificate sent in the handshake. Rejects a key so large that verification would be slow.
fn parse_sent(der: &[u8]) -> Result<Certificate<'_>, Rejection> {
    let certificate = Certificate::parse(der)?;
    if certificate.key.is_oversized() {
        certificate.key.check_supported()?;
    }
    Ok(certificate)
}

/// The state of one verification. Each chain begins with the leaf.
struct Search<'a> {
    roots: &'a Roots,
    sent: &'a [Certificate<'a>],
    purpose: Purpose,
    algorithms: Algorithms<'a>,
    now: i64,
    signature_checks_left: usize,
    comparisons_left: usize,
}

impl Search<'_> {
    /// Tries to extend `chain` with issuers until it reaches a trusted CA and is valid. On failure, returns the most
    /// specific rejection.
    fn extend(&mut self, chain: &[&Certificate<'_>]) -> Result<(), Rejection> {
        let last = chain[chain.len() - 1];
        let trusted: Vec<_> = self.roots.with_subject(last.fields.issuer).collect();
        let roots = candidates(&trusted, last).map(|issuer| (issuer, true));
        let intermediates = candidates(self.sent, last).map(|issuer| (issuer, false));
        let mut reason = Rejection::UnknownAuthority;
        for (issuer, is_root) in roots.chain(intermediates) {
            let remaining = self.signature_checks_left.checked_sub(1);
            self.signature_checks_left = remaining.ok_or(Rejection::TooManySignatureChecks)?;
            let extended = [chain, &[issuer]].concat();
            let result = self.check_issuer(chain, issuer, is_root).and_then(|()| match is_root {
                true => self.check_chain(&extended),
                false => self.extend(&extended),
            });
            match result {
                Ok(()) => return Ok(()),
                Err(other) if specificity(other) > specificity(reason) => reason = other,
                Err(_) => {}
            }
        }
        Err(reason)
    }

    /// Checks that `issuer` has signed the last certificate of the chain, and that `issuer` is allowed to sign
    /// certificates.
    fn check_issuer(
        &self,
        chain: &[&Certificate<'_>],
        issuer: &Certificate<'_>,
        is_root: bool,
    ) -> Result<(), Rejection> {
        // Unlike in Go, a self-signed certificate that was renewed with the same key is accepted while the old
        // certificate is still trusted.
        let is_renewal = is_root && chain.len() == 1;
        if !is_renewal && is_repeated(chain, issuer) {
            return Err(Rejection::UnknownAuthority);
        }
        match is_root {
            true if !issuer.may_be_root() => return Err(Rejection::UnknownAuthority),
            false if !issuer.is_authority() => return Err(Rejection::NotAuthorizedToSign),
            _ => {}
        }
        chain[chain.len() - 1].check_signature(&issuer.key, self.algorithms)?;
        issuer.check_critical()?;
        issuer.fields.check_time(self.now)?;
        let intermediates = chain.len() as u64 - 1;
        if issuer.extensions.path_length.is_some_and(|max| intermediates > max) {
            return Err(Rejection::TooManyIntermediates);
        }
        Ok(())
    }

    /// Checks the rules that apply to a complete chain, whose last certificate is trusted.
    fn check_chain(&mut self, chain: &[&Certificate<'_>]) -> Result<(), Rejection> {
        if !policies::are_valid(&chain[..chain.len() - 1]) {
            return Err(Rejection::InvalidPolicies);
        }
        if !chain.iter().all(|certificate| self.purpose.is_allowed(certificate)) {
            return Err(Rejection::IncompatibleUsage);
        }
        constraints::check(chain, &mut self.comparisons_left)
    }
}

/// Returns the certificates whose subject matches the issuer of `issued`. Key identifiers are used only to sort the
/// result, not to filter it.
fn candidates<'a, 'b>(
    pool: &'a [Certificate<'b>],
    issued: &Certificate<'_>,
) -> std::vec::IntoIter<&'a Certificate<'b>> {
    let authority_key_id = issued.extensions.authority_key_id;
    let mut matching: Vec<_> =
        pool.iter().filter(|candidate| candidate.fields.subject == issued.fields.issuer).collect();
    matching.sort_by_key(|candidate| match candidate.extensions.subject_key_id {
        id if id == authority_key_id => 0,
        id if id.is_empty() || authority_key_id.is_empty() => 1,
        _ => 2,
    });
    matching.into_iter()
}

/// Whether the chain already contains a certificate with the same subject, key and alternative names as `issuer`.
/// Without this check, CAs that have signed each other would form a loop. As in Go, the result is false as soon as a
/// certificate matches in subject and key, and exactly one of the two certificates has no alternative names.
fn is_repeated(chain: &[&Certificate<'_>], issuer: &Certificate<'_>) -> bool {
    let names = issuer.extensions.names.encoded;
    chain
        .iter()
        .filter(|earlier| earlier.fields.subject == issuer.fields.subject)
        .filter(|earlier| earlier.fields.key_info == issuer.fields.key_info)
        .map(|earlier| earlier.extensions.names.encoded)
        .find(|earlier| *earlier == names || earlier.is_empty() || names.is_empty())
        == Some(names)
}

/// Ranks a rejection by how much it says about the chain that the sender intended. A bad signature ranks low, because
/// the tried issuer may just be a different CA with the same name.
const fn specificity(reason: Rejection) -> u8 {
    match reason {
        Rejection::UnknownAuthority => 0,
        Rejection::BadSignature => 1,
        Rejection::NotAuthorizedToSign => 2,
        Rejection::OnlyInGo(_) => 3,
        _ => 4,
    }
}
