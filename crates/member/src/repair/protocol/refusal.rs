//! The reasons for which a running member rejects a repair request. The requesting process logs the message.

use std::time::Duration;

use etched_apply::error::Error;

/// Maximum number of repairs of one member within [`REPAIRS_WINDOW`].
pub const REPAIRS_MAX: usize = 5;
pub const REPAIRS_WINDOW: Duration = Duration::from_hours(24);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("404 page not found")]
    NoSuchPath,
    #[error("error unmarshalling request: {0}")]
    Malformed(String),
    #[error("cluster ID mismatch")]
    OtherCluster,
    #[error("the sender has another history than this cluster")]
    OtherHistory,
    #[error("--initial-cluster-token differs from that of the running members")]
    OtherToken,
    #[error("ETCHED_JOIN_SECRET differs from that of the running members")]
    OtherSecret,
    #[error("{0:x} is not one of the other members of this cluster")]
    NoMember(u64),
    #[error("another process answers at {0}")]
    OtherProcess(String),
    #[error("the members cannot reach {url}: {reason}")]
    Unreachable { url: String, reason: String },
    #[error("the request has no ticket")]
    NoTicket,
    #[error("another member is being repaired, or is joining")]
    Busy,
    #[error("the other members have no quorum: {}", .0.status().1)]
    NoQuorum(Error),
    #[error("the alarm CORRUPT is raised, so the other members may have wrong data")]
    Corrupt,
    #[error(
        "member {id:x} ({name}) has the peer URLs {urls}. If it is gone for good, run ETCDCTL_ENDPOINTS=MEMBER_URL \
         etcdctl member remove {id:x}"
    )]
    OtherUrls { id: u64, name: String, urls: String },
    #[error("a process of member {0:x} is still connected")]
    StillConnected(u64),
    #[error("another member is a learner, and --max-learners allows no more")]
    TooManyLearners,
    #[error(
        "an operator has removed the member at {0}. To let it join again, run ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl \
         member add NAME --learner --peer-urls {urls}", urls = etched_system::shell_quote(.0)
    )]
    RemovedByOperator(String),
    #[error(
        "this member was replaced {REPAIRS_MAX} times within a day. Check that its volume keeps its data, and then \
         run ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member remove {0:x}, and ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl \
         member add NAME --peer-urls PEER_URL"
    )]
    ReplacedTooOften(u64),
    #[error(
        "too many members have started without their WALs within a day. Check --data-dir, --wal-dir and the mounts. \
         If the data is really lost, run ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member remove {0:x} and \
         ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member add NAME --peer-urls PEER_URL, or set the gate AlwaysJoin"
    )]
    TooManyWithoutLog(u64),
    /// A membership change was rejected with one of etcd's errors, or the member is stopping.
    #[error("{}", .0.status().1)]
    Etcd(Error),
    /// A failure of this member, such as a hash that it cannot compute.
    #[error("{0}")]
    Failed(String),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self::Etcd(error)
    }
}
