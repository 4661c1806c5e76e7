//! Collects the peer URLs of processes that treat the local process as a member of their cluster. The URLs are
//! unauthenticated, so they are used only as addresses to query.

use etched_transport::peer_urls;
use parking_lot::Mutex;

/// Maximum number of recorded callers. Further callers are ignored until the list is drained.
const CALLERS_MAX: usize = 8;
/// Maximum number of URLs recorded per caller.
const URLS_MAX: usize = 4;

#[derive(Debug, Default)]
pub struct UnknownPeers(Mutex<Vec<Vec<String>>>);

impl UnknownPeers {
    /// Records the sender of a raft request, given its `X-PeerURLs` header.
    pub fn add(&self, header: &str) {
        let urls: Vec<String> = header.split(',').take(URLS_MAX).map(str::to_owned).collect();
        let mut peers = self.0.lock();
        if let Some(urls) = peer_urls(&urls)
            && peers.len() < CALLERS_MAX
            && !peers.contains(&urls)
        {
            peers.push(urls);
        }
    }

    pub(crate) fn take(&self) -> Vec<Vec<String>> {
        std::mem::take(&mut self.0.lock())
    }
}
