//! Errors from authorizing requests and from managing users and roles.

/// An auth error. The messages that clients see are in the error table of `etched_apply`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Error {
    /// Authentication cannot be enabled without the user root.
    #[error("root user does not exist")]
    RootUserNotExist,
    /// Authentication cannot be enabled if the user root does not have the role root.
    #[error("root user does not have root role")]
    RootRoleNotExist,
    /// A user with this name already exists.
    #[error("user already exists")]
    UserAlreadyExists,
    /// The user name is empty, or the request has no user.
    #[error("user name is empty")]
    UserEmpty,
    /// The user does not exist.
    #[error("user not found")]
    UserNotFound,
    /// A role with this name already exists.
    #[error("role already exists")]
    RoleAlreadyExists,
    /// The role does not exist.
    #[error("role not found")]
    RoleNotFound,
    /// The role name is empty.
    #[error("role name is empty")]
    RoleEmpty,
    /// The grant request contains no permission.
    #[error("permission not given")]
    PermissionNotGiven,
    /// Wrong user or password.
    #[error("authentication failed, invalid user ID or password")]
    Failed,
    /// A password was given for a user that has none, or the password hash is not valid base64.
    #[error("authentication failed, password was given for no password user")]
    NoPasswordUser,
    /// The user does not have the permission.
    #[error("permission denied")]
    PermissionDenied,
    /// The user does not have the role.
    #[error("role is not granted to the user")]
    RoleNotGranted,
    /// The role does not have the permission.
    #[error("permission is not granted to the role")]
    PermissionNotGranted,
    /// A login was attempted while authentication is disabled.
    #[error("authentication is not enabled")]
    NotEnabled,
    /// Users or roles have changed since the caller was authenticated.
    #[error("revision in header is old")]
    OldRevision,
    /// The change would lock out all users, or the permission's range is empty.
    #[error("invalid auth management")]
    InvalidManagement,
}
