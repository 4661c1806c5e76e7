//! The certificates that open connections have presented, so that they can be checked again after the CAs have changed.
//!
//! Connections with the same chain share one value, which lives as long as the last of them. The limit on connections
//! therefore bounds the table. This module closes no connection.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{Context, SHA256};
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::Expiry;
use crate::chain::{self, Purpose};
use crate::reloadable::locked;
use crate::roots::Roots;
use crate::x509::key::Algorithms;
use crate::x509::rejection::Rejection;

/// While the CAs stay the same, a chain is verified again after this time, because one of its certificates may have
/// expired.
const VERDICT_LIFETIME: Duration = Duration::from_secs(60);

/// The CAs that a server trusts now, and the chains of its open connections.
#[derive(Debug)]
pub(crate) struct PresentedChains {
    pub(crate) roots: Mutex<Arc<Roots>>,
    algorithms: Algorithms<'static>,
    by_digest: Mutex<HashMap<Vec<u8>, Weak<Presented>>>,
}

/// The certificate chain of one or more open connections.
#[derive(Debug)]
pub struct Presented {
    /// The name and the expiry of the client's own certificate.
    pub expiry: Expiry,
    chain: Vec<CertificateDer<'static>>,
    server: Arc<PresentedChains>,
    verdict: Mutex<Option<Verdict>>,
}

#[derive(Debug)]
struct Verdict {
    roots: Weak<Roots>,
    reached_at: Instant,
    rejection: Option<Rejection>,
}

impl PresentedChains {
    pub(crate) fn new(roots: Arc<Roots>, algorithms: Algorithms<'static>) -> Arc<Self> {
        Arc::new(Self { roots: Mutex::new(roots), algorithms, by_digest: Mutex::default() })
    }

    pub(crate) fn add(
        self: &Arc<Self>,
        chain: &[CertificateDer<'static>],
    ) -> Option<Arc<Presented>> {
        let leaf = chain.first()?;
        let mut digest = Context::new(&SHA256);
        chain.iter().for_each(|certificate| digest.update(certificate));
        let digest = digest.finish().as_ref().to_vec();
        let mut by_digest = locked(&self.by_digest);
        if let Some(known) = by_digest.get(&digest).and_then(Weak::upgrade) {
            return Some(known);
        }
        if by_digest.len() == by_digest.capacity() {
            by_digest.retain(|_, presented| presented.strong_count() > 0);
            let open = by_digest.len();
            by_digest.reserve(open);
        }
        let presented = Arc::new(Presented {
            expiry: Expiry::from_der(leaf)?,
            chain: chain.to_vec(),
            server: Arc::clone(self),
            verdict: Mutex::default(),
        });
        by_digest.insert(digest, Arc::downgrade(&presented));
        Some(presented)
    }
}

impl Presented {
    /// The memory that the chain takes.
    pub fn bytes(&self) -> usize {
        self.chain.iter().map(|certificate| certificate.len()).sum()
    }

    /// Returns why the current CAs would refuse a new connection with this chain. This may verify signatures.
    pub fn refusal(&self) -> Option<String> {
        let roots = Arc::clone(&locked(&self.server.roots));
        let mut verdict = locked(&self.verdict);
        verdict.take_if(|verdict| {
            verdict.roots.as_ptr() != Arc::as_ptr(&roots)
                || verdict.reached_at.elapsed() > VERDICT_LIFETIME
        });
        let verdict = verdict.get_or_insert_with(|| {
            let (leaf, rest) = self.chain.split_first().expect("a presented chain has a leaf");
            let algorithms = self.server.algorithms;
            let result =
                chain::verify(&roots, leaf, rest, Purpose::Client, algorithms, UnixTime::now());
            let roots = Arc::downgrade(&roots);
            Verdict { roots, reached_at: Instant::now(), rejection: result.err() }
        });
        verdict.rejection.map(|rejection| rejection.to_string())
    }
}
