//! The settings that must never appear in a log.

use std::fmt;

use aws_lc_rs::hmac::{self, HMAC_SHA256, Key};

/// The password of the root user, or why it cannot be read. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq)]
pub struct RootPassword(Result<String, String>);

impl RootPassword {
    /// Represents a password that could not be read. A member that has to create the root user then refuses to
    /// start. Other members do not need the password.
    pub fn unreadable(reason: String) -> Self {
        Self(Err(reason))
    }

    /// Returns the password.
    ///
    /// # Errors
    /// The reason why it could not be read.
    pub fn read(&self) -> Result<&str, &str> {
        self.0.as_deref().map_err(String::as_str)
    }
}

impl From<String> for RootPassword {
    fn from(password: String) -> Self {
        Self(Ok(password))
    }
}

impl fmt::Debug for RootPassword {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("RootPassword(***)")
    }
}

/// The secret that a process needs to join automatically. `Debug` does not print it.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinSecret(Box<[u8]>);

impl JoinSecret {
    /// Creates a secret from its bytes.
    pub fn new(secret: impl AsRef<[u8]>) -> Self {
        Self(secret.as_ref().into())
    }

    /// Returns the proof for a process at these peer URLs. The proof is invalid for any other URLs.
    pub fn prove(&self, urls: &[String]) -> Vec<u8> {
        hmac::sign(&Key::new(HMAC_SHA256, &self.0), urls.join(",").as_bytes()).as_ref().to_vec()
    }

    /// Whether `proof` comes from a process at these peer URLs that has the same secret.
    pub fn accepts(&self, urls: &[String], proof: &[u8]) -> bool {
        hmac::verify(&Key::new(HMAC_SHA256, &self.0), urls.join(",").as_bytes(), proof).is_ok()
    }
}

impl fmt::Debug for JoinSecret {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("JoinSecret(***)")
    }
}
