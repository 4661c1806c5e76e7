//! The table of gRPC methods and their paths.

use tonic::Status;

use crate::budget::Span;

use crate::http2::spelling;

/// The kind of a method, as in the metrics' label `grpc_type`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MethodKind {
    /// One request and one response.
    Unary,
    /// One request and a stream of responses.
    ServerStream,
    /// Streams in both directions.
    BidiStream,
}

impl MethodKind {
    /// The label's value.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unary => "unary",
            Self::ServerStream => "server_stream",
            Self::BidiStream => "bidi_stream",
        }
    }
}

impl Method {
    /// Whether a learner serves this method. For Range, a learner serves only serializable requests.
    pub fn is_allowed_on_learner(self) -> bool {
        matches!(self, Self::Status | Self::Snapshot | Self::Range) || self.is_extension()
    }

    /// Whether this is one of etched's own methods, which describe the member that answers. etcd lacks them.
    pub const fn is_extension(self) -> bool {
        matches!(self, Self::Usage | Self::Quotas | Self::Sample | Self::Describe)
    }
}

macro_rules! methods {
    ($($service:literal { $($variant:ident = $name:literal $kind:ident),* $(,)? })*) => {
        /// A method of a service.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[allow(missing_docs, reason = "each is the method of that name")]
        pub enum Method { $($($variant),*),* }

        /// Every method with service, name and kind, in the order of the enum.
        pub const METHODS: &[(Method, &str, &str, MethodKind)] =
            &[$($((Method::$variant, $service, $name, MethodKind::$kind)),*),*];

        impl Method {
            /// The method at `path`.
            ///
            /// # Errors
            /// gRPC's status for a service or a method that does not exist.
            pub fn from_path(path: &str) -> Result<Self, Status> {
                match path {
                    $($(concat!("/", $service, "/", $name) => Ok(Self::$variant),)*)*
                    _ => Err(unknown_method_status(path)),
                }
            }

            /// The service and the method, as in the schema.
            pub fn path(self) -> &'static str {
                match self {
                    $($(Self::$variant => concat!($service, "/", $name),)*)*
                }
            }
        }
    };
}

methods! {
    "etcdserverpb.KV" {
        Range = "Range" Unary,
        RangeStream = "RangeStream" ServerStream,
        Put = "Put" Unary,
        DeleteRange = "DeleteRange" Unary,
        Txn = "Txn" Unary,
        Compact = "Compact" Unary,
    }
    "etcdserverpb.Watch" {
        Watch = "Watch" BidiStream,
    }
    "etcdserverpb.Lease" {
        LeaseGrant = "LeaseGrant" Unary,
        LeaseRevoke = "LeaseRevoke" Unary,
        LeaseKeepAlive = "LeaseKeepAlive" BidiStream,
        LeaseTimeToLive = "LeaseTimeToLive" Unary,
        LeaseLeases = "LeaseLeases" Unary,
    }
    "etcdserverpb.Cluster" {
        MemberAdd = "MemberAdd" Unary,
        MemberRemove = "MemberRemove" Unary,
        MemberUpdate = "MemberUpdate" Unary,
        MemberList = "MemberList" Unary,
        MemberPromote = "MemberPromote" Unary,
    }
    "etcdserverpb.Maintenance" {
        Alarm = "Alarm" Unary,
        Status = "Status" Unary,
        Defragment = "Defragment" Unary,
        Hash = "Hash" Unary,
        HashKv = "HashKV" Unary,
        Snapshot = "Snapshot" ServerStream,
        MoveLeader = "MoveLeader" Unary,
        Downgrade = "Downgrade" Unary,
    }
    "v3lockpb.Lock" {
        Lock = "Lock" Unary,
        Unlock = "Unlock" Unary,
    }
    "v3electionpb.Election" {
        Campaign = "Campaign" Unary,
        Proclaim = "Proclaim" Unary,
        Leader = "Leader" Unary,
        Observe = "Observe" ServerStream,
        Resign = "Resign" Unary,
    }
    "etcdserverpb.Auth" {
        AuthEnable = "AuthEnable" Unary,
        AuthDisable = "AuthDisable" Unary,
        AuthStatus = "AuthStatus" Unary,
        Authenticate = "Authenticate" Unary,
        UserAdd = "UserAdd" Unary,
        UserGet = "UserGet" Unary,
        UserList = "UserList" Unary,
        UserDelete = "UserDelete" Unary,
        UserChangePassword = "UserChangePassword" Unary,
        UserGrantRole = "UserGrantRole" Unary,
        UserRevokeRole = "UserRevokeRole" Unary,
        RoleAdd = "RoleAdd" Unary,
        RoleGet = "RoleGet" Unary,
        RoleList = "RoleList" Unary,
        RoleDelete = "RoleDelete" Unary,
        RoleGrantPermission = "RoleGrantPermission" Unary,
        RoleRevokePermission = "RoleRevokePermission" Unary,
    }
    "grpc.health.v1.Health" {
        HealthCheck = "Check" Unary,
        HealthList = "List" Unary,
        HealthWatch = "Watch" ServerStream,
    }
    "etchedpb.Space" {
        Usage = "Usage" Unary,
        Quotas = "Quotas" Unary,
    }
    "etchedpb.Activity" {
        Sample = "Sample" Unary,
    }
    "etchedpb.Member" {
        Describe = "Describe" Unary,
    }
}

impl Method {
    /// The name of the service, with its package.
    pub fn service(self) -> &'static str {
        METHODS[self as usize].1
    }

    /// Returns how long a call holds its memory. A keep-alive stream counts as brief, because a lease depends on it.
    pub const fn span(self) -> Span {
        match self {
            Self::Watch | Self::Lock | Self::Campaign | Self::Observe | Self::HealthWatch => {
                Span::Lasting
            }
            _ => Span::Brief,
        }
    }

    /// Returns whether the method is unary or streaming.
    pub fn kind(self) -> MethodKind {
        METHODS[self as usize].3
    }
}

fn unknown_method_status(path: &str) -> Status {
    let path = &*spelling::unescape_path(path);
    let name = path.strip_prefix('/').and_then(|name| name.rsplit_once('/'));
    let Some((service, method)) = name else {
        return Status::unimplemented(format!("malformed method name: {path:?}"));
    };
    if METHODS.iter().any(|(_, known_service, ..)| *known_service == service) {
        return Status::unimplemented(format!("unknown method {method} for service {service}"));
    }
    Status::unimplemented(format!("unknown service {service}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_resolves_to_its_method() {
        for (method, service, name, _) in METHODS {
            let parsed = Method::from_path(&format!("/{service}/{name}"))
                .expect("the path names a known method");
            assert_eq!(parsed, *method);
            assert_eq!(METHODS[*method as usize].0, *method);
        }
    }

    #[test]
    fn unknown_service_method_and_malformed_path_have_distinct_errors() {
        let message =
            |path| Method::from_path(path).expect_err("the path is unknown").message().to_owned();
        assert_eq!(
            message("/etcdserverpb.KV/Nope"),
            "unknown method Nope for service etcdserverpb.KV"
        );
        assert_eq!(message("/a.B/Nope"), "unknown service a.B");
        assert_eq!(message("//"), "unknown service ");
        assert_eq!(message("/Range"), "malformed method name: \"/Range\"");
        assert_eq!(
            message("/etcdserverpb.KV/Range?x=1"),
            "unknown method Range?x=1 for service etcdserverpb.KV"
        );
    }
}
