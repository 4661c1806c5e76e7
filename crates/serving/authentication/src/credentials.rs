//! The credentials of a call: its token, or the common name of its certificate.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use http::header::HeaderValue;

/// Number of bytes of a token's hash to show in the server log.
const FINGERPRINT_BYTES: usize = 6;

/// The credentials of a call. They are checked when they are needed, and again for each message of a stream, because a
/// token can expire.
#[derive(Clone, Default, Hash)]
pub struct Credentials(pub(super) Option<Arc<CredentialFields>>);

#[derive(Hash)]
pub(super) struct CredentialFields {
    pub(super) token: Option<HeaderValue>,
    pub(super) common_name: Option<String>,
    pub(super) through_gateway: bool,
}

static ANONYMOUS: Credentials = Credentials(None);

/// Provides the credentials of a call. While authentication is disabled, most calls use [`NoCredentials`], which takes
/// no space in their futures.
pub trait HasCredentials {
    /// The credentials.
    fn credentials(&self) -> &Credentials;
}

/// No credentials: for requests of this member itself, and for callers without any.
#[derive(Debug, Clone, Copy)]
pub struct NoCredentials;

impl HasCredentials for NoCredentials {
    fn credentials(&self) -> &Credentials {
        &ANONYMOUS
    }
}

impl HasCredentials for Credentials {
    fn credentials(&self) -> &Credentials {
        self
    }
}

impl HasCredentials for &Credentials {
    fn credentials(&self) -> &Credentials {
        self
    }
}

impl From<NoCredentials> for Credentials {
    fn from(_: NoCredentials) -> Self {
        Self(None)
    }
}

impl Credentials {
    /// Whether the call has neither a token nor a certificate name.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the user name from the client certificate. Returns `None` if there is a token, which takes precedence,
    /// or if the call came through the JSON gateway.
    pub fn certificate_user(&self) -> Option<&str> {
        let fields = self.0.as_ref()?;
        fields.common_name.as_deref().filter(|_| fields.token.is_none() && !fields.through_gateway)
    }

    /// Returns the token, so that it can be forwarded to another member.
    pub fn token(&self) -> Option<HeaderValue> {
        self.0.as_ref()?.token.clone()
    }

    /// Creates the credentials of a call. A token in the metadata takes precedence over the certificate's common name.
    /// `common_name` is set only if client certificates are required.
    pub fn new(
        token: Option<&HeaderValue>,
        common_name: Option<&str>,
        through_gateway: bool,
    ) -> Self {
        if token.is_none() && common_name.is_none() {
            return Self(None);
        }
        let common_name = common_name.map(str::to_owned);
        Self(Some(Arc::new(CredentialFields {
            token: token.cloned(),
            common_name,
            through_gateway,
        })))
    }
}

/// Returns a short hash that identifies a token in the server log, but cannot be used to log in.
pub(super) fn fingerprint(token: &[u8]) -> String {
    HEXLOWER.encode(&digest(&SHA256, token).as_ref()[..FINGERPRINT_BYTES])
}
