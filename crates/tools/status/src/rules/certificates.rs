//! Rules about expiring certificates and renewals that have not been deployed.

use std::collections::BTreeSet;

use super::facts::{Facts, names};
use crate::cluster::Member;
use crate::probe::{Probe, is_secure};
use crate::report::Severity::{Critical, Note, Warning};
use crate::report::{Condition, Finding};
use crate::text::{date, printable};

const DAY: i64 = 86_400;
/// How many seconds before its expiry a certificate is reported. Matches the `EtcdCertificateExpires` alert.
const NOTICE: i64 = 14 * DAY;
/// Maximum number of certificates read per member. A member exports fewer than this.
const CERTIFICATES_MAX: usize = 100;
const INSTALL: &str =
    "Install the current files on its machine; with etchedutl cluster, run its install.sh again.";

// Without the `CLUSTER_DIR` placeholder, these commands would use the default cluster directory in the current
// working directory, which may belong to another cluster.
const RENEW: &str = "etchedutl cluster renew --dir CLUSTER_DIR";
const LIST: &str = "etchedutl cluster list --dir CLUSTER_DIR";

/// A certificate that a member uses. `kind` and `name` are empty for the member's own certificates.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Certificate<'p> {
    expiry: i64,
    port: &'p str,
    kind: &'p str,
    name: &'p str,
}

/// Returns the member's certificates. etcd exports no certificate metrics, so its certificate is taken from the TLS
/// handshake.
fn certificates(probe: &Probe) -> BTreeSet<Certificate<'_>> {
    let samples =
        probe.positive("etched_certificate_expiry_timestamp_seconds").take(CERTIFICATES_MAX);
    let exported = samples.map(|sample| {
        let [port, kind, name] = ["port", "kind", "name"].map(|label| sample.label(label));
        Certificate { expiry: sample.value as i64, port, kind, name }
    });
    let presented = probe.certificate.iter().filter(|_| !probe.is_etched());
    exported
        .chain(presented.map(|presented| Certificate {
            expiry: presented.time,
            port: "client",
            kind: "",
            name: "",
        }))
        .collect()
}

/// Returns the earliest expiry time among a member's own certificates and its CAs.
pub(super) fn next_expiry(probe: &Probe) -> Option<i64> {
    certificates(probe)
        .iter()
        .find(|certificate| matches!(certificate.kind, "" | "ca"))
        .map(|certificate| certificate.expiry)
}

pub(super) fn findings(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut reported = BTreeSet::new();
    for member in facts.cluster.responding() {
        for failed in member.probe.positive("etched_certificate_reload_failed") {
            let predicate = format!(
                "cannot load a changed TLS file for its {} port",
                printable(failed.label("port"))
            );
            findings.push(
                Finding::for_member(Condition::CertificateRefused, member, &predicate)
                    .evidence("It still uses the previous contents.")
                    .advise("The member's log gives the reason. Correct the file before the member restarts.", facts.log_command(Some(member))),
            );
        }
        let older = || {
            ["client", "peer"].into_iter().find_map(|port| older_certificate(facts, member, port))
        };
        findings.extend(other_authorities(facts, member).or_else(older));
        for certificate in certificates(&member.probe)
            .into_iter()
            .filter(|certificate| certificate.expiry < facts.cluster.now + NOTICE)
        {
            // Report each CA and client certificate only once, because all members report the same ones.
            let finding = expires(facts, member, certificate);
            if certificate.kind.is_empty()
                || reported.insert((certificate.name, certificate.expiry, finding.severity))
            {
                findings.push(finding);
            }
        }
    }
    findings
}

fn expires(facts: &Facts<'_>, member: &Member, certificate: Certificate<'_>) -> Finding {
    let Certificate { expiry, port, kind, name } = certificate;
    let port = printable(port);
    let name = printable(name);
    let now = facts.cluster.now;
    let subject = match kind {
        "" => format!("The certificate for the {port} port of member {}", member.title()),
        "ca" => format!("The certificate of the CA \"{name}\""),
        _ => format!("The certificate of the {port} \"{name}\""),
    };
    // A certificate that is valid for only a few hours is renewed automatically. If the member does not say whether it
    // is due, only the TLS handshake reveals a lifetime.
    let mut samples = member.scrape().into_iter().flat_map(|scrape| &scrape.samples);
    let is_short_lived = match samples.find(|sample| {
        sample.name == "etched_certificate_expires_soon" && sample.label("port") == port
    }) {
        Some(is_due) => is_due.value == 0.0,
        None => member.probe.certificate.as_ref().is_some_and(|presented| {
            !presented.is_near()
                && presented.time < now + NOTICE
                && expiry - now > (presented.time - now) / 2
        }),
    };
    let is_used = uses_tls(facts, member, &port);
    let mut invalid = member.probe.positive("etched_certificate_authorities_invalid");
    let severity = match kind {
        "" if expiry < now && is_used => Critical,
        "ca" if expiry < now && is_used && invalid.any(|sample| sample.label("port") == port) => {
            Critical
        }
        "" if expiry >= now && is_short_lived => Note,
        _ => Warning,
    };
    let verb = if expiry < now { "has expired" } else { "expires" };
    let command = if kind == "ca" { "etchedutl cluster change-ca --help" } else { RENEW };
    let evidence = match is_used {
        true => format!(
            "It is in use at the {port} port of {}. New connections fail after that time.",
            member.name()
        ),
        false => format!(
            "It is configured for the {port} port of {}, but no advertised {port} URL uses TLS.",
            member.name()
        ),
    };
    Finding::new(Condition::CertificateExpires, format!("{subject} {verb} on {}.", date(expiry)))
        .severity(severity)
        .at(member)
        .evidence(evidence)
        .advise("Renew it with the tool that issued it, and install the new file.", command)
}

/// Whether a URL makes the member use its certificate for `port`, or the URLs are unknown. A member also presents its
/// peer certificate at the URLs of the other members.
fn uses_tls(facts: &Facts<'_>, member: &Member, port: &str) -> bool {
    let is_secure = |url: &String| is_secure(url);
    !facts.cluster.is_listed
        || match port {
            "peer" => facts
                .cluster
                .members
                .iter()
                .flat_map(|other| &other.listed.peer_urls)
                .any(is_secure),
            _ => member.probe.is_secure() || member.listed.client_urls.iter().any(is_secure),
        }
}

/// Reports a member whose certificate is older than those of other members. The finding is a warning only if most
/// certificates were renewed together, because a member that was added later also has a newer certificate.
fn older_certificate(facts: &Facts<'_>, member: &Member, port: &str) -> Option<Finding> {
    /// Maximum difference in seconds between the expiry times of certificates issued by one command.
    const SAME_COMMAND: i64 = 2;
    let expiry = |member: &Member| {
        Some(
            certificates(&member.probe)
                .iter()
                .find(|certificate| certificate.kind.is_empty() && certificate.port == port)?
                .expiry,
        )
    };
    let member_expiry = expiry(member)?;
    let newest = facts.cluster.responding().filter_map(expiry).max()?;
    let gap = newest.saturating_sub(member_expiry);
    let since = newest - if gap > DAY { DAY } else { SAME_COMMAND };
    let renewed: Vec<_> =
        facts.cluster.responding().filter(|other| expiry(other) >= Some(since)).collect();
    let is_majority = 2 * renewed.len() > facts.cluster.members.len();
    let severity = if is_majority && gap > DAY { Warning } else { Note };
    (gap > SAME_COMMAND && (is_majority || gap > DAY) && newest > facts.cluster.now + NOTICE).then(
        || {
            Finding::for_member(
                Condition::RenewalMissing,
                member,
                &format!("has an older {port} certificate than {}", names(&renewed)),
            )
            .severity(severity)
            .evidence(format!(
                "The certificate is valid until {}; the newest one is valid until {}.",
                date(member_expiry),
                date(newest)
            ))
            .advise(INSTALL, LIST)
        },
    )
}

fn authorities(member: &Member) -> Vec<Certificate<'_>> {
    certificates(&member.probe).into_iter().filter(|certificate| certificate.kind == "ca").collect()
}

fn other_authorities(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    let member_cas = Some(authorities(member)).filter(|member_cas| !member_cas.is_empty())?;
    let others = || {
        facts
            .cluster
            .responding()
            .map(authorities)
            .filter(|cas| !cas.is_empty() && *cas != member_cas)
    };
    let majority_cas = others().find(|candidate| {
        2 * others().filter(|cas| cas == candidate).count() > facts.cluster.members.len()
    })?;
    let describe = |all: &[Certificate<'_>], excluded: &[Certificate<'_>]| {
        let first = all.iter().find(|certificate| !excluded.contains(certificate))?;
        Some(format!("\"{}\", which is valid until {}.", printable(first.name), date(first.expiry)))
    };
    let missing = describe(&majority_cas, &member_cas).map(|ca| format!("It lacks {ca}"));
    let evidence = missing
        .or_else(|| Some(format!("It also trusts {}", describe(&member_cas, &majority_cas)?)))?;
    Some(
        Finding::for_member(
            Condition::RenewalMissing,
            member,
            "trusts different CAs than most members",
        )
        .evidence(evidence)
        .advise(
            "Install the current files on all members before the next step of the CA rotation.",
            LIST,
        ),
    )
}
