//! Describes handshake failures with the messages of Go's TLS library. Operators search for those messages, because
//! they appear in etcd's log.

use std::fmt::Write;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::{ServerName, UnixTime};
use rustls::{
    AlertDescription, CertificateError, Error as RustlsError, InvalidMessage, OtherError,
    PeerIncompatible,
};
use time::OffsetDateTime;

use crate::hello::ClientOffer;
use crate::x509::rejection::Rejection;

/// First bytes of requests that browsers, curl and HTTP libraries send without TLS.
const METHODS: [&[u8]; 8] =
    [b"GET ", b"HEAD ", b"POST ", b"PUT ", b"DELETE ", b"OPTIONS ", b"PATCH ", b"CONNECT "];
/// The first bytes of an HTTP/2 connection, which gRPC uses.
const HTTP2: &[u8] = b"PRI * HTTP/2";
/// A TLS connection begins with one of these record types: a handshake message or an alert.
const FIRST_RECORDS: [u8; 2] = [22, 21];

/// The protocol of a client that does not use TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlaintextProtocol {
    /// HTTP/1.
    Http1,
    /// HTTP/2, like gRPC.
    Http2,
    /// Another protocol.
    Unknown,
}

impl PlaintextProtocol {
    /// Recognizes the protocol by the first bytes of a connection. None for TLS.
    pub fn detect(first: &[u8]) -> Option<Self> {
        let kind = first.first()?;
        if FIRST_RECORDS.contains(kind) {
            return None;
        }
        let is_http1 = METHODS.iter().any(|method| first.starts_with(method));
        Some(match is_http1 {
            true => Self::Http1,
            false if first.starts_with(HTTP2) => Self::Http2,
            false => Self::Unknown,
        })
    }
}

/// Describes why the server rejected a handshake. `first` contains the first bytes that the client sent.
pub fn describe_rejection(error: &RustlsError, first: &[u8]) -> String {
    const NO_TLS: &str = "tls: first record does not look like a TLS handshake";
    match PlaintextProtocol::detect(first) {
        Some(PlaintextProtocol::Http1) => {
            return format!("{NO_TLS}: the client sent an HTTP request without TLS");
        }
        Some(PlaintextProtocol::Http2) => {
            return format!("{NO_TLS}: the client speaks gRPC or HTTP/2 without TLS");
        }
        Some(PlaintextProtocol::Unknown) => return NO_TLS.to_owned(),
        None => {}
    }
    let Some(offer) = ClientOffer::parse(first) else { return describe_error(error) };
    match error {
        RustlsError::NoApplicationProtocol => {
            format!(
                "tls: client requested unsupported application protocols ({:?})",
                offer.protocols
            )
        }
        RustlsError::PeerIncompatible(problem) => describe_incompatibility(problem, &offer),
        other => describe_error(other),
    }
}

/// Describes why the client's offer is incompatible with the server. An offer of only outdated TLS versions is detected
/// separately, because rustls checks the extensions first and would report a missing extension instead.
fn describe_incompatibility(problem: &PeerIncompatible, offer: &ClientOffer) -> String {
    use PeerIncompatible as P;
    const TLS_1_2: u16 = 0x0303;
    let is_old = offer.versions.iter().all(|version| *version < TLS_1_2);
    match problem {
        P::Tls12NotOffered
        | P::Tls12NotOfferedOrEnabled
        | P::SupportedVersionsExtensionRequired => {
            format!("tls: client offered only unsupported versions: {}", hex(&offer.versions))
        }
        _ if is_old => {
            format!("tls: client offered only unsupported versions: {}", hex(&offer.versions))
        }
        P::NoCipherSuitesInCommon | P::NoKxGroupsInCommon | P::NamedGroupsExtensionRequired => {
            let suites = hex(&offer.suites);
            format!(
                "tls: no cipher suite supported by both client and server; client offered: {suites}"
            )
        }
        P::NoSignatureSchemesInCommon | P::SignatureAlgorithmsExtensionRequired => {
            "tls: peer doesn't support any of the certificate's signature algorithms".to_owned()
        }
        other => format!("tls: {}", RustlsError::PeerIncompatible(other.clone())),
    }
}

/// Formats a list of numbers in hexadecimal, as Go prints it.
fn hex(numbers: &[u16]) -> String {
    let numbers: Vec<String> = numbers.iter().map(|number| format!("{number:x}")).collect();
    format!("[{}]", numbers.join(" "))
}

/// A placeholder host name that identifies errors created by [`bad_certificate`]. No real host has this name.
const CUSTOM_REASON_MARKER: &str = "reason.invalid";

/// Rejects a certificate with a custom reason, and with the "bad certificate" alert that Go sends. rustls derives the
/// alert from the error. `NotValidForNameContext` is the only error that maps to this alert and can carry text.
pub(crate) fn bad_certificate(reason: String) -> RustlsError {
    let expected =
        ServerName::try_from(CUSTOM_REASON_MARKER).expect("the marker is a valid server name");
    CertificateError::NotValidForNameContext { expected, presented: vec![reason] }.into()
}

/// Converts a chain rejection at time `now` to a rustls error. rustls derives the TLS alert from that error.
pub(crate) fn to_rustls_error(reason: Rejection, now: UnixTime) -> RustlsError {
    let time_of = |seconds: i64| {
        UnixTime::since_unix_epoch(Duration::from_secs(seconds.try_into().unwrap_or(0)))
    };
    RustlsError::InvalidCertificate(match reason {
        Rejection::Expired { not_after } => {
            CertificateError::ExpiredContext { time: now, not_after: time_of(not_after) }
        }
        Rejection::NotYetValid { not_before } => {
            CertificateError::NotValidYetContext { time: now, not_before: time_of(not_before) }
        }
        Rejection::UnknownAuthority => CertificateError::UnknownIssuer,
        Rejection::IncompatibleUsage => CertificateError::InvalidPurpose,
        Rejection::BadSignature => CertificateError::BadSignature,
        Rejection::Malformed => CertificateError::BadEncoding,
        Rejection::InvalidPolicies => return bad_certificate(reason.to_string()),
        other => CertificateError::Other(OtherError(Arc::new(other))),
    })
}

/// Builds the error for a server certificate that is not valid for the expected name. The names are formatted as rustls
/// formats them.
pub(crate) fn wrong_host(
    expected: &ServerName<'_>,
    names: &[String],
    addresses: &[IpAddr],
) -> RustlsError {
    let names = names.iter().map(|name| format!("DnsName({name:?})"));
    let addresses = addresses.iter().map(|address| format!("IpAddress({address})"));
    let presented = names.chain(addresses).collect();
    CertificateError::NotValidForNameContext { expected: expected.to_owned(), presented }.into()
}

/// Describes why a handshake failed, on either the client or the server side.
pub fn describe_error(error: &RustlsError) -> String {
    match error {
        RustlsError::InvalidCertificate(CertificateError::NotValidForNameContext {
            expected,
            presented,
        }) if expected.to_str() == CUSTOM_REASON_MARKER => presented.concat(),
        RustlsError::NoCertificatesPresented => {
            "tls: client didn't provide a certificate".to_owned()
        }
        RustlsError::InvalidCertificate(CertificateError::Other(OtherError(reason))) => {
            match reason.downcast_ref::<Rejection>() {
                Some(reason) => format!("tls: failed to verify certificate: {reason}"),
                None => reason.to_string(),
            }
        }
        RustlsError::InvalidCertificate(problem) => {
            format!("tls: failed to verify certificate: {}", describe_certificate_error(problem))
        }
        RustlsError::AlertReceived(alert) => {
            format!("remote error: tls: {}", describe_alert(*alert))
        }
        RustlsError::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "tls: first record does not look like a TLS handshake".to_owned()
        }
        RustlsError::DecryptError => "local error: tls: bad record MAC".to_owned(),
        other => format!("tls: {other}"),
    }
}

fn describe_certificate_error(problem: &CertificateError) -> String {
    const NOT_VALID_NOW: &str = "x509: certificate has expired or is not yet valid";
    match problem {
        CertificateError::ExpiredContext { time, not_after } => {
            format!(
                "{NOT_VALID_NOW}: current time {} is after {}",
                format_rfc3339(*time),
                format_rfc3339(*not_after)
            )
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            format!(
                "{NOT_VALID_NOW}: current time {} is before {}",
                format_rfc3339(*time),
                format_rfc3339(*not_before)
            )
        }
        CertificateError::Expired | CertificateError::NotValidYet => NOT_VALID_NOW.to_owned(),
        CertificateError::UnknownIssuer => {
            "x509: certificate signed by unknown authority".to_owned()
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "x509: certificate specifies an incompatible key usage".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let expected_name = expected.to_str();
            let names = format_names(presented);
            match names.is_empty() {
                true => format!(
                    "x509: certificate is not valid for any names, but wanted to match {expected_name}"
                ),
                false => format!("x509: certificate is valid for {names}, not {expected_name}"),
            }
        }
        CertificateError::NotValidForName => {
            "x509: certificate is not valid for the name of the server".to_owned()
        }
        CertificateError::BadEncoding => "x509: malformed certificate".to_owned(),
        other => other.to_string(),
    }
}

/// Formats a certificate's names as a comma-separated list. The input has the form `DnsName("a")` or
/// `IpAddress(127.0.0.1)`.
fn format_names(presented: &[String]) -> String {
    let mut text = String::new();
    for name in presented {
        let inner = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
        let name = inner.unwrap_or(name).trim_matches('"');
        let comma = if text.is_empty() { "" } else { ", " };
        let _ = write!(text, "{comma}{name}");
    }
    text
}

/// Formats a time as RFC 3339, in UTC.
pub(crate) fn format_rfc3339(time: UnixTime) -> String {
    let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    let Ok(at) = OffsetDateTime::from_unix_timestamp(seconds) else { return seconds.to_string() };
    let year = at.year();
    let month = u8::from(at.month());
    let day = at.day();
    let (hour, minute, second) = at.to_hms();
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

/// Returns Go's message for a TLS alert received from the remote side.
fn describe_alert(alert: AlertDescription) -> String {
    use AlertDescription as A;
    let message = match alert {
        A::CloseNotify => "close notify",
        A::UnexpectedMessage => "unexpected message",
        A::BadRecordMac => "bad record MAC",
        A::DecryptionFailed => "decryption failed",
        A::RecordOverflow => "record overflow",
        A::DecompressionFailure => "decompression failure",
        A::HandshakeFailure => "handshake failure",
        A::BadCertificate => "bad certificate",
        A::UnsupportedCertificate => "unsupported certificate",
        A::CertificateRevoked => "revoked certificate",
        A::CertificateExpired => "expired certificate",
        A::CertificateUnknown => "unknown certificate",
        A::IllegalParameter => "illegal parameter",
        A::UnknownCA => "unknown certificate authority",
        A::AccessDenied => "access denied",
        A::DecodeError => "error decoding message",
        A::DecryptError => "error decrypting message",
        A::ProtocolVersion => "protocol version not supported",
        A::InsufficientSecurity => "insufficient security level",
        A::InternalError => "internal error",
        A::InappropriateFallback => "inappropriate fallback",
        A::UserCanceled => "user canceled",
        A::MissingExtension => "missing extension",
        A::UnsupportedExtension => "unsupported extension",
        A::UnrecognisedName => "unrecognized name",
        A::CertificateRequired => "certificate required",
        A::NoApplicationProtocol => "no application protocol",
        other => return format!("alert({})", u8::from(other)),
    };
    message.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_protocols_are_detected() {
        for (first, is) in [
            (&b"GET / HTTP/1.1\r\n"[..], Some(PlaintextProtocol::Http1)),
            (b"DELETE /v3", Some(PlaintextProtocol::Http1)),
            (b"PRI * HTTP/2.0\r\n", Some(PlaintextProtocol::Http2)),
            (b"\0\x01", Some(PlaintextProtocol::Unknown)),
            (b"\x16\x03\x01", None),
            (b"", None),
        ] {
            assert_eq!(PlaintextProtocol::detect(first), is, "{first:?}");
        }
    }

    #[test]
    fn certificate_errors_use_go_wording() {
        let at = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        let expired = CertificateError::ExpiredContext {
            time: at(1_700_000_000),
            not_after: at(951_782_400),
        };
        let other_name = CertificateError::NotValidForNameContext {
            expected: "c".try_into().expect("the server name is valid"),
            presented: vec!["DnsName(\"a\")".to_owned(), "IpAddress(127.0.0.1)".to_owned()],
        };
        for (error, message) in [
            (
                RustlsError::InvalidCertificate(expired),
                "tls: failed to verify certificate: x509: certificate has expired or is not yet valid: \
                 current time 2023-11-14T22:13:20Z is after 2000-02-29T00:00:00Z",
            ),
            (
                RustlsError::InvalidCertificate(other_name),
                "tls: failed to verify certificate: x509: certificate is valid for a, 127.0.0.1, not c",
            ),
            (
                RustlsError::AlertReceived(AlertDescription::BadCertificate),
                "remote error: tls: bad certificate",
            ),
            (
                RustlsError::AlertReceived(AlertDescription::Unknown(99)),
                "remote error: tls: alert(99)",
            ),
        ] {
            assert_eq!(describe_error(&error), message);
        }
    }
}
