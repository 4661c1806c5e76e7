//! etcd's request errors, each with its gRPC code and message. Protocol-level gRPC errors, such as those for invalid
//! headers, are defined in `etched_api`.

use std::fmt;

use etched_cluster::conf_change::MembershipError;

/// The gRPC codes of errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i32)]
pub enum Code {
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

macro_rules! errors {
    ($($(#[$doc:meta])* $variant:ident => $code:ident, $text:literal;)*) => {
        /// An error that a request can return.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Error {
            $($(#[$doc])* $variant),*
        }

        impl Error {
            /// Returns the gRPC code and etcd's exact error message.
            pub fn status(self) -> (Code, &'static str) {
                match self {
                    $(Self::$variant => (Code::$code, $text)),*
                }
            }
        }
    };
}

errors! {
    /// A key is empty.
    EmptyKey => InvalidArgument, "etcdserver: key is not provided";
    /// `ignore_value` or `ignore_lease` is set for a key that does not exist.
    KeyNotFound => InvalidArgument, "etcdserver: key not found";
    /// `ignore_value` is set together with a value.
    ValueProvided => InvalidArgument, "etcdserver: value is provided";
    /// `ignore_lease` is set together with a lease.
    LeaseProvided => InvalidArgument, "etcdserver: lease is provided";
    /// The transaction has more operations than `--max-txn-ops` allows.
    TooManyOps => InvalidArgument, "etcdserver: too many operations in txn request";
    /// A transaction branch writes the same key twice.
    DuplicateKey => InvalidArgument, "etcdserver: duplicate key given in txn request";
    /// The client's API version in the metadata is not text.
    InvalidClientApiVersion => InvalidArgument, "etcdserver: invalid client api version";
    /// Unknown sort order or target.
    InvalidSortOption => InvalidArgument, "etcdserver: invalid sort option";
    /// The revision is below the compact revision.
    Compacted => OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    /// The revision is above the current one.
    FutureRevision => OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    /// The storage quota is exhausted.
    NoSpace => ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    /// The lease does not exist.
    LeaseNotFound => NotFound, "etcdserver: requested lease not found";
    /// A lease with this id already exists.
    LeaseExists => FailedPrecondition, "etcdserver: lease already exists";
    /// The TTL is above 9,000,000,000 seconds.
    LeaseTtlTooLarge => OutOfRange, "etcdserver: too large lease TTL";
    /// The request exceeds `--max-request-bytes`.
    RequestTooLarge => InvalidArgument, "etcdserver: request is too large";
    /// The cluster has no leader.
    NoLeader => Unavailable, "etcdserver: no leader";
    /// Another member is the leader.
    NotLeader => FailedPrecondition, "etcdserver: not leader";
    /// Another member has become leader.
    LeaderChanged => Unavailable, "etcdserver: leader changed";
    /// The server is shutting down.
    Stopped => Unavailable, "etcdserver: server stopped";
    /// The member's next start would not find the write. It was not proposed.
    FilesGone => Unavailable, "etcdserver: the data files of this member were deleted or replaced, so it accepts no writes";
    // The Go client retries even writes when it receives this message, so never return this error after a request has
    // been proposed.
    Redirect => Unavailable, "there is no connection available";
    /// The request timed out.
    Timeout => Unavailable, "etcdserver: request timed out";
    /// The request timed out, and the leader was lost.
    TimeoutLeaderFail => Unavailable, "etcdserver: request timed out, possibly due to previous leader failure";
    /// The request timed out, and this member has no connection to a quorum or to the leader.
    TimeoutConnectionLost => Unavailable, "etcdserver: request timed out, possibly due to connection lost";
    /// The transferee did not become leader in time. etcd assigns no gRPC code to this error.
    TimeoutLeaderTransfer => Unknown, "etcdserver: request timed out, leader transfer took too long";
    /// The cluster had no leader during the whole wait.
    DeadlineExceeded => DeadlineExceeded, "context deadline exceeded";
    /// Learners do not serve this method.
    NotSupportedForLearner => FailedPrecondition, "etcdserver: rpc not supported for learner";
    /// The alarm CORRUPT is active.
    Corrupt => DataLoss, "etcdserver: corrupt cluster";
    /// The target of a leadership transfer cannot become leader.
    BadLeaderTransferee => FailedPrecondition, "etcdserver: bad leader transferee";
    /// A URL of a member is invalid.
    MemberBadUrls => InvalidArgument, "etcdserver: given member URLs are invalid";
    /// The member does not exist, or was removed.
    MemberNotFound => NotFound, "etcdserver: member not found";
    /// A member with this id already exists.
    MemberExists => FailedPrecondition, "etcdserver: member ID already exist";
    /// Another member already uses one of the peer URLs.
    PeerUrlExists => FailedPrecondition, "etcdserver: Peer URLs already exists";
    /// The change would leave too few started members. etcd defines a different gRPC code for this error, but actually
    /// returns `Unknown`.
    NotEnoughStarted => Unknown, "etcdserver: re-configuration failed due to not enough started members";
    /// The member is not a learner.
    MemberNotLearner => FailedPrecondition, "etcdserver: can only promote a learner member";
    /// The learner is too far behind the leader's raft log.
    LearnerNotReady => FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader";
    /// The change would exceed `--max-learners`.
    TooManyLearners => FailedPrecondition, "etcdserver: too many learner members in cluster";
    /// Too few members have been connected long enough.
    Unhealthy => Unavailable, "etcdserver: unhealthy cluster";
    /// The target of a downgrade is not a version.
    WrongDowngradeVersionFormat => InvalidArgument, "etcdserver: wrong downgrade target version format";
    /// The downgrade target is not one minor version below the cluster version.
    InvalidDowngradeTarget => InvalidArgument, "etcdserver: invalid downgrade target version";
    /// The cluster has no version yet.
    ClusterVersionUnavailable => FailedPrecondition, "etcdserver: cluster version not found during downgrade";
    /// A downgrade is already in progress.
    DowngradeInProcess => FailedPrecondition, "etcdserver: cluster has a downgrade job in progress";
    /// There is no downgrade to cancel.
    NoInflightDowngrade => FailedPrecondition, "etcdserver: no inflight downgrade job";
    /// RangeStream sorts only by key, ascending.
    StreamSort => Unimplemented, "RangeStream does not support custom sort orders";
    /// RangeStream does not support filters by revision.
    StreamFilter => Unimplemented, "RangeStream does not support revision filters";
    /// A method or an action that does not exist.
    UnknownMethod => Unknown, "etcdserver: unknown method";
    /// Too many passwords are queued for hashing. etcd defines a different gRPC code for this error, but actually
    /// returns `Unknown`.
    TooManyRequests => Unknown, "etcdserver: too many requests";
    /// Authentication cannot be enabled without the user root.
    RootUserNotExist => FailedPrecondition, "etcdserver: root user does not exist";
    /// Authentication cannot be enabled if the user root does not have the role root.
    RootRoleNotExist => FailedPrecondition, "etcdserver: root user does not have root role";
    /// A user with this name already exists.
    UserAlreadyExists => FailedPrecondition, "etcdserver: user name already exists";
    /// The user name is empty, or the request has no user.
    UserEmpty => InvalidArgument, "etcdserver: user name is empty";
    /// The user does not exist.
    UserNotFound => FailedPrecondition, "etcdserver: user name not found";
    /// A role with this name already exists.
    RoleAlreadyExists => FailedPrecondition, "etcdserver: role name already exists";
    /// The role does not exist.
    RoleNotFound => FailedPrecondition, "etcdserver: role name not found";
    /// The role name is empty.
    RoleEmpty => InvalidArgument, "etcdserver: role name is empty";
    /// Wrong user or password.
    AuthFailed => InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    /// The user has no password, or the hash of a new password is not base64.
    NoPasswordUser => Unknown, "auth: authentication failed, password was given for no password user";
    /// The grant request contains no permission.
    PermissionNotGiven => InvalidArgument, "etcdserver: permission not given";
    /// The user does not have the permission.
    PermissionDenied => PermissionDenied, "etcdserver: permission denied";
    /// The user does not have the role.
    RoleNotGranted => FailedPrecondition, "etcdserver: role is not granted to the user";
    /// The role does not have the permission.
    PermissionNotGranted => FailedPrecondition, "etcdserver: permission is not granted to the role";
    /// A login was attempted while authentication is disabled.
    AuthNotEnabled => FailedPrecondition, "etcdserver: authentication is not enabled";
    /// The token is unknown, expired or malformed.
    InvalidAuthToken => Unauthenticated, "etcdserver: invalid auth token";
    /// The change would lock out all users, or the permission's range is empty.
    InvalidAuthManagement => InvalidArgument, "etcdserver: invalid auth management";
    /// Users or roles have changed since the token was created.
    AuthOldRevision => InvalidArgument, "etcdserver: revision of auth store is old";
    /// The password is longer than bcrypt supports.
    PasswordTooLong => Unknown, "bcrypt: password length exceeds 72 bytes";
    /// This member has only the public key for tokens, so it cannot sign them.
    VerifyOnly => Unknown, "auth: token signing attempted with verify-only key";
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.status().1)
    }
}

impl std::error::Error for Error {}

#[cfg(feature = "tonic")]
impl From<Error> for tonic::Status {
    fn from(error: Error) -> Self {
        error.to_status_with_code((error.status().0 as i32).into())
    }
}

#[cfg(feature = "tonic")]
impl Error {
    /// Converts the error to a status with its usual message, but with the given code.
    pub fn to_status_with_code(self, code: tonic::Code) -> tonic::Status {
        let mut status = tonic::Status::new(code, self.status().1);
        status.set_source(std::sync::Arc::new(self));
        status
    }

    /// Returns the error from which `status` was created. A status that was decoded from headers has none.
    pub fn from_status(status: &tonic::Status) -> Option<Self> {
        std::error::Error::source(status)?.downcast_ref().copied()
    }
}

impl Error {
    /// Returns the error message to send to a peer.
    pub fn peer_text(self) -> &'static str {
        match self {
            Self::MemberNotFound => "membership: ID not found",
            Self::MemberNotLearner => "membership: can only promote a learner member",
            other => other.status().1,
        }
    }

    /// Converts an MVCC error to a request error. Returns `None` for a storage failure, which is not the request's
    /// fault.
    pub fn from_mvcc(error: &etched_mvcc::Error) -> Option<Self> {
        use etched_mvcc::Error as E;
        Some(match error {
            E::Compacted => Self::Compacted,
            E::FutureRevision => Self::FutureRevision,
            // etcd's API rejects the last three cases with the "key not found" message. These cases reach apply only in
            // entries that another program proposed.
            E::KeyNotFound | E::EmptyOperation | E::UnknownSortTarget | E::KeptKeyDeleted => {
                Self::KeyNotFound
            }
            E::LeaseNotFound => Self::LeaseNotFound,
            E::EmptyKey => Self::EmptyKey,
            E::ValueProvided => Self::ValueProvided,
            E::LeaseProvided => Self::LeaseProvided,
            E::InvalidSortOption => Self::InvalidSortOption,
            E::TooManyOperations => Self::TooManyOps,
            E::DuplicateKey => Self::DuplicateKey,
            E::StreamSorted => Self::StreamSort,
            E::StreamFiltered => Self::StreamFilter,
            E::Released => Self::Stopped,
            E::Records(_) => return None,
        })
    }
}

impl From<etched_permissions::Error> for Error {
    fn from(error: etched_permissions::Error) -> Self {
        use etched_permissions::Error as E;
        match error {
            E::RootUserNotExist => Self::RootUserNotExist,
            E::RootRoleNotExist => Self::RootRoleNotExist,
            E::UserAlreadyExists => Self::UserAlreadyExists,
            E::UserEmpty => Self::UserEmpty,
            E::UserNotFound => Self::UserNotFound,
            E::RoleAlreadyExists => Self::RoleAlreadyExists,
            E::RoleNotFound => Self::RoleNotFound,
            E::RoleEmpty => Self::RoleEmpty,
            E::PermissionNotGiven => Self::PermissionNotGiven,
            E::Failed => Self::AuthFailed,
            E::NoPasswordUser => Self::NoPasswordUser,
            E::PermissionDenied => Self::PermissionDenied,
            E::RoleNotGranted => Self::RoleNotGranted,
            E::PermissionNotGranted => Self::PermissionNotGranted,
            E::NotEnabled => Self::AuthNotEnabled,
            E::OldRevision => Self::AuthOldRevision,
            E::InvalidManagement => Self::InvalidAuthManagement,
        }
    }
}

impl From<MembershipError> for Error {
    fn from(refusal: MembershipError) -> Self {
        match refusal {
            MembershipError::IdRemoved | MembershipError::IdNotFound => Self::MemberNotFound,
            MembershipError::IdExists => Self::MemberExists,
            MembershipError::PeerUrlExists => Self::PeerUrlExists,
            MembershipError::NotLearner => Self::MemberNotLearner,
            MembershipError::TooManyLearners => Self::TooManyLearners,
        }
    }
}

impl From<etched_lease::Error> for Error {
    fn from(error: etched_lease::Error) -> Self {
        match error {
            etched_lease::Error::LeaseExists => Self::LeaseExists,
            etched_lease::Error::LeaseNotFound => Self::LeaseNotFound,
            etched_lease::Error::TtlTooLarge => Self::LeaseTtlTooLarge,
        }
    }
}
