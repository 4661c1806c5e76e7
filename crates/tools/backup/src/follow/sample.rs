//! Reads and hashes all keys of a cluster, to compute its fingerprint. Also samples a single old key.

use etched_client::is_too_large;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::KeyValue;
use tonic::Status;

use super::{ANY_KEY, COMPACTED, ClusterError, Session};
use crate::fingerprint::KeyHashes;

/// Maximum number of keys in a response without values.
const NAMES_MAX: i64 = 10_000;
/// Maximum number of keys and of bytes in a response with values. etcd cannot limit a response's size, so an oversized
/// response is dropped and its keys are requested again in two halves.
const PAGE_KEYS: usize = 256;
const PAGE_BYTES: usize = 4 << 20;

impl Session {
    /// Hashes all keys at a revision that the connected member has applied. Returns `None` if the revision is
    /// compacted.
    pub(crate) async fn key_hashes(
        &self,
        revision: i64,
    ) -> Result<Option<KeyHashes>, ClusterError> {
        match self.read_key_hashes(revision).await {
            Err(status) if status.message() == COMPACTED => Ok(None),
            sample => Ok(Some(sample?)),
        }
    }

    /// Among the lowest keys, returns the most recently written one that has not changed since `revision`.
    pub(crate) async fn unchanged_key(
        &self,
        revision: i64,
    ) -> Result<Option<KeyValue>, ClusterError> {
        let request = pb::RangeRequest {
            key: ANY_KEY,
            range_end: ANY_KEY,
            keys_only: true,
            limit: NAMES_MAX,
            ..Default::default()
        };
        let names = self.channel.kv().range(request).await?.into_inner().kvs;
        let is_unchanged = |kv: &KeyValue| kv.mod_revision <= revision;
        let newest = names.into_iter().filter(is_unchanged).max_by_key(|kv| kv.mod_revision);
        let Some(name) = newest else { return Ok(None) };
        Ok(self.key_at(&name.key, 0).await?.filter(is_unchanged))
    }

    async fn read_key_hashes(&self, revision: i64) -> Result<KeyHashes, Status> {
        let at = pb::RangeRequest { revision, serializable: true, ..Default::default() };
        let mut sample = KeyHashes::default();
        let mut key = ANY_KEY;
        loop {
            // etcd counts all keys in the requested range for every response, so only these few keys-only requests use
            // an unbounded range.
            let request = pb::RangeRequest {
                key,
                range_end: ANY_KEY,
                keys_only: true,
                limit: NAMES_MAX,
                ..at.clone()
            };
            let names = self.channel.kv().range(request).await?.into_inner();
            self.read_values(&names.kvs, &at, &mut sample).await?;
            let Some(last) = names.kvs.last().filter(|_| names.more) else { break };
            key = [&*last.key, &[0]].concat().into();
        }
        sample.mark_complete(revision);
        Ok(sample)
    }

    async fn read_values(
        &self,
        mut rest: &[KeyValue],
        at: &pb::RangeRequest,
        sample: &mut KeyHashes,
    ) -> Result<(), Status> {
        let mut count = PAGE_KEYS;
        while !rest.is_empty() {
            let (page, later) = rest.split_at(count.min(rest.len()));
            let range_end = [&*page[page.len() - 1].key, &[0]].concat().into();
            let request = pb::RangeRequest { key: page[0].key.clone(), range_end, ..at.clone() };
            let mut client = self.channel.kv();
            if page.len() > 1 {
                client = client.max_decoding_message_size(PAGE_BYTES);
            }
            match client.range(request).await {
                Err(status) if is_too_large(&status) && page.len() > 1 => count = page.len() / 2,
                response => {
                    response?.into_inner().kvs.iter().for_each(|kv| sample.put(kv));
                    rest = later;
                    count = PAGE_KEYS.min(count + count / 4 + 1);
                }
            }
        }
        Ok(())
    }
}
