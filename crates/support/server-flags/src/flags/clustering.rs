//! Flags of the group "Clustering".

use super::{Flag, Group, Kind};

pub(super) const CLUSTERING: &[Flag] = &[
    Flag::new(Group::Clustering, "initial-advertise-peer-urls", Kind::Urls, "http://localhost:2380", "URLs at which the other members can reach this member.").yaml("initial-advertise-peer-urls"),
    Flag::new(Group::Clustering, "advertise-client-urls", Kind::Urls, "http://localhost:2379", "URLs at which clients can reach this member.").yaml("advertise-client-urls"),
    Flag::new(Group::Clustering, "discovery-endpoints", Kind::TextSet, "", "Endpoints of the etcd cluster that acts as the discovery service.").yaml("discovery-config.client.endpoints"),
    Flag::new(Group::Clustering, "discovery-token", Kind::Text, "", "Token that identifies the new cluster in the discovery service.").yaml("discovery-config.token"),
    Flag::new(Group::Clustering, "discovery-dial-timeout", Kind::Duration, "2s", "Timeout for connecting to the discovery service.").yaml("discovery-config.client.dial-timeout"),
    Flag::new(Group::Clustering, "discovery-request-timeout", Kind::Duration, "5s", "Timeout for a request to the discovery service.").yaml("discovery-config.client.request-timeout"),
    Flag::new(Group::Clustering, "discovery-keepalive-time", Kind::Duration, "2s", "Interval between keepalive pings to the discovery service.").yaml("discovery-config.client.keepalive-time").no_effect("each discovery request uses a new connection"),
    Flag::new(Group::Clustering, "discovery-keepalive-timeout", Kind::Duration, "6s", "Timeout for a keepalive ping to the discovery service.").yaml("discovery-config.client.keepalive-timeout").no_effect("each discovery request uses a new connection"),
    Flag::new(Group::Clustering, "discovery-insecure-transport", Kind::Bool, "true", "Connect to the discovery service without TLS.").yaml("discovery-config.client.secure.insecure-transport"),
    Flag::new(Group::Clustering, "discovery-insecure-skip-tls-verify", Kind::Bool, "false", "Accept any certificate from the discovery service. This is insecure, so use it only in tests.").yaml("discovery-config.client.secure.insecure-skip-tls-verify"),
    Flag::new(Group::Clustering, "discovery-cert", Kind::Text, "", "Client certificate file to present to the discovery service.").yaml("discovery-config.client.secure.cert"),
    Flag::new(Group::Clustering, "discovery-key", Kind::Text, "", "Private key file for --discovery-cert.").yaml("discovery-config.client.secure.key"),
    Flag::new(Group::Clustering, "discovery-cacert", Kind::Text, "", "File of CA certificates used to verify the discovery service.").yaml("discovery-config.client.secure.cacert"),
    Flag::new(Group::Clustering, "discovery-user", Kind::Text, "", "User for the discovery service, written as NAME or NAME:PASSWORD.").yaml("discovery-config.client.auth.username"),
    Flag::new(Group::Clustering, "discovery-password", Kind::Text, "", "Password for --discovery-user.").yaml("discovery-config.client.auth.password"),
    Flag::new(Group::Clustering, "discovery-srv", Kind::Text, "", "DNS domain whose SRV records list the members of a new cluster.").yaml("discovery-srv"),
    Flag::new(Group::Clustering, "discovery-srv-name", Kind::Text, "", "Suffix to append to the SRV service names.").yaml("discovery-srv-name"),
    Flag::new(Group::Clustering, "initial-cluster", Kind::Text, "default=http://localhost:2380", "Members of a new cluster, as comma-separated NAME=PEER_URL pairs.").yaml("initial-cluster"),
    Flag::new(Group::Clustering, "initial-cluster-token", Kind::Text, "etcd-cluster", "Token that distinguishes a new cluster from others with the same peer URLs.").yaml("initial-cluster-token"),
    Flag::new(Group::Clustering, "strict-reconfig-check", Kind::Bool, "true", "Reject membership changes that would leave the cluster without a quorum.").yaml("strict-reconfig-check"),
    Flag::new(Group::Clustering, "pre-vote", Kind::Bool, "true", "Start an election only after checking that it can be won (raft's pre-vote phase).").yaml("pre-vote"),
    Flag::new(Group::Clustering, "auto-compaction-retention", Kind::Text, "0", "How much history to keep: a duration or a number of hours in periodic mode, or a number of revisions in revision mode. 0 disables automatic compaction.").yaml("auto-compaction-retention"),
    Flag::new(Group::Clustering, "auto-compaction-mode", Kind::Text, "periodic", "Whether --auto-compaction-retention is a time (periodic) or a number of revisions (revision).").yaml("auto-compaction-mode"),
    Flag::new(Group::Clustering, "discovery-fallback", Kind::Choice(&["exit", "proxy"]), "exit", "What to do if discovery fails. The server exits with either value."),
    Flag::new(Group::Clustering, "initial-cluster-state", Kind::Choice(&["new", "existing"]), "new", "Use new to create a cluster, or existing to join one. Ignored once the member has data.").yaml("initial-cluster-state"),
    Flag::new(Group::Clustering, "v2-deprecation", Kind::V2Deprecation, "write-only", "Deprecated in etcd, and no longer has any effect.").yaml("v2-deprecation"),
];
