//! The methods that clients call.

pub(crate) struct Rpc {
    /// As `package.Service/Method`.
    pub(super) name: &'static str,
    /// Its path at the JSON gateway, after `/v3/`.
    pub(super) route: &'static str,
    /// Whether the Go client retries this method after any `Unavailable` error.
    pub(super) is_repeatable: bool,
    /// Whether a healthy cluster must respond to this method promptly.
    pub(super) is_prompt: bool,
    /// Whether a member can serve it without a quorum.
    pub(super) is_local: bool,
    /// Whether a call must continue when its member installs a snapshot. A pending proposal fails.
    pub(super) survives_snapshot: bool,
}

impl Rpc {
    pub(super) fn changes_users(&self) -> bool {
        self.route.starts_with("auth/") && !self.is_repeatable && self.name != AUTHENTICATE.name
    }

    pub(super) fn changes_members(&self) -> bool {
        self.route.starts_with("cluster/") && !self.is_repeatable
    }
}

const fn read(name: &'static str, route: &'static str) -> Rpc {
    Rpc { survives_snapshot: true, ..repeatable(name, route) }
}

const fn repeatable(name: &'static str, route: &'static str) -> Rpc {
    Rpc { is_repeatable: true, ..write(name, route) }
}

const fn local(name: &'static str, route: &'static str) -> Rpc {
    Rpc { is_local: true, ..read(name, route) }
}

const fn write(name: &'static str, route: &'static str) -> Rpc {
    Rpc {
        name,
        route,
        is_repeatable: false,
        is_prompt: true,
        is_local: false,
        survives_snapshot: false,
    }
}

const fn long(name: &'static str, route: &'static str) -> Rpc {
    Rpc { is_prompt: false, ..write(name, route) }
}

const fn stream(name: &'static str, route: &'static str) -> Rpc {
    Rpc { survives_snapshot: true, ..long(name, route) }
}

pub(crate) const RANGE: Rpc = read("etcdserverpb.KV/Range", "kv/range");
pub(crate) const RANGE_STREAM: Rpc = stream("etcdserverpb.KV/RangeStream", "");
pub(crate) const PUT: Rpc = write("etcdserverpb.KV/Put", "kv/put");
pub(crate) const DELETE: Rpc = write("etcdserverpb.KV/DeleteRange", "kv/deleterange");
pub(crate) const TXN: Rpc = write("etcdserverpb.KV/Txn", "kv/txn");
pub(crate) const COMPACT: Rpc = long("etcdserverpb.KV/Compact", "kv/compaction");
pub(crate) const WATCH: Rpc = stream("etcdserverpb.Watch/Watch", "watch");

pub(crate) const GRANT: Rpc = repeatable("etcdserverpb.Lease/LeaseGrant", "lease/grant");
pub(crate) const REVOKE: Rpc = repeatable("etcdserverpb.Lease/LeaseRevoke", "lease/revoke");
pub(crate) const KEEP_ALIVE: Rpc = read("etcdserverpb.Lease/LeaseKeepAlive", "lease/keepalive");
pub(crate) const TIME_TO_LIVE: Rpc = read("etcdserverpb.Lease/LeaseTimeToLive", "lease/timetolive");
pub(crate) const LEASES: Rpc = local("etcdserverpb.Lease/LeaseLeases", "lease/leases");

pub(crate) const LOCK: Rpc = long("v3lockpb.Lock/Lock", "lock/lock");
pub(crate) const UNLOCK: Rpc = write("v3lockpb.Lock/Unlock", "lock/unlock");
pub(crate) const CAMPAIGN: Rpc = long("v3electionpb.Election/Campaign", "election/campaign");
pub(crate) const PROCLAIM: Rpc = write("v3electionpb.Election/Proclaim", "election/proclaim");
pub(crate) const RESIGN: Rpc = write("v3electionpb.Election/Resign", "election/resign");
pub(crate) const OBSERVE: Rpc = stream("v3electionpb.Election/Observe", "election/observe");

pub(crate) const AUTHENTICATE: Rpc = write("etcdserverpb.Auth/Authenticate", "auth/authenticate");
pub(crate) const ENABLE_AUTH: Rpc = write("etcdserverpb.Auth/AuthEnable", "auth/enable");
pub(crate) const ADD_USER: Rpc = write("etcdserverpb.Auth/UserAdd", "auth/user/add");
pub(crate) const DELETE_USER: Rpc = write("etcdserverpb.Auth/UserDelete", "auth/user/delete");
pub(crate) const DELETE_ROLE: Rpc = write("etcdserverpb.Auth/RoleDelete", "auth/role/delete");
pub(crate) const ADD_ROLE: Rpc = write("etcdserverpb.Auth/RoleAdd", "auth/role/add");
pub(crate) const GET_ROLE: Rpc = read("etcdserverpb.Auth/RoleGet", "auth/role/get");
pub(crate) const GRANT_ROLE: Rpc = write("etcdserverpb.Auth/UserGrantRole", "auth/user/grant");
pub(crate) const REVOKE_ROLE: Rpc = write("etcdserverpb.Auth/UserRevokeRole", "auth/user/revoke");
pub(crate) const CHANGE_PASSWORD: Rpc =
    write("etcdserverpb.Auth/UserChangePassword", "auth/user/changepw");
pub(crate) const GRANT_PERMISSION: Rpc =
    write("etcdserverpb.Auth/RoleGrantPermission", "auth/role/grant");
pub(crate) const REVOKE_PERMISSION: Rpc =
    write("etcdserverpb.Auth/RoleRevokePermission", "auth/role/revoke");

pub(crate) const ADD_MEMBER: Rpc = long("etcdserverpb.Cluster/MemberAdd", "cluster/member/add");
pub(crate) const REMOVE_MEMBER: Rpc =
    long("etcdserverpb.Cluster/MemberRemove", "cluster/member/remove");
pub(crate) const UPDATE_MEMBER: Rpc =
    long("etcdserverpb.Cluster/MemberUpdate", "cluster/member/update");
pub(crate) const PROMOTE_MEMBER: Rpc =
    long("etcdserverpb.Cluster/MemberPromote", "cluster/member/promote");
pub(crate) const LIST_MEMBERS: Rpc = read("etcdserverpb.Cluster/MemberList", "cluster/member/list");

pub(crate) const STATUS: Rpc = local("etcdserverpb.Maintenance/Status", "maintenance/status");
pub(crate) const HASH_KV: Rpc = local("etcdserverpb.Maintenance/HashKV", "maintenance/hashkv");
pub(crate) const ALARM: Rpc = repeatable("etcdserverpb.Maintenance/Alarm", "maintenance/alarm");
pub(crate) const DOWNGRADE: Rpc =
    long("etcdserverpb.Maintenance/Downgrade", "maintenance/downgrade");
pub(crate) const DEFRAGMENT: Rpc =
    long("etcdserverpb.Maintenance/Defragment", "maintenance/defragment");
pub(crate) const MOVE_LEADER: Rpc =
    long("etcdserverpb.Maintenance/MoveLeader", "maintenance/transfer-leadership");
