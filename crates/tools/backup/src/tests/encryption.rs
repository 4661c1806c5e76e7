//! Tests of encrypted backups.

use age::secrecy::ExposeSecret as _;
use etched_mvcc::Revision;

use super::cluster::Cluster;
use super::{NAME, assert_same_keys, directory, open, run, time, view, write_base, write_changes};
use crate::format::Fingerprint;
use crate::merge::merge;
use crate::{CheckDepth, Encryption, Error, KeyRange, Writer, health};

#[test]
#[allow(deprecated, reason = "age-keygen generates X25519 keys by default")]
fn encrypted_backup_is_written_without_the_private_key() {
    let classic_identity = age::x25519::Identity::generate();
    let post_quantum = age::pq::Identity::generate();
    let pairs = [
        (classic_identity.to_public().to_string(), classic_identity.to_string()),
        (post_quantum.to_public().to_string(), post_quantum.to_string()),
    ];
    assert!(Encryption::for_recipients(&format!("{}\n{}", pairs[0].0, pairs[1].0)).is_err());
    let cluster = Cluster::new(40);
    for (public, secret) in pairs {
        let (_directory, keyless) = directory();
        let encrypting =
            keyless.clone().with_encryption(Encryption::for_recipients(&public).unwrap());
        let mut keys = Encryption::default();
        keys.add_identities(secret.expose_secret()).unwrap();
        let fingerprint = Fingerprint { revision: 40, digest: vec![7; 16], ..Default::default() };
        run(async {
            write_base(&encrypting, &cluster, 20, 10).await.unwrap();
            let mut writer =
                Writer::new(encrypting.clone(), NAME, Revision::start_of(21), time(20));
            writer.fingerprint = Some(fingerprint.clone());
            write_changes(&mut writer, &cluster, 40, 4).await.unwrap();
            let merged = merge(&encrypting, NAME, &open(&keyless).await.1.pieces).await.unwrap();
            let (backup, timeline) = open(&keyless).await;
            assert_eq!((merged.len(), &timeline.pieces), (1, &merged));
            let found = keyless.fingerprint(&format!("{NAME}/changes/{}", merged[0])).await;
            assert_eq!(found.unwrap(), Some(fingerprint));
            keyless.evict_verified(|_| true);
            assert_eq!(health(&backup, CheckDepth::Contents).await.unwrap().revision, 40);
            assert!(matches!(view(&keyless, 40, KeyRange::all()).await, Err(Error::NoIdentity)));
            assert_same_keys(&keyless.clone().with_encryption(keys), &cluster, 40).await;
        });
    }
}
