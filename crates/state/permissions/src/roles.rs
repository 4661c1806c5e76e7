//! Changes of roles: add, delete, grant and revoke permissions.

use bytes::Bytes;
use etched_proto::authpb;
use etched_proto::authpb::permission::Type;
use etched_proto::etcdserverpb as pb;

use crate::row::StoredUser;
use crate::store::{permissions_bytes, role_bytes};
use crate::users::lossy_name;
use crate::{Error, ROOT, Row, Store, Table, go_sort};

impl Store {
    /// Adds a role without permissions.
    ///
    /// # Errors
    /// [`Error::RoleEmpty`], [`Error::RoleAlreadyExists`].
    pub fn add_role(&mut self, request: &pb::AuthRoleAddRequest) -> Result<Vec<Row>, Error> {
        if request.name.is_empty() {
            return Err(Error::RoleEmpty);
        }
        if self.role(&request.name).is_some() {
            return Err(Error::RoleAlreadyExists);
        }
        let name = Bytes::copy_from_slice(request.name.as_bytes());
        let role = authpb::Role { name: name.clone(), key_permission: Vec::new() };
        self.memory_bytes += role_bytes(&role);
        self.roles.insert(name, role);
        self.role_changed(&request.name)
    }

    /// Deletes a role, and revokes it from all users.
    ///
    /// # Errors
    /// [`Error::InvalidManagement`] for root while authentication is enabled, [`Error::RoleNotFound`].
    pub fn delete_role(&mut self, name: &str) -> Result<Vec<Row>, Error> {
        if self.is_enabled() && name == ROOT {
            return Err(Error::InvalidManagement);
        }
        let role = self.roles.remove(name.as_bytes()).ok_or(Error::RoleNotFound)?;
        self.memory_bytes -= role_bytes(&role);
        let mut rows = vec![Row::deleted(Table::Roles, name)];
        for mut user in self.users_with_role(name) {
            user.roles.retain(|role_name| role_name != name);
            rows.push(self.put_user(user));
        }
        rows.push(self.next_revision());
        Ok(rows)
    }

    /// Grants a permission to a role, or changes the type of the permission with the same range.
    ///
    /// Like etcd, this considers only the first existing permission with the same start key. If its `range_end`
    /// differs, the new permission is added. Permissions are also sorted as in etcd; see [`go_sort`].
    ///
    /// # Errors
    /// [`Error::PermissionNotGiven`], [`Error::InvalidManagement`] for a range without keys,
    /// [`Error::RoleNotFound`].
    pub fn grant_permission(
        &mut self,
        request: &pb::AuthRoleGrantPermissionRequest,
    ) -> Result<Vec<Row>, Error> {
        let permission = request.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
        if !is_valid_range(permission) {
            return Err(Error::InvalidManagement);
        }
        let permissions = self.role_permissions_mut(&request.name)?;
        let first = permissions.partition_point(|granted| granted.key < permission.key);
        match permissions.get_mut(first) {
            Some(existing)
                if existing.key == permission.key && existing.range_end == permission.range_end =>
            {
                existing.perm_type = permission.perm_type;
            }
            _ => {
                permissions.push(permission.clone());
                go_sort::sort(permissions);
                self.memory_bytes += permissions_bytes(std::slice::from_ref(permission));
            }
        }
        self.role_changed(&request.name)
    }

    /// Whether [`Self::grant_permission`] would keep an older permission for the same range that allows an access which
    /// the new permission does not allow.
    pub fn grant_leaves_conflicting_permission(
        &self,
        request: &pb::AuthRoleGrantPermissionRequest,
    ) -> bool {
        let (Some(role), Some(new)) = (self.role(&request.name), &request.perm) else {
            return false;
        };
        let mut missed = role.key_permission.iter().filter(|old| old.key == new.key).skip(1);
        new.perm_type != Type::Readwrite as i32
            && missed.any(|old| {
                old.range_end == new.range_end
                    && old.perm_type != new.perm_type
                    && Type::try_from(old.perm_type).is_ok()
            })
    }

    /// Revokes a permission from a role.
    ///
    /// # Errors
    /// [`Error::RoleNotFound`], [`Error::PermissionNotGranted`].
    pub fn revoke_permission(
        &mut self,
        request: &pb::AuthRoleRevokePermissionRequest,
    ) -> Result<Vec<Row>, Error> {
        let permissions = self.role_permissions_mut(&request.role)?;
        let before = permissions_bytes(permissions);
        permissions
            .retain(|granted| granted.key != request.key || granted.range_end != request.range_end);
        let removed = before - permissions_bytes(permissions);
        if removed == 0 {
            return Err(Error::PermissionNotGranted);
        }
        self.memory_bytes -= removed;
        self.role_changed(&request.role)
    }

    /// The permissions of a role, in the order of their keys. The role root has one permission for all keys.
    ///
    /// # Errors
    /// [`Error::RoleNotFound`].
    pub fn role_permissions(&self, name: &str) -> Result<Vec<authpb::Permission>, Error> {
        let role = self.role(name).ok_or(Error::RoleNotFound)?;
        if name == ROOT {
            return Ok(vec![authpb::Permission {
                perm_type: Type::Readwrite as i32,
                key: Bytes::new(),
                range_end: Bytes::from_static(b"\0"),
            }]);
        }
        Ok(role.key_permission.clone())
    }

    /// The names of all roles, in byte order.
    pub fn role_names(&self) -> Vec<String> {
        self.roles.keys().map(|name| lossy_name(name)).collect()
    }

    fn role_permissions_mut(&mut self, role: &str) -> Result<&mut Vec<authpb::Permission>, Error> {
        let role = self.roles.get_mut(role.as_bytes()).ok_or(Error::RoleNotFound)?;
        Ok(&mut role.key_permission)
    }

    fn users_with_role(&self, role: &str) -> Vec<StoredUser> {
        let users = self.users.values().filter(|user| user.has_role(role));
        users.map(|user| user.stored.clone()).collect()
    }
}

/// Whether the range of a permission can contain keys: it is a single key, it has no end, or its end is after its
/// start.
fn is_valid_range(permission: &authpb::Permission) -> bool {
    let key = &permission.key[..];
    let end = &permission.range_end[..];
    !key.is_empty() && (end.is_empty() || end == b"\0" || key < end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::permissions::Access;

    fn store() -> Store {
        let mut store = Store::default();
        store.init_revision();
        store.add_role(&pb::AuthRoleAddRequest { name: "r".to_owned() }).unwrap();
        store
    }

    fn grant(
        kind: i32,
        key: &'static str,
        end: &'static str,
    ) -> pb::AuthRoleGrantPermissionRequest {
        let permission =
            authpb::Permission { perm_type: kind, key: key.into(), range_end: end.into() };
        pb::AuthRoleGrantPermissionRequest { name: "r".to_owned(), perm: Some(permission) }
    }

    fn permissions(store: &Store) -> Vec<(i32, String, String)> {
        let permissions = store.role_permissions("r").unwrap().into_iter();
        permissions
            .map(|granted| {
                (granted.perm_type, lossy_name(&granted.key), lossy_name(&granted.range_end))
            })
            .collect()
    }

    fn permission(kind: i32, key: &str, end: &str) -> (i32, String, String) {
        (kind, key.to_owned(), end.to_owned())
    }

    #[test]
    fn grant_on_same_range_replaces_permission_and_bumps_revision() {
        let mut store = store();
        store.grant_permission(&grant(0, "b", "c")).unwrap();
        store.grant_permission(&grant(2, "a", "")).unwrap();
        store.grant_permission(&grant(1, "b", "c")).unwrap();
        assert_eq!(permissions(&store), [permission(2, "a", ""), permission(1, "b", "c")]);
        let revision = store.revision();
        store.grant_permission(&grant(1, "b", "c")).unwrap();
        assert_eq!(store.revision(), revision + 1);
        store.grant_permission(&grant(77, "b", "c")).unwrap();
        assert_eq!(permissions(&store)[1].0, 77, "an unknown type is kept");
    }

    #[test]
    fn grant_replaces_only_first_permission_with_same_start_key() {
        let mut store = store();
        for end in ["c", "d", "d"] {
            store.grant_permission(&grant(0, "b", end)).unwrap();
        }
        let ends: Vec<String> = permissions(&store).into_iter().map(|granted| granted.2).collect();
        assert_eq!(ends, ["c", "d", "d"]);
        let revoke = pb::AuthRoleRevokePermissionRequest {
            role: "r".to_owned(),
            key: "b".into(),
            range_end: "d".into(),
        };
        store.revoke_permission(&revoke).unwrap();
        assert_eq!(permissions(&store), [permission(0, "b", "c")]);
        assert_eq!(store.revoke_permission(&revoke), Err(Error::PermissionNotGranted));
    }

    #[test]
    fn grant_rejects_empty_range_missing_permission_and_unknown_role() {
        let mut store = store();
        for (key, end) in [("", ""), ("", "b"), ("b", "a"), ("b", "b")] {
            let refused = store.grant_permission(&grant(0, key, end));
            assert_eq!(refused, Err(Error::InvalidManagement), "{key:?} {end:?}");
        }
        store.grant_permission(&grant(0, "b", "\0")).unwrap();
        let without_permission =
            pb::AuthRoleGrantPermissionRequest { perm: None, ..grant(0, "b", "") };
        assert_eq!(store.grant_permission(&without_permission), Err(Error::PermissionNotGiven));
        let missing = pb::AuthRoleGrantPermissionRequest { name: "x".into(), ..grant(0, "b", "") };
        assert_eq!(store.grant_permission(&missing), Err(Error::RoleNotFound));
    }

    #[test]
    fn permissions_are_merged_lazily_on_first_request() {
        let mut store = store();
        let user = pb::AuthUserAddRequest { name: "u".to_owned(), ..Default::default() };
        store.add_user(&user).unwrap();
        store.grant_role("u", "r").unwrap();
        let reads = |store: &Store, key: &[u8]| {
            store.permissions(store.user("u").unwrap()).allows(Access::Read, key, b"")
        };
        assert!(!reads(&store, b"a"));
        for key in ["a", "b", "c"] {
            store.grant_permission(&grant(0, key, "")).unwrap();
            assert!(
                !store.user("u").unwrap().is_merged(),
                "permissions are not merged after granting {key}"
            );
        }
        assert!(reads(&store, b"a") && reads(&store, b"c"));
        assert!(store.user("u").unwrap().is_merged());
        let revoke = pb::AuthRoleRevokePermissionRequest {
            role: "r".to_owned(),
            key: "b".into(),
            range_end: "".into(),
        };
        store.revoke_permission(&revoke).unwrap();
        assert!(!reads(&store, b"b") && reads(&store, b"c"));
    }

    #[test]
    fn deleting_role_revokes_it_from_users() {
        let mut store = store();
        let user = pb::AuthUserAddRequest { name: "u".to_owned(), ..Default::default() };
        store.add_user(&user).unwrap();
        store.grant_role("u", "r").unwrap();
        let rows = store.delete_role("r").unwrap();
        assert_eq!(rows.len(), 3, "{rows:?}");
        assert_eq!(store.user_roles("u"), Ok(Vec::new()));
        assert_eq!(store.delete_role("r"), Err(Error::RoleNotFound));
        assert_eq!(store.role_names(), Vec::<String>::new());
    }

    #[test]
    fn role_names_are_validated_and_root_role_covers_all_keys() {
        let mut store = store();
        let add = |name: &str| pb::AuthRoleAddRequest { name: name.to_owned() };
        assert_eq!(store.add_role(&add("")), Err(Error::RoleEmpty));
        assert_eq!(store.add_role(&add("r")), Err(Error::RoleAlreadyExists));
        store.add_role(&add(ROOT)).unwrap();
        let root_permissions = store.role_permissions(ROOT).unwrap();
        assert_eq!(
            (&root_permissions[0].key[..], &root_permissions[0].range_end[..]),
            (&b""[..], &b"\0"[..])
        );
    }
}
