//! Detects a client CA that also issues certificates which the peer port would accept.

use crate::roots::trusted_certificates;
use crate::x509::certificate::Fields;
use crate::{Expiry, TlsInfo};

/// Returns the name of a client CA that the peer port also trusts, or that a peer CA has issued.
///
/// Returns `None` if the peer port allows only specific names, or if a file cannot be read.
pub fn shared_ca(client: &TlsInfo, peer: &TlsInfo) -> Option<String> {
    if !peer.allowed_cn.is_empty() || !peer.allowed_hostname.is_empty() {
        return None;
    }
    let read = |info: &TlsInfo| trusted_certificates(info.trusted_ca_file.as_ref()?).ok();
    let client_cas = read(client)?;
    let peer_cas = read(peer)?;
    let peer_cas: Vec<_> = peer_cas.iter().filter_map(|der| Fields::parse(der).ok()).collect();
    let is_shared = |ca: Fields<'_>| peer_cas.iter().any(|peer_ca| covers(peer_ca, &ca));
    let shared = client_cas.iter().find(|der| Fields::parse(der).is_ok_and(is_shared))?;
    Some(Expiry::from_der(shared)?.name)
}

fn covers(peer_ca: &Fields<'_>, client_ca: &Fields<'_>) -> bool {
    // Two unrelated root CAs often have the same name, so a matching issuer name is considered only for an intermediate
    // CA.
    let is_root = client_ca.issuer == client_ca.subject;
    peer_ca.key_info == client_ca.key_info || (!is_root && client_ca.issuer == peer_ca.subject)
}
