//! Proves that a request comes from the process at a peer URL, and that this process knows the join secret.
//!
//! ```text
//! sender ── request with a random ticket ──> receiver ── status request to the sender's peer URL ──> ticket digest
//! ```
//! The digest is public, but the ticket cannot be derived from it. The digest covers the URLs that the ticket was sent
//! to, so the receiver cannot replay the ticket to another member.

use std::fmt;

use aws_lc_rs::hmac::{self, HMAC_SHA256, Key};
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

/// The secret that a process needs to join automatically. `Debug` does not print it.
#[derive(Clone)]
pub struct JoinSecret(Box<[u8]>);

impl JoinSecret {
    pub fn new(secret: &[u8]) -> Self {
        Self(secret.into())
    }

    /// Returns the proof for a process at these peer URLs. The proof is invalid for any other URLs.
    pub(crate) fn prove(&self, urls: &[String]) -> Vec<u8> {
        hmac::sign(&Key::new(HMAC_SHA256, &self.0), urls.join(",").as_bytes()).as_ref().to_vec()
    }

    pub(crate) fn accepts(&self, urls: &[String], proof: &[u8]) -> bool {
        hmac::verify(&Key::new(HMAC_SHA256, &self.0), urls.join(",").as_bytes(), proof).is_ok()
    }
}

impl fmt::Debug for JoinSecret {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("JoinSecret(***)")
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
