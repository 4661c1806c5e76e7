//! Finds settings that conflict with the member's cluster. They are reported in the log and in the
//! `etched_setting_warning` metric.
//!
//! None of these settings prevents startup, because each may be intentional.

use etched_proto::MemberId;
use etched_proto::url::UrlParts;
use etched_settings::{Config, Listen};

use crate::state::cluster::SharedCluster;
use crate::state::member::MemberState;

/// Returns the flags that currently cause a warning, without their leading dashes.
pub fn flags(member: &MemberState) -> impl Iterator<Item = &'static str> {
    let checks = [
        (
            "initial-advertise-peer-urls",
            other_stored_peer_urls(&member.config, &member.cluster, member.member_id).is_some(),
        ),
        ("initial-cluster", is_separate_cluster(member)),
        ("listen-peer-urls", unserved_peer_urls(member).is_some()),
        ("unsafe-no-fsync", member.config.unsafe_no_fsync),
    ];
    checks.into_iter().filter_map(|(flag, applies)| applies.then_some(flag))
}

/// Returns the peer URLs that the cluster stores for this member, if they differ from the configured ones.
pub fn other_stored_peer_urls(
    config: &Config,
    cluster: &SharedCluster,
    member_id: MemberId,
) -> Option<Vec<String>> {
    let configured = &config.advertise_peer_urls;
    let stored = cluster.peer_urls(member_id.get())?;
    let is_same =
        configured.len() == stored.len() && configured.iter().all(|url| stored.contains(url));
    (!is_same && *configured != Config::default().advertise_peer_urls).then_some(stored)
}

/// Returns whether the flags list other members, although the data belongs to a cluster that has only ever had this
/// member.
pub fn is_separate_cluster(member: &MemberState) -> bool {
    let cluster = member.cluster.read();
    let is_alone =
        cluster.members.keys().eq([&member.member_id.get()]) && cluster.removed.is_empty();
    member.config.initial_cluster.len() > 1 && is_alone && member.raft.is_leader()
}

/// Returns this member's peer URLs if it listens only on loopback and none of the URLs is a loopback address.
pub fn unserved_peer_urls(member: &MemberState) -> Option<Vec<String>> {
    let config = &member.config;
    let (urls, members) = match member.cluster.peer_urls(member.member_id.get()) {
        Some(urls) => (urls, member.cluster.read().members.len()),
        None => (config.advertise_peer_urls.clone(), config.initial_cluster.len()),
    };
    (members > 1 && listens_only_on_loopback(&config.peer, &urls)).then_some(urls)
}

fn listens_only_on_loopback(listeners: &[Listen], urls: &[String]) -> bool {
    let is_remote = |url: &String| {
        let UrlParts { scheme, address, .. } = UrlParts::split(url);
        scheme.starts_with("http") && !Listen::plain(address).is_loopback()
    };
    !listeners.is_empty() && listeners.iter().all(Listen::is_loopback) && urls.iter().all(is_remote)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_peer_listener_is_flagged_only_with_a_non_loopback_peer_url() {
        for (addresses, url, expected) in [
            (&["127.0.0.1:2380"][..], "https://192.0.2.1:2380", true),
            (&["localhost:2380", "[::1]:2380"], "http://a.example:2380", true),
            (&["127.0.0.1:2380", "192.0.2.1:2380"], "http://192.0.2.1:2380", false),
            (&["0.0.0.0:2380"], "http://192.0.2.1:2380", false),
            (&["127.0.0.1:2380"], "http://localhost:12380", false),
            (&["127.0.0.1:2380"], "unix://a:2380", false),
        ] {
            let listeners: Vec<_> =
                addresses.iter().map(|address| Listen::plain(address)).collect();
            assert_eq!(
                listens_only_on_loopback(&listeners, &[url.to_owned()]),
                expected,
                "{addresses:?} {url}"
            );
        }
    }
}
