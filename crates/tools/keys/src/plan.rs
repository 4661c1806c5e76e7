//! Works out the writes that make a range of a cluster match a source, and then makes them.
//!
//! ```text
//! cluster at the previewed revision ──┬──> differences ──> rules ──> compared with the cluster now ──> spool
//! source ─────────────────────────────┘                                       transactions <──apply────┘
//! ```
//! The preview and the writes can be separate runs. The second run is given the revision of the first, and so finds
//! the same differences. Of those, a key that has changed since is a conflict, unless it already has the wanted state.
//! An interrupted run can therefore be repeated.
//!
//! Nothing is written before the whole plan is known, or if it has a conflict. A key that changes even later fails its
//! transaction, and no further transaction is started.

use std::collections::{BTreeMap, btree_map};

use bytes::Bytes;
use etched_proto::etcdserverpb as pb;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryStreamExt as _};
use prost::Message as _;

use crate::cluster::Cluster as _;
use crate::compare::{Counts, Cursor, Difference, Rows, differences, is_same};
use crate::connection::Connection;
use crate::error::Error;
use crate::range::{KeyRange, holds_quotas};
use crate::rules::{Rules, Skip};
use crate::scan::{current_revision, scan};
use crate::spool::{Position, Spool};
use crate::write::{Fill, Limits, Outcome, Write, write};

#[derive(Debug, Clone, Copy)]
pub struct Options {
    pub rules: Rules,
    pub limits: Limits,
    /// The revision of an earlier preview. By default, the cluster is compared as it is now.
    pub shown: Option<i64>,
    /// Maximum number of transactions in flight. With more than one, later ones may succeed although one fails.
    pub in_flight_max: usize,
    /// Whether a plan of one transaction is split if the cluster's limits are lower than `limits`.
    pub may_split: bool,
    /// Whether a value that is too large for a transaction is written without a guard.
    pub allows_large_values: bool,
}

/// What a plan does about a difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    Write,
    Skip(Skip),
    /// The key has got the wanted state since the preview.
    Done,
    /// The key has changed in another way since the preview.
    Conflict,
}

#[derive(Debug)]
pub struct Plan {
    /// The revision at which the cluster was compared.
    pub revision: i64,
    /// The writes that remain to be made.
    pub counts: Counts,
    pub skipped: BTreeMap<Skip, u64>,
    /// The number of keys that are [`Decision::Done`].
    pub done: u64,
    /// The number of transactions that the writes need.
    pub transactions: u64,
    /// A checksum of all writes of the preview, including those that are done.
    pub checksum: u32,
    /// The leases that the writes need, and that have ended, in ascending order.
    pub ended_leases: Vec<i64>,
    /// The first key that is a [`Decision::Conflict`].
    conflict: Option<Bytes>,
    options: Options,
    writes: Spool,
    fill: Fill,
}

/// A plan that was not applied completely.
#[derive(Debug)]
pub struct Stopped {
    pub error: Error,
    /// The number of keys that are known to be written.
    pub written: u64,
}

impl Plan {
    /// Compares `keys` in the cluster with `source`, and calls `visit` with each difference, whose old state is the
    /// cluster's. Writes nothing.
    ///
    /// # Errors
    /// [`Error::PreviewCompacted`], or an error from reading either side.
    pub async fn new(
        cluster: &Connection,
        keys: &KeyRange,
        source: Rows<'_>,
        options: Options,
        visit: &mut dyn FnMut(&Difference, Decision),
    ) -> Result<Self, Error> {
        let now = current_revision(cluster, keys).await?.revision;
        let revision = options.shown.unwrap_or(now);
        let scan_at = |revision| {
            let explain = move |error| match error {
                Error::Compacted => Error::PreviewCompacted(revision),
                error => error,
            };
            scan(cluster, keys, revision).map_err(explain).boxed_local()
        };
        let mut plan = Self::empty(revision, options);
        let mut current = (revision != now).then(|| Cursor::new(scan_at(now)));
        let mut ended = BTreeMap::from([(0, false)]);
        let mut found = differences(scan_at(revision), source);
        while let Some(difference) = found.try_next().await? {
            if difference.old.iter().chain(&difference.new).any(holds_quotas) {
                continue;
            }
            let lease = difference.new.as_ref().map_or(0, |kv| kv.lease);
            if let btree_map::Entry::Vacant(unknown) = ended.entry(lease) {
                unknown.insert(!cluster.has_lease(lease).await?);
            }
            let decision = match (options.rules.skip(&difference, ended[&lease]), &mut current) {
                (Some(reason), _) => Decision::Skip(reason),
                (None, Some(current)) => recheck(&difference, current).await?,
                (None, None) => Decision::Write,
            };
            if decision == Decision::Write && ended[&lease] {
                plan.ended_leases.push(lease);
            }
            visit(&difference, decision);
            plan.add(difference, decision)?;
        }
        plan.ended_leases.sort_unstable();
        plan.ended_leases.dedup();
        Ok(plan)
    }

    fn empty(revision: i64, options: Options) -> Self {
        Self {
            revision,
            counts: Counts::default(),
            skipped: BTreeMap::new(),
            done: 0,
            transactions: 0,
            checksum: 0,
            ended_leases: Vec::new(),
            conflict: None,
            options,
            writes: Spool::new(),
            fill: Fill::default(),
        }
    }

    fn add(&mut self, difference: Difference, decision: Decision) -> Result<(), Error> {
        let action = difference.action();
        let write = Write::from(difference);
        match decision {
            Decision::Skip(reason) => {
                *self.skipped.entry(reason).or_default() += 1;
                return Ok(());
            }
            Decision::Done => self.done += 1,
            Decision::Conflict => _ = self.conflict.get_or_insert_with(|| write.key.clone()),
            Decision::Write => {
                self.counts.add(action);
                self.transactions += u64::from(self.fill.add(&write, self.options.limits));
                self.writes.push(&write)?;
            }
        }
        self.checksum = crc32c::crc32c_append(self.checksum, &write.encode_to_vec());
        Ok(())
    }

    /// # Errors
    /// [`Error::Changed`] if a key has changed since the preview.
    pub fn check(&self) -> Result<(), Error> {
        let changed = |key| Err(Error::Changed { key, revision: self.revision });
        self.conflict.clone().map_or(Ok(()), changed)
    }

    /// Makes the writes. `ttls` has the TTL for each of [`ended_leases`](Self::ended_leases). Calls `progress` with the
    /// number of keys written so far.
    ///
    /// # Errors
    /// [`Stopped`]. Earlier transactions remain applied.
    pub async fn apply(
        &mut self,
        cluster: &Connection,
        ttls: &[i64],
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), Stopped> {
        let mut failure = self.prepare(cluster, ttls).await.err();
        let sender = Sender {
            cluster,
            revision: self.revision,
            may_split: self.options.may_split || self.transactions > 1,
            allows_large_values: self.options.allows_large_values,
        };
        let mut next = (Position::default(), self.counts.total());
        let mut in_flight = FuturesUnordered::new();
        let mut written = 0;
        loop {
            while failure.is_none() && next.1 > 0 && in_flight.len() < self.options.in_flight_max {
                match self.next_batch(&mut next) {
                    Ok(batch) => in_flight.push(sender.send(batch)),
                    Err(error) => failure = Some(error),
                }
            }
            let Some((count, result)) = in_flight.next().await else { break };
            written += count as u64;
            progress(written);
            failure = failure.or(result.err());
        }
        failure.map_or(Ok(()), |error| Err(Stopped { error, written }))
    }

    async fn prepare(&self, cluster: &Connection, ttls: &[i64]) -> Result<(), Error> {
        assert_eq!(ttls.len(), self.ended_leases.len(), "each ended lease needs a TTL");
        assert!(self.options.in_flight_max > 0, "the writes need a transaction");
        self.check()?;
        for (id, ttl) in self.ended_leases.iter().zip(ttls) {
            cluster.grant(*id, *ttl).await?;
        }
        Ok(())
    }

    /// Reads the writes of one transaction, and advances the position and the number of remaining writes.
    fn next_batch(&mut self, (at, left): &mut (Position, u64)) -> Result<Vec<Write>, Error> {
        let mut fill = Fill::default();
        let mut batch = Vec::new();
        while *left > 0 {
            let (write, next) = self.writes.get(*at)?;
            if fill.add(&write, self.options.limits) && !batch.is_empty() {
                break;
            }
            batch.push(write);
            (*at, *left) = (next, *left - 1);
        }
        Ok(batch)
    }
}

/// Compares a difference of the preview with the key's current state.
async fn recheck(difference: &Difference, current: &mut Cursor<'_>) -> Result<Decision, Error> {
    let now = current.find(&difference.kv().key).await?;
    let [previewed, actual] = [&difference.old, &now].map(|kv| Some(kv.as_ref()?.mod_revision));
    Ok(if previewed == actual {
        Decision::Write
    } else if is_same(now.as_ref(), difference.new.as_ref()) {
        Decision::Done
    } else {
        Decision::Conflict
    })
}

/// Sends the transactions of a plan.
struct Sender<'c> {
    cluster: &'c Connection,
    revision: i64,
    may_split: bool,
    allows_large_values: bool,
}

impl Sender<'_> {
    /// Writes a batch, in parts if the cluster finds it too large. Also returns the number of keys written.
    async fn send(&self, batch: Vec<Write>) -> (usize, Result<(), Error>) {
        let mut written = 0;
        let mut part_len = batch.len();
        while written < batch.len() {
            let part = &batch[written..batch.len().min(written + part_len)];
            match self.send_part(part).await {
                Ok(()) => written += part.len(),
                Err(Error::NotAtomic) if self.may_split => part_len = part.len() / 2,
                Err(error) => return (written, Err(error)),
            }
        }
        (written, Ok(()))
    }

    async fn send_part(&self, part: &[Write]) -> Result<(), Error> {
        match (write(self.cluster, part).await?, part) {
            (Outcome::Written { .. }, _) => Ok(()),
            (Outcome::NoLease, _) => Err(Error::NoLease),
            (Outcome::TooLarge, [only]) => self.send_large(only).await,
            (Outcome::TooLarge, _) => Err(Error::NotAtomic),
            (Outcome::Conflict, _) => {
                for write in part {
                    self.check_unchanged(write).await?;
                }
                // A key was created, and has been deleted again.
                Err(Error::Changed { key: part[0].key.clone(), revision: self.revision })
            }
        }
    }

    async fn mod_revision(&self, key: &Bytes, revision: i64) -> Result<i64, Error> {
        let request =
            pb::RangeRequest { key: key.clone(), revision, keys_only: true, ..Default::default() };
        let response = self.cluster.range(request, usize::MAX).await?;
        Ok(response.kvs.first().map_or(0, |kv| kv.mod_revision))
    }

    async fn check_unchanged(&self, write: &Write) -> Result<(), Error> {
        if self.mod_revision(&write.key, 0).await? == write.expected {
            return Ok(());
        }
        Err(Error::Changed { key: write.key.clone(), revision: self.revision })
    }

    /// Writes a value that leaves no room for a guard. A write between the check and the put is replaced, and reported.
    async fn send_large(&self, write: &Write) -> Result<(), Error> {
        let key = write.key.clone();
        let Some(put) = write.put().filter(|_| self.allows_large_values) else {
            return Err(Error::ValueTooLarge { key });
        };
        self.check_unchanged(write).await?;
        let revision = match self.cluster.put(&put).await {
            // The value and the lease do not fit into one request, so the lease was attached by a separate one.
            Err(Error::TooLarge) if put.lease != 0 => {
                let value = Bytes::new();
                let attach = pb::PutRequest { value, ignore_value: true, ..put.clone() };
                let revision = self.cluster.put(&pb::PutRequest { lease: 0, ..put }).await?;
                self.cluster.put(&attach).await?;
                revision
            }
            revision => revision?,
        };
        if self.mod_revision(&key, revision - 1).await? == write.expected {
            return Ok(());
        }
        Err(Error::Overwrote { key, revision: revision - 1 })
    }
}
