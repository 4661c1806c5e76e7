//! When a server's certificate expires.

use time::{Duration, OffsetDateTime};

use super::{CertificateFolder, authority, with};

#[test]
fn a_chain_expires_with_its_first_certificate_and_a_renewed_one_counts_at_once() {
    let certificates = CertificateFolder::new();
    let now = OffsetDateTime::now_utc();
    let lasting = |days, mut params: rcgen::CertificateParams| {
        params.not_after = now + Duration::days(days);
        params
    };
    let between = certificates.server_ca.signs(lasting(20, authority("between")));
    let server = certificates.server();
    for (leaf_days, chain_days) in [(10, 10), (30, 20)] {
        let mut leaf = between.signs(lasting(leaf_days, with("server", |_| {})));
        leaf.pem += &between.pem;
        certificates.serve(&leaf);
        let expected = (now + Duration::days(chain_days)).unix_timestamp();
        assert_eq!(server.expiry(), Some(expected), "the leaf has {leaf_days} days");
    }
}
