//! Tracks the expiry of the local certificate, its CAs, and callers' certificates.
//!
//! Names come from other parties' certificates, and end up in logs, metrics and the console. They are therefore
//! truncated, contain no quotes, commas, markup or control characters, and are limited in number.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use time::OffsetDateTime;

use crate::x509::certificate::Fields;
use crate::x509::name;
use crate::{Identity, go_errors};

/// Number of seconds in a day.
pub(crate) const DAY: i64 = 86_400;
/// Warnings begin this many seconds before an expiry. Tools that renew certificates usually do so 30 days before it.
const WARNING_PERIOD: i64 = 28 * DAY;
/// A certificate with at most this lifetime is assumed to be renewed automatically. Expiry warnings for such a
/// certificate begin in the last quarter of its lifetime.
const SHORT_LIFETIME: i64 = 3 * DAY;
/// Names are truncated to this many characters.
const NAME_MAX: usize = 64;
/// Maximum number of caller certificates that are tracked. At this limit, the certificate that expires last is evicted.
const CALLERS_MAX: usize = 256;
/// Maximum number of CAs, and maximum number of callers, in a report. The certificates that expire last are omitted.
const REPORTED_MAX: usize = 16;

/// The expiry of one certificate. Ordered by time, earliest first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry {
    /// Seconds since 1970.
    pub time: i64,
    /// The certificate's common name. The fallbacks are, in order: the first host name, the organizational unit, the
    /// organization and the serial number.
    pub name: String,
    /// The certificate's total lifetime in seconds.
    lifetime: i64,
}

/// The certificate status of a TLS server or client.
#[derive(Debug, Default)]
pub struct Report {
    /// The first certificate to expire in the local chain.
    pub own: Option<Expiry>,
    /// The CAs in the CA file.
    pub authorities: Vec<Expiry>,
    /// Whether there is a CA file in which no certificate is valid now.
    pub lacks_valid_authority: bool,
    /// The callers whose certificates expire soon, or have expired within the last day.
    pub callers: Vec<Expiry>,
    /// Whether a changed file was rejected.
    pub has_refused_files: bool,
}

impl Expiry {
    /// None if the certificate does not parse.
    pub fn from_der(certificate: &CertificateDer<'_>) -> Option<Self> {
        let fields = Fields::parse(certificate).ok()?;
        let values = |attribute| name::values(fields.subject, attribute).unwrap_or_default();
        let hosts = Identity::from_der(certificate).unwrap_or_default().dns_names;
        let mut names = values(name::COMMON_NAME)
            .pop()
            .into_iter()
            .chain(hosts)
            .chain(values(name::ORGANIZATIONAL_UNIT))
            .chain(values(name::ORGANIZATION));
        let name = names.find(|name| !name.is_empty()).unwrap_or_else(|| {
            let bytes: Vec<_> = fields.serial.iter().map(|byte| format!("{byte:02x}")).collect();
            bytes.join(":")
        });
        let is_plain = |letter: char| letter.is_alphanumeric() || " .:@/_-*+()".contains(letter);
        let name = name.chars().map(|letter| if is_plain(letter) { letter } else { '?' });
        let lifetime = fields.not_after - fields.not_before;
        Some(Self { time: fields.not_after, name: name.take(NAME_MAX).collect(), lifetime })
    }

    /// Seconds until the expiry; negative after it.
    pub fn left(&self) -> i64 {
        self.time - OffsetDateTime::now_utc().unix_timestamp()
    }

    /// Whether the expiry is close enough to warn about.
    pub fn is_near(&self) -> bool {
        self.left()
            < if self.lifetime <= SHORT_LIFETIME { self.lifetime / 4 } else { WARNING_PERIOD }
    }

    /// Returns the expiry time in RFC 3339 format, in UTC.
    pub fn date(&self) -> String {
        let seconds = u64::try_from(self.time).unwrap_or(0);
        go_errors::format_rfc3339(UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
    }
}

/// Selects the earliest expiries for a report, at most one per name.
pub(crate) fn earliest<'a>(expiries: impl Iterator<Item = &'a Expiry>) -> Vec<Expiry> {
    let mut expiries = expiries.collect::<Vec<_>>();
    let mut chosen = Vec::<Expiry>::new();
    expiries.sort();
    for expiry in expiries {
        if chosen.len() < REPORTED_MAX && chosen.iter().all(|other| other.name != expiry.name) {
            chosen.push(expiry.clone());
        }
    }
    chosen
}

/// A guard that a connection holds while it is open. It marks the caller's certificate as still in use.
#[derive(Debug, Clone, Default)]
pub struct Presence(Arc<()>);

/// The certificates of callers: for each name, the certificate that was accepted last, and any certificate that an open
/// connection from another address still uses. A connection can last for months, so certificates that expire far in the
/// future are tracked too.
#[derive(Debug, Default)]
pub(crate) struct CallerCertificates(Vec<Caller>);

#[derive(Debug)]
struct Caller {
    expiry: Expiry,
    address: Option<IpAddr>,
    presence: Presence,
    /// Whether `address` is the most recent address that presented a certificate with this name.
    is_last: bool,
}

impl Caller {
    fn is_relevant(&self) -> bool {
        self.is_last || Arc::strong_count(&self.presence.0) > 1
    }
}

impl CallerCertificates {
    pub(crate) fn insert(&mut self, expiry: Expiry, address: Option<IpAddr>) -> Presence {
        let is_same = |entry: &Caller| entry.address == address && entry.expiry.name == expiry.name;
        let before = self.0.iter().position(is_same).map(|at| self.0.swap_remove(at));
        let presence = before.map(|entry| entry.presence).unwrap_or_default();
        self.0.retain_mut(|entry| {
            entry.is_last &= entry.expiry.name != expiry.name;
            entry.is_relevant()
        });
        // A short-lived certificate is often made for one job, and is meant to expire.
        if expiry.lifetime > SHORT_LIFETIME || expiry.is_near() {
            self.0.push(Caller { expiry, address, presence: presence.clone(), is_last: true });
        }
        if self.0.len() > CALLERS_MAX {
            self.0.sort_by_key(|entry| entry.expiry.time);
            self.0.pop();
        }
        presence
    }

    pub(crate) fn near_expiry(&mut self) -> Vec<Expiry> {
        self.0.retain(|entry| entry.is_relevant() && entry.expiry.left() > -DAY);
        earliest(self.0.iter().map(|entry| &entry.expiry).filter(|expiry| expiry.is_near()))
    }
}
