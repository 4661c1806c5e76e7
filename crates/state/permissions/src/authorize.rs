//! Checks the permissions of requests. One function checks a whole request, before it is proposed and again in apply.

use std::cell::Cell;

use etched_proto::etcdserverpb as pb;
use pb::request_op::Request as Op;

use crate::permissions::Access;
use crate::store::User;
use crate::{Caller, Error, Store};

/// The keys that are attached to leases.
pub trait LeaseKeys {
    /// Calls `check` for the keys of a lease, in any order, until `check` returns an error. A lease that does not exist
    /// has no keys. A lease can have very many keys, so implementations must not copy them.
    ///
    /// # Errors
    /// The first error of `check`.
    fn try_for_each_key(
        &self,
        lease: i64,
        check: &mut dyn FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<(), Error>;
}

/// An action that needs a permission.
#[derive(Debug, Clone, Copy)]
pub enum Action<'a> {
    /// Read keys.
    Range(&'a pb::RangeRequest),
    /// Write a key.
    Put(&'a pb::PutRequest),
    /// Delete keys.
    DeleteRange(&'a pb::DeleteRangeRequest),
    /// All operations of a transaction, in both branches.
    Txn(&'a pb::TxnRequest),
    /// Watch keys.
    Watch(&'a pb::WatchCreateRequest),
    /// Revoke or renew a lease. This needs the permission to write all its keys.
    WriteLease(i64),
    /// Read the keys of a lease.
    ReadLease(i64),
    /// Read the roles of a user.
    UserGet(&'a str),
    /// Read the permissions of a role.
    RoleGet(&'a str),
    /// An action that any authenticated user may perform.
    Authenticated,
    /// An action that only root may do.
    Admin,
}

impl Store {
    /// Checks that `caller` has the permission for `action`. While authentication is disabled, every caller has all
    /// permissions.
    ///
    /// # Errors
    /// [`Error::UserEmpty`] if there is no user, [`Error::OldRevision`] if users or roles have changed since the caller
    /// was authenticated, [`Error::PermissionDenied`], [`Error::UserNotFound`] if the action needs root.
    pub fn authorize(
        &self,
        caller: &Caller,
        action: Action<'_>,
        leases: &impl LeaseKeys,
    ) -> Result<(), Error> {
        if !self.is_enabled() {
            return Ok(());
        }
        let user = self.user(&caller.username);
        let check = Authorizer { store: self, caller, user, leases, writable_lease: Cell::new(0) };
        match action {
            Action::Range(request) => check.read(&request.key, &request.range_end),
            Action::Put(request) => check.put(request),
            Action::DeleteRange(request) => check.delete_range(request),
            Action::Txn(request) => check.txn(request),
            Action::Watch(request) => check.watch(request),
            Action::WriteLease(lease) => check.lease(Access::Write, lease),
            Action::ReadLease(lease) => check.lease(Access::Read, lease),
            Action::UserGet(name) if name == caller.username => Ok(()),
            Action::RoleGet(name) if check.has_role(name) => Ok(()),
            Action::Authenticated if caller.is_anonymous() => Err(Error::UserEmpty),
            Action::Authenticated => Ok(()),
            Action::UserGet(_) | Action::RoleGet(_) | Action::Admin => check.admin(),
        }
    }
}

/// Authorizes one request.
struct Authorizer<'a, L> {
    store: &'a Store,
    caller: &'a Caller,
    user: Option<&'a User>,
    leases: &'a L,
    /// The most recent lease whose keys the caller was found to have write permission for. It is cached because the
    /// puts of a transaction often share a lease with many keys.
    writable_lease: Cell<i64>,
}

impl<L: LeaseKeys> Authorizer<'_, L> {
    fn has_role(&self, role: &str) -> bool {
        self.user.is_some_and(|user| user.has_role(role))
    }

    /// Requires the root role. A stale auth revision is accepted, because this check does not depend on key
    /// permissions.
    fn admin(&self) -> Result<(), Error> {
        if self.caller.username.is_empty() {
            return Err(Error::UserEmpty);
        }
        match self.user {
            None => Err(Error::UserNotFound),
            Some(user) if user.is_root() => Ok(()),
            Some(_) => Err(Error::PermissionDenied),
        }
    }

    fn keys(&self, access: Access, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        if self.caller.revision == 0 {
            return Err(Error::UserEmpty);
        }
        if self.caller.revision < self.store.revision() {
            return Err(Error::OldRevision);
        }
        let user = self.user.ok_or(Error::PermissionDenied)?;
        if user.is_root() || self.store.permissions(user).allows(access, key, range_end) {
            return Ok(());
        }
        Err(Error::PermissionDenied)
    }

    fn read(&self, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        self.keys(Access::Read, key, range_end)
    }

    fn write(&self, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        self.keys(Access::Write, key, range_end)
    }

    fn put(&self, request: &pb::PutRequest) -> Result<(), Error> {
        self.write(&request.key, b"")?;
        // Revoking a lease deletes its keys. So a user who attaches a key must also have the permission to revoke the
        // lease.
        if request.lease != 0 && request.lease != self.writable_lease.get() {
            self.lease(Access::Write, request.lease)?;
            self.writable_lease.set(request.lease);
        }
        if request.prev_kv { self.read(&request.key, b"") } else { Ok(()) }
    }

    fn delete_range(&self, request: &pb::DeleteRangeRequest) -> Result<(), Error> {
        self.write(&request.key, &request.range_end)?;
        if request.prev_kv { self.read(&request.key, &request.range_end) } else { Ok(()) }
    }

    fn watch(&self, request: &pb::WatchCreateRequest) -> Result<(), Error> {
        let key: &[u8] = if request.key.is_empty() { b"\0" } else { &request.key };
        self.read(key, &request.range_end)
    }

    fn txn(&self, request: &pb::TxnRequest) -> Result<(), Error> {
        for compare in &request.compare {
            self.read(&compare.key, &compare.range_end)?;
        }
        for op in request.success.iter().chain(&request.failure) {
            match &op.request {
                Some(Op::RequestRange(range)) => self.read(&range.key, &range.range_end)?,
                Some(Op::RequestPut(put)) => self.put(put)?,
                Some(Op::RequestDeleteRange(delete)) => self.delete_range(delete)?,
                Some(Op::RequestTxn(txn)) => self.txn(txn)?,
                None => {}
            }
        }
        Ok(())
    }

    fn lease(&self, access: Access, lease: i64) -> Result<(), Error> {
        if lease == 0 || self.admin().is_ok() {
            return Ok(());
        }
        // The order of the keys does not matter, because the error is the same for each.
        self.leases.try_for_each_key(lease, &mut |key| self.keys(access, key, b""))
    }
}

#[cfg(test)]
mod tests {
    use etched_proto::authpb::{Permission, permission::Type};

    use super::*;
    use crate::ROOT;

    /// Counts how often a lease's keys are iterated. Only the key of lease 1 is permitted.
    struct WalkCounter(Cell<usize>);

    impl LeaseKeys for WalkCounter {
        fn try_for_each_key(
            &self,
            lease: i64,
            check: &mut dyn FnMut(&[u8]) -> Result<(), Error>,
        ) -> Result<(), Error> {
            self.0.set(self.0.get() + 1);
            check(if lease == 1 { b"own" } else { b"foreign" })
        }
    }

    #[test]
    fn lease_shared_by_puts_in_a_txn_is_checked_once() {
        let mut store = Store::default();
        for name in [ROOT, "app"] {
            let user = pb::AuthUserAddRequest { name: name.into(), ..Default::default() };
            store.add_user(&user).unwrap();
            store.add_role(&pb::AuthRoleAddRequest { name: name.into() }).unwrap();
            store.grant_role(name, name).unwrap();
        }
        let own_key =
            Permission { perm_type: Type::Write as i32, key: "own".into(), ..Default::default() };
        let grant = pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm: Some(own_key) };
        store.grant_permission(&grant).unwrap();
        store.enable().unwrap();
        let caller = Caller { username: "app".into(), revision: store.revision() };
        let puts = |leases: [i64; 4]| {
            let put = |lease| pb::PutRequest { key: "own".into(), lease, ..Default::default() };
            let ops =
                leases.map(|lease| pb::RequestOp { request: Some(Op::RequestPut(put(lease))) });
            let txn = pb::TxnRequest { success: ops.into(), ..Default::default() };
            let counter = WalkCounter(Cell::new(0));
            (store.authorize(&caller, Action::Txn(&txn), &counter), counter.0.get())
        };
        assert_eq!(puts([1, 1, 0, 1]), (Ok(()), 1));
        assert_eq!(puts([1, 1, 2, 1]), (Err(Error::PermissionDenied), 2));
    }
}
