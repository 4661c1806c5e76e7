//! Changes of users: add, delete, grant and revoke roles.

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use etched_proto::etcdserverpb as pb;

use crate::row::StoredUser;
use crate::store::user_bytes;
use crate::{Error, ROOT, Row, Store, Table};

impl Store {
    /// Adds a user without roles.
    ///
    /// # Errors
    /// [`Error::UserEmpty`], [`Error::UserAlreadyExists`]; [`Error::NoPasswordUser`] if the hashed password is not
    /// base64.
    pub fn add_user(&mut self, request: &pb::AuthUserAddRequest) -> Result<Vec<Row>, Error> {
        if request.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        if self.user(&request.name).is_some() {
            return Err(Error::UserAlreadyExists);
        }
        let options = request.options.unwrap_or_default();
        let password = if options.no_password {
            Bytes::new()
        } else {
            password_hash(&request.password, &request.hashed_password)?
        };
        let user = StoredUser {
            name: Bytes::copy_from_slice(request.name.as_bytes()),
            password,
            roles: Vec::new(),
            options: Some(options),
        };
        Ok(vec![self.put_user(user), self.next_revision()])
    }

    /// Deletes a user.
    ///
    /// # Errors
    /// [`Error::InvalidManagement`] for root while authentication is enabled, [`Error::UserNotFound`].
    pub fn delete_user(&mut self, name: &str) -> Result<Vec<Row>, Error> {
        if self.is_enabled() && name == ROOT {
            return Err(Error::InvalidManagement);
        }
        let user = self.users.remove(name.as_bytes()).ok_or(Error::UserNotFound)?;
        self.memory_bytes -= user_bytes(&user.stored);
        Ok(vec![Row::deleted(Table::Users, name), self.next_revision()])
    }

    /// Changes a password. A user without a password stays without one.
    ///
    /// # Errors
    /// [`Error::UserNotFound`]; [`Error::NoPasswordUser`] if the hashed password is not base64.
    pub fn change_password(
        &mut self,
        request: &pb::AuthUserChangePasswordRequest,
    ) -> Result<Vec<Row>, Error> {
        let user = self.user(&request.name).ok_or(Error::UserNotFound)?;
        let password = if user.has_password() {
            password_hash(&request.password, &request.hashed_password)?
        } else {
            Bytes::new()
        };
        let user = StoredUser { password, ..user.stored.clone() };
        Ok(vec![self.put_user(user), self.next_revision()])
    }

    /// Grants a role to a user. Nothing changes if the user has it already. The role root does not have to exist.
    ///
    /// # Errors
    /// [`Error::UserNotFound`], [`Error::RoleNotFound`].
    pub fn grant_role(&mut self, name: &str, role: &str) -> Result<Vec<Row>, Error> {
        let user = self.user(name).ok_or(Error::UserNotFound)?;
        if role != ROOT && self.role(role).is_none() {
            return Err(Error::RoleNotFound);
        }
        let Err(position) = user.stored.find_role(role) else {
            return Ok(Vec::new());
        };
        let mut user = user.stored.clone();
        user.roles.insert(position, Bytes::copy_from_slice(role.as_bytes()));
        Ok(vec![self.put_user(user), self.next_revision()])
    }

    /// Revokes a role from a user.
    ///
    /// # Errors
    /// [`Error::InvalidManagement`] for the role root of the user root while authentication is enabled,
    /// [`Error::UserNotFound`], [`Error::RoleNotGranted`].
    pub fn revoke_role(&mut self, name: &str, role: &str) -> Result<Vec<Row>, Error> {
        if self.is_enabled() && name == ROOT && role == ROOT {
            return Err(Error::InvalidManagement);
        }
        let user = self.user(name).ok_or(Error::UserNotFound)?;
        if !user.has_role(role) {
            return Err(Error::RoleNotGranted);
        }
        let mut user = user.stored.clone();
        user.roles.retain(|role_name| role_name != role);
        Ok(vec![self.put_user(user), self.next_revision()])
    }

    /// The roles of a user.
    ///
    /// # Errors
    /// [`Error::UserNotFound`].
    pub fn user_roles(&self, name: &str) -> Result<Vec<String>, Error> {
        let user = self.user(name).ok_or(Error::UserNotFound)?;
        Ok(user.stored.roles.iter().map(|role| lossy_name(role)).collect())
    }

    /// The names of all users, in byte order.
    pub fn user_names(&self) -> Vec<String> {
        self.users.keys().map(|name| lossy_name(name)).collect()
    }
}

/// Returns the password hash to store. Only etcd releases before 3.5 wrote entries with plaintext passwords, and the
/// caller must already have hashed those.
fn password_hash(password: &str, hashed: &str) -> Result<Bytes, Error> {
    if !password.is_empty() && hashed.is_empty() {
        return Err(Error::NoPasswordUser);
    }
    decode_base64(hashed).map(Bytes::from).ok_or(Error::NoPasswordUser)
}

/// Decodes base64 like Go's standard decoder: padding is required, line ends are allowed everywhere, and the unused
/// bits of the last letter are ignored.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    const GO: GeneralPurpose = GeneralPurpose::new(
        &STANDARD,
        GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
    );
    let letters: Vec<u8> = text.bytes().filter(|byte| !matches!(byte, b'\r' | b'\n')).collect();
    GO.decode(letters).ok()
}

pub(crate) fn lossy_name(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

#[cfg(test)]
mod tests {
    use etched_proto::authpb;

    use super::*;

    #[test]
    fn base64_accepted_by_go_is_decoded() {
        let decoded = |text| decode_base64(text).map(|bytes| String::from_utf8(bytes).unwrap());
        assert_eq!(decoded(""), Some(String::new()));
        assert_eq!(decoded("Zg=="), Some("f".to_owned()));
        assert_eq!(decoded("Zm8="), Some("fo".to_owned()));
        assert_eq!(decoded("Zm9v"), Some("foo".to_owned()));
        assert_eq!(decoded("Zm\r\n9v\n"), Some("foo".to_owned()));
        assert_eq!(decoded("Zg=\n="), Some("f".to_owned()));
        assert_eq!(
            decoded("Zh=="),
            Some("f".to_owned()),
            "extra bits in the last character are ignored"
        );
        assert_eq!(decode_base64("+/+/"), Some(vec![0xfb, 0xff, 0xbf]));
    }

    #[test]
    fn base64_rejected_by_go_is_rejected() {
        for text in ["Z", "Zg", "Zg=", "Zg==Zg==", "=", "====", "Z===", "Zm9v Zm9v", "Zm9-", "é==="]
        {
            assert_eq!(decode_base64(text), None, "{text:?}");
        }
    }

    /// "hash" in base64.
    const HASH: &str = "aGFzaA==";

    fn user(name: &str) -> pb::AuthUserAddRequest {
        pb::AuthUserAddRequest {
            name: name.to_owned(),
            hashed_password: HASH.to_owned(),
            ..Default::default()
        }
    }

    fn without_password(name: &str) -> pb::AuthUserAddRequest {
        let options = Some(authpb::UserAddOptions { no_password: true });
        pb::AuthUserAddRequest { options, ..user(name) }
    }

    fn change(name: &str, hashed: &str) -> pb::AuthUserChangePasswordRequest {
        pb::AuthUserChangePasswordRequest {
            name: name.to_owned(),
            password: String::new(),
            hashed_password: hashed.to_owned(),
        }
    }

    fn role(name: &str) -> pb::AuthRoleAddRequest {
        pb::AuthRoleAddRequest { name: name.to_owned() }
    }

    fn store() -> Store {
        let mut store = Store::default();
        store.init_revision();
        store
    }

    fn enabled() -> Store {
        let mut store = store();
        store.add_user(&user(ROOT)).unwrap();
        store.grant_role(ROOT, ROOT).unwrap();
        store.enable().unwrap();
        store
    }

    #[test]
    fn auth_revision_increments_only_on_change() {
        let mut store = store();
        let mut revisions = vec![store.revision()];
        store.add_user(&user("a")).unwrap();
        revisions.push(store.revision());
        store.add_role(&role("r")).unwrap();
        store.grant_role("a", "r").unwrap();
        revisions.push(store.revision());
        assert_eq!(store.grant_role("a", "r"), Ok(Vec::new()));
        revisions.push(store.revision());
        store.change_password(&change("a", HASH)).unwrap();
        store.revoke_role("a", "r").unwrap();
        store.delete_user("a").unwrap();
        revisions.push(store.revision());
        assert_eq!(revisions, [1, 2, 4, 4, 7]);
        assert_eq!(store.init_revision(), Vec::new());
    }

    #[test]
    fn invalid_duplicate_and_unknown_names_are_rejected() {
        let mut store = store();
        assert_eq!(store.add_user(&user("")), Err(Error::UserEmpty));
        store.add_user(&user("a")).unwrap();
        assert_eq!(store.add_user(&user("a")), Err(Error::UserAlreadyExists));
        assert_eq!(store.delete_user("b"), Err(Error::UserNotFound));
        assert_eq!(store.grant_role("b", "r"), Err(Error::UserNotFound));
        assert_eq!(store.grant_role("a", "r"), Err(Error::RoleNotFound));
        assert_eq!(store.revoke_role("a", "r"), Err(Error::RoleNotGranted));
        assert_eq!(store.change_password(&change("b", HASH)), Err(Error::UserNotFound));
        assert_eq!(store.user_roles("b"), Err(Error::UserNotFound));
    }

    #[test]
    fn user_roles_are_sorted_and_root_role_need_not_exist() {
        let mut store = store();
        store.add_user(&user("a")).unwrap();
        for name in ["z", "b"] {
            store.add_role(&role(name)).unwrap();
        }
        for name in ["z", ROOT, "b"] {
            store.grant_role("a", name).unwrap();
        }
        assert_eq!(store.user_roles("a"), Ok(vec!["b".into(), "root".into(), "z".into()]));
        assert_eq!(store.role_permissions(ROOT), Err(Error::RoleNotFound));
    }

    #[test]
    fn enabling_auth_requires_root_and_prevents_its_removal() {
        let mut store = store();
        assert_eq!(store.enable(), Err(Error::RootUserNotExist));
        store.add_user(&user(ROOT)).unwrap();
        assert_eq!(store.enable(), Err(Error::RootRoleNotExist));
        store.grant_role(ROOT, ROOT).unwrap();
        let revision = store.revision();
        assert_eq!(store.enable(), Ok(vec![Row::enabled(true)]));
        assert_eq!(store.enable(), Ok(Vec::new()));
        assert_eq!(store.revision(), revision, "enabling auth does not change the revision");
        assert_eq!(store.delete_user(ROOT), Err(Error::InvalidManagement));
        assert_eq!(store.revoke_role(ROOT, ROOT), Err(Error::InvalidManagement));
        assert_eq!(store.delete_role(ROOT), Err(Error::InvalidManagement));
        store.disable();
        assert_eq!(store.revision(), revision + 1);
        assert_eq!(store.disable(), Vec::new());
        store.revoke_role(ROOT, ROOT).unwrap();
        store.delete_user(ROOT).unwrap();
    }

    #[test]
    fn password_hash_is_stored_except_for_no_password_users() {
        let mut store = enabled();
        store.add_user(&user("a")).unwrap();
        store.add_user(&without_password("c")).unwrap();
        let hash = |store: &Store, name| store.password(name).map(|password| password.hash);
        assert_eq!(hash(&store, "a"), Ok(Some("hash".into())));
        assert_eq!(hash(&store, "nobody"), Ok(None));
        assert_eq!(hash(&store, "c"), Err(Error::NoPasswordUser));
        store.change_password(&change("a", "")).unwrap();
        assert_eq!(hash(&store, "a"), Ok(Some(Bytes::new())));
        store.change_password(&change("c", HASH)).unwrap();
        assert!(store.users[&b"c"[..]].stored.password.is_empty());
        assert_eq!(store.authenticate("c"), Err(Error::Failed));
        assert_eq!(store.authenticate("nobody"), Err(Error::Failed));
        assert_eq!(store.authenticate("a"), Ok(()));
        store.disable();
        assert_eq!(store.authenticate("a"), Err(Error::NotEnabled));
        assert_eq!(hash(&store, "a"), Err(Error::NotEnabled));
    }

    #[test]
    fn add_user_rejects_invalid_base64_hash_and_plaintext_password() {
        let mut store = store();
        let invalid = pb::AuthUserAddRequest { hashed_password: "!".to_owned(), ..user("a") };
        assert_eq!(store.add_user(&invalid), Err(Error::NoPasswordUser));
        let clear = pb::AuthUserAddRequest {
            password: "secret".to_owned(),
            hashed_password: String::new(),
            ..user("a")
        };
        assert_eq!(store.add_user(&clear), Err(Error::NoPasswordUser));
        assert_eq!((store.revision(), store.user_names()), (1, Vec::new()));
    }

    #[test]
    fn store_round_trips_through_rows() {
        let mut store = enabled();
        store.add_role(&role("r")).unwrap();
        store.add_user(&without_password("c")).unwrap();
        let permission = authpb::Permission { key: "k".into(), ..Default::default() };
        let grant =
            pb::AuthRoleGrantPermissionRequest { name: "r".to_owned(), perm: Some(permission) };
        store.grant_permission(&grant).unwrap();
        store.grant_role("c", "r").unwrap();
        let auth = [Row::enabled(true), Row::revision(store.revision())];
        let rows = |rows: Vec<Row>| rows.into_iter().map(|row| (row.key, row.value.unwrap()));
        let users = store.users.values().map(|user| Row::user(&user.stored)).collect();
        let roles = store.roles.values().map(Row::role).collect();
        let restored = Store::restore(rows(auth.to_vec()), rows(users), rows(roles));
        assert_eq!(restored, Ok(store));
    }
}
