//! Proves that a request comes from the process at a peer URL, and that this process knows the join secret.
//!
//! ```text
//! sender ── request with a random ticket ──> receiver ── status request to the sender's peer URL ──> ticket digest
//! ```
//! The digest is public, but the ticket cannot be derived from it. The digest covers the URLs that the ticket was sent
//! to, so the receiver cannot replay the ticket to another member.

use aws_lc_rs::hmac::{self, HMAC_SHA256, Key};
pub use etched_settings::JoinSecret;
use serde::{Deserialize, Serialize};

/// A random value for one request.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Ticket([u8; 16]);

impl Ticket {
    pub(crate) fn random() -> Self {
        Self(random())
    }

    /// Returns the digest that the sender publishes in its status during a request to the member at `helper_urls`.
    pub(crate) fn digest(&self, helper_urls: &[String]) -> Vec<u8> {
        hmac::sign(&Key::new(HMAC_SHA256, &self.0), helper_urls.join(",").as_bytes())
            .as_ref()
            .to_vec()
    }
}

/// Returns a random number that identifies one run of a member.
pub(crate) fn nonce() -> u64 {
    u64::from_le_bytes(random())
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the OS random source is available");
    bytes
}
