//! The errors of requests, and of changes of users and roles.

/// An auth error. The messages that clients see are in the error table of `etched_apply`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Error {
    /// Authentication cannot be enabled without the user root.
    #[error("root user does not exist")]
    RootUserNotExist,
    /// Authentication cannot be enabled if the user root does not have the role root.
    #[error("root user does not have root role")]
    RootRoleNotExist,
    /// The name is taken.
    #[error("user already exists")]
    UserAlreadyExists,
    /// A user without a name, or a request without a user.
    #[error("user name is empty")]
    UserEmpty,
    /// The user does not exist.
    #[error("user not found")]
    UserNotFound,
    /// The name is taken.
    #[error("role already exists")]
    RoleAlreadyExists,
    /// The role does not exist.
    #[error("role not found")]
    RoleNotFound,
    /// A role without a name.
    #[error("role name is empty")]
    RoleEmpty,
    /// A grant without a permission.
    #[error("permission not given")]
    PermissionNotGiven,
    /// Wrong user or password.
    #[error("authentication failed, invalid user ID or password")]
    Failed,
    /// A password for a user without one, or with a hash that is not base64.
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
