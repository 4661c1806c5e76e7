//! The first start of a member without data, which either forms a new cluster or joins an existing one.
//!
//! ```text
//! new:      --initial-cluster ──> ids from URLs and token ──> one log entry per member, identical on all members
//! existing: --initial-cluster ──> member list, fetched from the peer URLs ──> ids from that list, no log entries
//! ```
//! A member with data reads the membership from that data. It uses this module only if its first start was interrupted.

use etched_cluster::initial::ClusterState;
use etched_cluster::member::Member;
use etched_cluster::{id, same_urls};
use etched_datadir::error::StartError;
use etched_settings::Config;

/// The cluster of a member at its first start.
#[derive(Debug, Clone, PartialEq)]
pub struct InitialCluster {
    pub member_id: u64,
    pub cluster_id: u64,
    /// The members added by the first raft log entries, sorted by id. Empty when joining an existing cluster, because
    /// the leader then sends those entries.
    pub initial_members: Vec<Member>,
    /// When joining an existing cluster, its members. They are used until the raft log has been replicated.
    pub remotes: Vec<Member>,
}

/// An existing cluster, as one of its members describes it.
#[derive(Debug, Clone, PartialEq)]
pub struct ExistingCluster {
    pub cluster_id: u64,
    pub members: Vec<Member>,
}

impl InitialCluster {
    /// A new cluster with the configured members.
    ///
    /// # Errors
    /// [`StartError::Bootstrap`].
    pub fn for_new_cluster(config: &Config) -> Result<Self, StartError> {
        let members = configured_members(config)?;
        let member_id = find_local_member(config, &members)?.id;
        let ids: Vec<u64> = members.iter().map(|member| member.id).collect();
        Ok(Self {
            member_id,
            cluster_id: id::cluster_id(&ids),
            initial_members: members,
            remotes: Vec::new(),
        })
    }

    /// Describes an existing cluster, in which the local member finds its id by its peer URLs.
    ///
    /// # Errors
    /// [`StartError::Bootstrap`] with etcd's text.
    pub fn for_existing_cluster(
        config: &Config,
        existing: ExistingCluster,
    ) -> Result<Self, StartError> {
        let mut configured = configured_members(config)?;
        match_by_urls(&mut configured, &existing.members).map_err(|reason| {
            let existing = format_cluster(&existing);
            StartError::Bootstrap(format!("error validating peerURLs {existing}: {reason}"))
        })?;
        let learners = existing.members.iter().filter(|member| member.is_learner).count();
        if learners > config.max_learners {
            let text = "membership: too many learner members in cluster";
            return Err(StartError::Bootstrap(text.to_owned()));
        }
        Ok(Self {
            member_id: find_local_member(config, &configured)?.id,
            cluster_id: existing.cluster_id,
            initial_members: Vec::new(),
            remotes: existing.members,
        })
    }

    /// Returns the configured initial cluster for a restart. The first startup may have been interrupted before it
    /// wrote the initial WAL entries.
    pub fn for_restart(config: &Config) -> Option<Self> {
        match config.initial_cluster_state {
            ClusterState::New => Self::for_new_cluster(config).ok(),
            ClusterState::Existing => None,
        }
    }
}

/// Returns the sorted peer URLs of all other configured members. A joining member fetches the membership from these
/// URLs.
pub fn remote_peer_urls(config: &Config) -> Vec<String> {
    let others = config.first_members().into_iter().filter(|member| member.name != config.name);
    let mut urls: Vec<String> = others.flat_map(|member| member.peer_urls).collect();
    urls.sort();
    urls
}

fn configured_members(config: &Config) -> Result<Vec<Member>, StartError> {
    let mut members = Vec::new();
    for initial in config.first_members() {
        let id = id::member_id(&initial.peer_urls, &config.initial_cluster_token);
        if members.iter().any(|member: &Member| member.id == id) {
            let text = format!("member exists with identical ID {id:x}");
            return Err(StartError::Bootstrap(text));
        }
        let name = initial.name;
        let peer_urls = initial.peer_urls;
        members.push(Member { id, name, peer_urls, ..Member::default() });
    }
    members.sort_by_key(|member| member.id);
    Ok(members)
}

fn find_local_member<'m>(config: &Config, members: &'m [Member]) -> Result<&'m Member, StartError> {
    let name = &config.name;
    members.iter().find(|member| member.name == *name).ok_or_else(|| {
        let text =
            format!("couldn't find local name {name:?} in the initial cluster configuration");
        StartError::Bootstrap(text)
    })
}

/// Why the configured members are not those of the cluster.
#[derive(Debug, thiserror::Error)]
enum Mismatch {
    #[error("member count is unequal")]
    Count,
    #[error("PeerURLs: no match found for existing member ({id:x}, [{urls}])")]
    Unknown { id: u64, urls: String },
    #[error("two members have the same peer URLs")]
    SameUrls,
}

/// Gives each configured member (`configured`) the id of the existing member (`existing`) that has the same URLs.
fn match_by_urls(configured: &mut [Member], existing: &[Member]) -> Result<(), Mismatch> {
    if configured.len() != existing.len() {
        return Err(Mismatch::Count);
    }
    let mut matched = vec![false; configured.len()];
    for member in existing {
        let urls: Vec<&[String]> =
            configured.iter().map(|candidate| &candidate.peer_urls[..]).collect();
        let position = same_urls::position(&urls, &member.peer_urls)
            .ok_or_else(|| Mismatch::Unknown { id: member.id, urls: member.peer_urls.join(" ") })?;
        configured[position].id = member.id;
        matched[position] = true;
    }
    if matched.contains(&false) {
        return Err(Mismatch::SameUrls);
    }
    Ok(())
}

fn format_cluster(existing: &ExistingCluster) -> String {
    let members: Vec<String> = existing
        .members
        .iter()
        .map(|member| format!("{:x}:{}", member.id, member.peer_urls.join(",")))
        .collect();
    format!("{{ClusterID:{:x} Members:[{}]}}", existing.cluster_id, members.join(" "))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use etched_cluster::initial::InitialMember;
    use etched_sim::SimDisk;

    use super::*;
    use crate::testing;

    fn config(name: &str) -> Config {
        let member = |name: &str, url: &str| InitialMember {
            name: name.to_owned(),
            peer_urls: vec![url.to_owned()],
        };
        Config {
            name: name.to_owned(),
            initial_cluster: vec![
                member("a", "http://127.0.0.1:12380"),
                member("b", "http://127.0.0.1:22380"),
                member("c", "http://127.0.0.1:32380"),
            ],
            ..Config::default()
        }
    }

    fn existing_cluster(urls: &[(u64, &str)]) -> ExistingCluster {
        let member = |&(id, url): &(u64, &str)| Member {
            id,
            peer_urls: vec![url.to_owned()],
            ..Member::default()
        };
        ExistingCluster { cluster_id: 9, members: urls.iter().map(member).collect() }
    }

    #[test]
    fn new_cluster_members_compute_the_same_ids_as_etcd() {
        let a = InitialCluster::for_new_cluster(&config("a"));
        let b = InitialCluster::for_new_cluster(&config("b"));
        let a = a.expect("the initial cluster is valid");
        let b = b.expect("the initial cluster is valid");
        assert_eq!((&a.initial_members, a.cluster_id), (&b.initial_members, b.cluster_id));
        assert_ne!(a.member_id, b.member_id);
        assert!(a.initial_members.is_sorted_by_key(|member| member.id));
        // As etcd 3.7.1 computes them for these URLs and the default token.
        assert_eq!(format!("{:x}", a.cluster_id), CLUSTER);
        let ids: Vec<String> =
            a.initial_members.iter().map(|member| format!("{:x}", member.id)).collect();
        assert_eq!(ids, MEMBERS);
    }

    const CLUSTER: &str = "73841b4a9097c907";
    const MEMBERS: [&str; 3] = ["628170c800dbcee", "9e737febb6b99eee", "ddd67b312462fd7b"];

    #[test]
    fn joining_member_uses_the_id_assigned_by_member_add() {
        let configured = config("b");
        let known = [
            (7, "http://localhost:22380"),
            (3, "http://127.0.0.1:12380"),
            (5, "http://127.0.0.1:32380"),
        ];
        let initial_cluster =
            InitialCluster::for_existing_cluster(&configured, existing_cluster(&known))
                .expect("all peer URLs match");
        assert_eq!((initial_cluster.member_id, initial_cluster.cluster_id), (7, 9));
        assert!(initial_cluster.initial_members.is_empty());
        assert_eq!(initial_cluster.remotes.len(), 3);
    }

    #[test]
    fn join_fails_if_the_peer_urls_do_not_match_the_cluster() {
        let join_error = |known: &[(u64, &str)]| {
            InitialCluster::for_existing_cluster(&config("b"), existing_cluster(known))
                .expect_err("the peer URLs do not match")
                .to_string()
        };
        let two = [(3, "http://127.0.0.1:12380"), (5, "http://127.0.0.1:32380")];
        assert!(join_error(&two).ends_with("member count is unequal"));
        let other = [two[0], two[1], (7, "http://127.0.0.1:9")];
        let text = join_error(&other);
        assert!(text.starts_with("error validating peerURLs {ClusterID:9 Members:["), "{text}");
        assert!(
            text.contains("no match found for existing member (7, [http://127.0.0.1:9])"),
            "{text}"
        );
        assert!(join_error(&[two[0], two[1], two[1]]).contains("same peer URLs"));
    }

    #[test]
    fn name_missing_from_the_initial_cluster_is_rejected() {
        let error = InitialCluster::for_new_cluster(&config("d"))
            .expect_err("member d is not configured")
            .to_string();
        assert_eq!(error, "couldn't find local name \"d\" in the initial cluster configuration");
    }

    #[test]
    fn force_new_cluster_removes_all_other_members() {
        let disk = SimDisk::new();
        let with_others = Config { data_dir: "/data".into(), ..config("b") };
        let parts =
            testing::start_as(&disk, with_others.clone()).expect("the first start succeeds");
        assert_eq!(parts.state.cluster.read().members.len(), 3);
        assert!(!parts.state.lifecycle.is_published(), "without the others there is no leader");
        let local_id = parts.state.member_id.get();
        drop(parts);
        // `--force-new-cluster` makes this member the only one.
        let forced = Config { force_new_cluster: true, ..with_others };
        let parts = testing::start_as(&disk, forced.clone()).expect("the forced start succeeds");
        let member = Arc::clone(&parts.state);
        let members: Vec<u64> = member.cluster.read().members.keys().copied().collect();
        assert_eq!((members, member.cluster.read().removed.len()), (vec![local_id], 2));
        assert!(member.lifecycle.is_published() && member.raft.is_leader());
        drop((parts, member));
        let again = testing::start_as(&disk, forced).expect("a second forced start succeeds");
        assert_eq!(again.state.cluster.read().members.len(), 1);
    }
}
