//! The table of paths and their gRPC methods.

use std::time::Duration;

/// How long an endless stream may keep sending historical events after its client has half-closed.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(1);

/// The method at `path`, as `package.Service/Method`.
pub(super) fn method_at(path: &str) -> Option<&'static str> {
    ROUTES.iter().find(|(route, _)| *route == path).map(|(_, method)| *method)
}

/// Returns how long the response for `path` may continue after a half-close, which may be a disconnect.
pub fn half_close_timeout(path: &str) -> Duration {
    match method_at(path) {
        // These streams never end, but the client should still receive the historical events.
        Some("etcdserverpb.Watch/Watch" | "v3electionpb.Election/Observe") => HISTORY_TIMEOUT,
        // A disconnected client could never release its lock.
        Some("v3lockpb.Lock/Lock" | "v3electionpb.Election/Campaign") => Duration::ZERO,
        _ => Duration::MAX,
    }
}

/// Whether `method`, named as `package.Service/Method`, may change keys, leases, users, members or alarms.
pub(super) fn is_write(method: &str) -> bool {
    let name = method.rsplit_once('/').map_or(method, |(_, name)| name);
    !NON_WRITES.contains(&name)
}

/// Methods that are harmless if they run after their client has disconnected. MoveLeader is listed because the leader
/// change that it causes must not cancel it.
const NON_WRITES: &[&str] = &[
    "Range",
    "Watch",
    "LeaseKeepAlive",
    "LeaseTimeToLive",
    "LeaseLeases",
    "MemberList",
    "Status",
    "Defragment",
    "Hash",
    "HashKV",
    "Snapshot",
    "MoveLeader",
    "AuthStatus",
    "Authenticate",
    "UserGet",
    "UserList",
    "RoleGet",
    "RoleList",
    "Leader",
    "Observe",
];

/// The same routes as etcd's gateway. RangeStream has no route.
pub(super) const ROUTES: &[(&str, &str)] = &[
    ("/v3/kv/range", "etcdserverpb.KV/Range"),
    ("/v3/kv/put", "etcdserverpb.KV/Put"),
    ("/v3/kv/deleterange", "etcdserverpb.KV/DeleteRange"),
    ("/v3/kv/txn", "etcdserverpb.KV/Txn"),
    ("/v3/kv/compaction", "etcdserverpb.KV/Compact"),
    ("/v3/watch", "etcdserverpb.Watch/Watch"),
    ("/v3/lease/grant", "etcdserverpb.Lease/LeaseGrant"),
    ("/v3/lease/revoke", "etcdserverpb.Lease/LeaseRevoke"),
    ("/v3/kv/lease/revoke", "etcdserverpb.Lease/LeaseRevoke"),
    ("/v3/lease/keepalive", "etcdserverpb.Lease/LeaseKeepAlive"),
    ("/v3/lease/timetolive", "etcdserverpb.Lease/LeaseTimeToLive"),
    ("/v3/kv/lease/timetolive", "etcdserverpb.Lease/LeaseTimeToLive"),
    ("/v3/lease/leases", "etcdserverpb.Lease/LeaseLeases"),
    ("/v3/kv/lease/leases", "etcdserverpb.Lease/LeaseLeases"),
    ("/v3/cluster/member/add", "etcdserverpb.Cluster/MemberAdd"),
    ("/v3/cluster/member/remove", "etcdserverpb.Cluster/MemberRemove"),
    ("/v3/cluster/member/update", "etcdserverpb.Cluster/MemberUpdate"),
    ("/v3/cluster/member/list", "etcdserverpb.Cluster/MemberList"),
    ("/v3/cluster/member/promote", "etcdserverpb.Cluster/MemberPromote"),
    ("/v3/maintenance/alarm", "etcdserverpb.Maintenance/Alarm"),
    ("/v3/maintenance/status", "etcdserverpb.Maintenance/Status"),
    ("/v3/maintenance/defragment", "etcdserverpb.Maintenance/Defragment"),
    ("/v3/maintenance/hash", "etcdserverpb.Maintenance/Hash"),
    ("/v3/maintenance/hashkv", "etcdserverpb.Maintenance/HashKV"),
    ("/v3/maintenance/snapshot", "etcdserverpb.Maintenance/Snapshot"),
    ("/v3/maintenance/transfer-leadership", "etcdserverpb.Maintenance/MoveLeader"),
    ("/v3/maintenance/downgrade", "etcdserverpb.Maintenance/Downgrade"),
    ("/v3/auth/enable", "etcdserverpb.Auth/AuthEnable"),
    ("/v3/auth/disable", "etcdserverpb.Auth/AuthDisable"),
    ("/v3/auth/status", "etcdserverpb.Auth/AuthStatus"),
    ("/v3/auth/authenticate", "etcdserverpb.Auth/Authenticate"),
    ("/v3/auth/user/add", "etcdserverpb.Auth/UserAdd"),
    ("/v3/auth/user/get", "etcdserverpb.Auth/UserGet"),
    ("/v3/auth/user/list", "etcdserverpb.Auth/UserList"),
    ("/v3/auth/user/delete", "etcdserverpb.Auth/UserDelete"),
    ("/v3/auth/user/changepw", "etcdserverpb.Auth/UserChangePassword"),
    ("/v3/auth/user/grant", "etcdserverpb.Auth/UserGrantRole"),
    ("/v3/auth/user/revoke", "etcdserverpb.Auth/UserRevokeRole"),
    ("/v3/auth/role/add", "etcdserverpb.Auth/RoleAdd"),
    ("/v3/auth/role/get", "etcdserverpb.Auth/RoleGet"),
    ("/v3/auth/role/list", "etcdserverpb.Auth/RoleList"),
    ("/v3/auth/role/delete", "etcdserverpb.Auth/RoleDelete"),
    ("/v3/auth/role/grant", "etcdserverpb.Auth/RoleGrantPermission"),
    ("/v3/auth/role/revoke", "etcdserverpb.Auth/RoleRevokePermission"),
    ("/v3/lock/lock", "v3lockpb.Lock/Lock"),
    ("/v3/lock/unlock", "v3lockpb.Lock/Unlock"),
    ("/v3/election/campaign", "v3electionpb.Election/Campaign"),
    ("/v3/election/proclaim", "v3electionpb.Election/Proclaim"),
    ("/v3/election/leader", "v3electionpb.Election/Leader"),
    ("/v3/election/observe", "v3electionpb.Election/Observe"),
    ("/v3/election/resign", "v3electionpb.Election/Resign"),
];

#[cfg(test)]
mod tests {
    use etched_proto::schema::Schema;

    use super::*;

    #[test]
    fn every_route_maps_to_a_schema_method() {
        for (path, method) in ROUTES {
            assert!(Schema::get().method(method).is_some(), "{path}: {method}");
            assert_eq!(method_at(path), Some(*method));
        }
        assert_eq!(method_at("/v3/kv/range/"), None);
    }

    #[test]
    fn every_non_write_method_has_a_route() {
        for name in NON_WRITES {
            let is_named = |(_, method): &&(&str, &str)| method.ends_with(&format!("/{name}"));
            assert!(ROUTES.iter().find(is_named).is_some_and(|(_, method)| !is_write(method)));
        }
        assert!(is_write("v3lockpb.Lock/Unlock") && is_write("etcdserverpb.KV/DeleteRange"));
    }

    #[test]
    fn every_method_except_range_stream_has_a_route() {
        let routed: Vec<_> = ROUTES.iter().map(|(_, method)| *method).collect();
        let missing: Vec<_> =
            Schema::get().methods().filter(|name| !routed.contains(name)).collect();
        assert_eq!(missing, ["etcdserverpb.KV/RangeStream"]);
    }
}
