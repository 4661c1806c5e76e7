//! Flags of the groups "General" and "Member".

use super::{Flag, Group, Kind};

pub(super) const GENERAL: &[Flag] = &[
    Flag::new(
        Group::General,
        "config-file",
        Kind::Text,
        "",
        "YAML or JSON file to read all settings from. All other flags and ETCD_ variables are then ignored. Write durations in the file as integer nanoseconds.",
    ),
    Flag::new(Group::General, "version", Kind::Bool, "false", "Print the version and exit."),
];

pub(super) const MEMBER: &[Flag] = &[
    Flag::new(Group::Member, "name", Kind::Text, "default", "Name of this member.").yaml("name"),
    Flag::new(Group::Member, "data-dir", Kind::Text, "", "Directory that stores this member's data.").yaml("data-dir"),
    Flag::new(Group::Member, "wal-dir", Kind::Text, "", "Separate directory for the write-ahead log (WAL). By default, the WAL is inside the data directory.").yaml("wal-dir"),
    Flag::new(Group::Member, "snapshot-count", Kind::Unsigned, "10000", "Number of applied entries between raft snapshots.").yaml("snapshot-count").no_effect("checkpoints depend on the size of the WAL, not on the number of entries"),
    Flag::new(Group::Member, "heartbeat-interval", Kind::Unsigned, "100", "Interval between the leader's heartbeats, in milliseconds.").yaml("heartbeat-interval"),
    Flag::new(Group::Member, "election-timeout", Kind::Unsigned, "1000", "How long a follower waits to hear from the leader before it starts an election, in milliseconds.").yaml("election-timeout"),
    Flag::new(Group::Member, "initial-election-tick-advance", Kind::Bool, "true", "Shorten the first election timeout after startup, so that a leader is elected sooner.").yaml("initial-election-tick-advance"),
    Flag::new(Group::Member, "listen-peer-urls", Kind::Urls, "http://localhost:2380", "URLs on which to accept connections from other members.").yaml("listen-peer-urls"),
    Flag::new(Group::Member, "listen-client-urls", Kind::Urls, "http://localhost:2379", "URLs on which to serve clients. They serve gRPC, and also HTTP unless --listen-client-http-urls is set.").yaml("listen-client-urls"),
    Flag::new(Group::Member, "listen-client-http-urls", Kind::Urls, "", "URLs on which to serve only HTTP requests. If set, --listen-client-urls serves only gRPC.").yaml("listen-client-http-urls"),
    Flag::new(Group::Member, "max-snapshots", Kind::Unsigned, "5", "Number of snapshot files to keep; 0 keeps all. Deprecated in etcd 3.6.").yaml("max-snapshots").no_effect("etched writes no snapshot files"),
    Flag::new(Group::Member, "max-wals", Kind::Unsigned, "5", "Number of WAL segments to keep; 0 keeps all.").yaml("max-wals").no_effect("WAL segments are deleted as soon as a checkpoint covers them"),
    Flag::new(Group::Member, "memory-mlock", Kind::Bool, "false", "Lock the process's memory in RAM, so that it is never swapped out.").yaml("memory-mlock"),
    Flag::new(Group::Member, "quota-backend-bytes", Kind::Signed, "0", "Storage quota in bytes. Above it, the cluster accepts only reads and deletes. 0 means 2 GiB, and a negative value disables the quota.").yaml("quota-backend-bytes"),
    Flag::new(Group::Member, "backend-bbolt-freelist-type", Kind::Text, "", "Type of bbolt's free list: array or map.").yaml("backend-bbolt-freelist-type").no_effect("etched does not use bbolt"),
    Flag::new(Group::Member, "backend-batch-interval", Kind::Duration, "0s", "Maximum delay before a bbolt transaction is committed.").yaml("backend-batch-interval").no_effect("etched does not use bbolt"),
    Flag::new(Group::Member, "backend-batch-limit", Kind::Signed, "0", "Number of operations after which a bbolt transaction is committed.").yaml("backend-batch-limit").no_effect("etched does not use bbolt"),
    Flag::new(Group::Member, "max-txn-ops", Kind::Unsigned, "128", "Maximum number of operations in one branch of a transaction.").yaml("max-txn-ops"),
    Flag::new(Group::Member, "max-request-bytes", Kind::Unsigned, "1572864", "Maximum size of a request, in bytes.").yaml("max-request-bytes"),
    Flag::new(Group::Member, "max-concurrent-streams", Kind::Unsigned32, "4294967295", "Maximum number of open streams on one client connection.").yaml("max-concurrent-streams"),
    Flag::new(Group::Member, "grpc-keepalive-min-time", Kind::Duration, "5s", "Shortest interval at which a client may send keepalive pings.").yaml("grpc-keepalive-min-time").no_effect("etched does not limit how often clients ping"),
    Flag::new(Group::Member, "grpc-keepalive-interval", Kind::Duration, "2h0m0s", "Interval between the server's keepalive pings to a client; 0 disables pings.").yaml("grpc-keepalive-interval"),
    Flag::new(Group::Member, "grpc-keepalive-timeout", Kind::Duration, "20s", "How long to wait for a client to acknowledge a ping before closing the connection; 0 disables pings.").yaml("grpc-keepalive-timeout"),
    Flag::new(Group::Member, "socket-reuse-port", Kind::Bool, "false", "Set SO_REUSEPORT on listeners.").yaml("socket-options.reuse-port"),
    Flag::new(Group::Member, "socket-reuse-address", Kind::Bool, "false", "Set SO_REUSEADDR on listeners.").yaml("socket-options.reuse-address"),
    Flag::new(Group::Member, "enable-grpc-gateway", Kind::Bool, "true", "Serve the JSON gateway at /v3/.").yaml("enable-grpc-gateway"),
    Flag::new(Group::Member, "raft-read-timeout", Kind::Duration, "5s", "Read timeout for connections between members."),
    Flag::new(Group::Member, "raft-write-timeout", Kind::Duration, "5s", "Write timeout for connections between members."),
    Flag::new(Group::Member, "feature-gates", Kind::Gates, "", "Comma-separated list of Name=true or Name=false pairs. The feature gates and their defaults are:").yaml("feature-gates"),
];
