//! Detects a client CA that also issues certificates which the peer port would accept.

use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;

use crate::TlsInfo;
use crate::roots::trusted_certificates;

/// Returns the subject of a client CA that the peer port also trusts, or that a peer CA has issued.
///
/// Returns `None` if the peer port allows only specific names, or if a file cannot be read.
pub fn shared_ca(client: &TlsInfo, peer: &TlsInfo) -> Option<String> {
    if !peer.allowed_cn.is_empty() || !peer.allowed_hostname.is_empty() {
        return None;
    }
    let read = |info: &TlsInfo| trusted_certificates(info.trusted_ca_file.as_ref()?).ok();
    let client_cas = read(client)?;
    let peer_cas = read(peer)?;
    let peer_cas: Vec<_> = peer_cas.iter().filter_map(|der| parse(der)).collect();
    let mut parsed = client_cas.iter().filter_map(|der| parse(der));
    let shared = parsed.find(|ca| peer_cas.iter().any(|peer_ca| covers(peer_ca, ca)))?;
    Some(shared.subject().to_string())
}

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    Some(parse_x509_certificate(der).ok()?.1)
}

fn covers(peer_ca: &X509Certificate<'_>, client_ca: &X509Certificate<'_>) -> bool {
    let issuer = client_ca.issuer().as_raw();
    // Two unrelated root CAs often have the same name, so a matching issuer name is considered only for an intermediate
    // CA.
    let is_root = issuer == client_ca.subject().as_raw();
    peer_ca.public_key().raw == client_ca.public_key().raw
        || (!is_root && issuer == peer_ca.subject().as_raw())
}
