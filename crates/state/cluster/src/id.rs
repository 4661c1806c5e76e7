//! Computes the ids of clusters and members as etcd does.

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};

/// Derives the id of an initial member from its peer URLs and the cluster token.
pub fn member_id(peer_urls: &[String], token: &str) -> u64 {
    let mut urls: Vec<&str> = peer_urls.iter().map(String::as_str).collect();
    urls.sort_unstable();
    let mut hash = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    for url in urls {
        hash.update(url.as_bytes());
    }
    hash.update(token.as_bytes());
    leading_u64(hash)
}

/// Derives the cluster id from the ids of the initial members.
pub fn cluster_id(members: &[u64]) -> u64 {
    let mut members = members.to_vec();
    members.sort_unstable();
    let mut hash = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    for id in members {
        hash.update(&id.to_be_bytes());
    }
    leading_u64(hash)
}

fn leading_u64(hash: Context) -> u64 {
    let digest = hash.finish();
    u64::from_be_bytes(digest.as_ref()[..8].try_into().expect("a SHA-1 digest has 20 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_ids_match_etcd() {
        let member = member_id(&["http://localhost:2380".to_owned()], "etcd-cluster");
        assert_eq!(format!("{member:x}"), "8e9e05c52164694d");
        assert_eq!(format!("{:x}", cluster_id(&[member])), "cdf818194e3a8c32");
    }
}
