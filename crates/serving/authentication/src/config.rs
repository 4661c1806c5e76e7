//! The settings of authentication, with their defaults.

use std::path::PathBuf;
use std::time::Duration;

/// The kind of tokens.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum TokenKind {
    /// No tokens are issued, so password login is unavailable.
    Off,
    /// Random tokens that each member stores in memory.
    #[default]
    Simple,
    /// Signed tokens.
    Jwt(JwtOptions),
}

/// The settings for signed tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtOptions {
    /// The signing algorithm, as named in a token's header, such as `RS256`.
    pub sign_method: String,
    /// Path of the public key, in PEM.
    pub public_key: Option<PathBuf>,
    /// Path of the private key, in PEM. For the methods `HS...`, the file is the secret.
    pub private_key: Option<PathBuf>,
    /// Time after which a token expires.
    pub ttl: Duration,
}

/// The settings that apply when authentication is enabled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthConfig {
    /// The kind of tokens.
    pub token: TokenKind,
    /// Time after its last use at which a simple token expires.
    pub token_ttl: Duration,
    /// Cost of hashing a password, 4 to 31.
    pub bcrypt_cost: u64,
}

impl Default for AuthConfig {
    fn default() -> Self {
        Self {
            token: TokenKind::Simple,
            token_ttl: etched_permissions::SIMPLE_TOKEN_TTL,
            bcrypt_cost: 10,
        }
    }
}
