//! The lease table and the operations on it.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use etched_proto::leasepb;

use crate::attached::{AttachedKeys, Chain};
use crate::listing::Listing;
use crate::queue::DueQueue;
use crate::row::{self, RestoreError, Row};
use crate::{EXPIRED_RETRY_INTERVAL, NO_LEASE, TTL_MAX};

/// The expiry of every lease while this lessor is not primary.
const FOREVER: u64 = u64::MAX;

/// With at least this many leases, a new leader spreads their expiry times out. The value is etcd's limit on
/// revocations per second.
const SPREAD_THRESHOLD: usize = 1000;

/// After spreading, at most this many leases expire in any one second. The remaining quarter of etcd's revocation rate
/// is left for other leases.
const SPREAD_PER_SECOND: usize = SPREAD_THRESHOLD * 3 / 4;

/// A member that has not run for this many nanoseconds counts as paused.
const PAUSE_MIN: u64 = NANOS_PER_SECOND;

/// An expiry pass stops once its leases have this many keys, because deleting them blocks other writes.
const KEYS_PER_PASS: usize = 1000;

/// A pass exceeds `KEYS_PER_PASS` for leases that expired at least this many nanoseconds ago. Otherwise revocations
/// would fall ever further behind on a slow disk.
const DEFERRAL_MAX: u64 = NANOS_PER_SECOND;

/// The key limit for a pass that includes such overdue leases.
const KEYS_PER_LATE_PASS: usize = 16 * KEYS_PER_PASS;

/// The settings of a lessor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// Minimum TTL in seconds, see [`crate::min_ttl`]. As in etcd, it must be the same on all members, because it
    /// affects what apply stores.
    pub min_ttl: i64,
    /// Interval between checkpoints of a lease. Leases with a shorter TTL are not checkpointed. `None` if the
    /// LeaseCheckpoint feature gate is off, in which case [`Lessor::due_checkpoints`] returns nothing.
    pub checkpoints: Option<Duration>,
}

/// A command on a lease failed; nothing changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A lease with this id exists already.
    #[error("lease already exists")]
    LeaseExists,
    /// There is no lease with this id, or the id is 0.
    #[error("lease not found")]
    LeaseNotFound,
    /// The TTL is above [`TTL_MAX`].
    #[error("too large lease TTL")]
    TtlTooLarge,
}

/// A renewal failed; nothing changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RenewError {
    /// This member is not the leader.
    #[error("not a primary lessor")]
    NotPrimary,
    /// There is no such lease.
    #[error("lease not found")]
    LeaseNotFound,
    /// The lease has expired and its revocation is pending. The caller must not respond yet, because the revocation may
    /// still fail. It should wait for the revocation and return "not found", or wait for a new leader and forward the
    /// request.
    #[error("lease has expired and waits for its revoke")]
    Expired,
}

/// The result of a grant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Granted {
    /// The granted TTL in seconds, which may be higher than the requested one.
    pub ttl: i64,
    /// The row to store.
    pub row: Row,
}

/// The result of a revoke.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revoked {
    /// The keys that were attached, sorted bytewise. The caller must delete them in one revision.
    pub keys: Vec<Bytes>,
    /// The row to store.
    pub row: Row,
}

/// The result of a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Renewed {
    /// The granted TTL in seconds, which starts again now.
    pub ttl: i64,
    /// Whether the lease has, or may soon get, a checkpoint with a shorter TTL. If so, the leader must clear that
    /// checkpoint before responding to the client: it proposes a checkpoint with a remaining TTL of 0, and renews the
    /// lease again once that proposal is applied.
    pub clear_checkpoint: bool,
}

/// The result of a time-to-live query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimeToLive {
    /// The granted TTL in seconds.
    pub granted: i64,
    /// Whole seconds left, rounded down, or 0 while an expired lease awaits revocation. `None` if this lessor is not
    /// primary, because only the leader knows the expiry time.
    pub remaining: Option<i64>,
    /// The attached keys, sorted bytewise; empty unless requested.
    pub keys: Vec<Bytes>,
}

/// A remaining TTL that the leader proposes to store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checkpoint {
    /// The lease.
    pub id: i64,
    /// Seconds left, rounded up.
    pub remaining_ttl: i64,
}

#[derive(Debug)]
struct Lease {
    ttl: i64,
    /// Seconds left at the last checkpoint, or 0 if there is none. Invariant: this value affects the expiry time only
    /// when the lessor is promoted.
    remaining_ttl: i64,
    /// The expiry time in nanoseconds, or `FOREVER` if this lessor is not primary.
    expiry: u64,
    /// The lease's key in the expiry queue: its expiry, or the time to retry its revocation.
    due_at: u64,
    /// The lease's key in the checkpoint queue, or `FOREVER` if it is not queued.
    checkpoint_at: u64,
    /// Whether [`Lessor::due_checkpoints`] has returned a checkpoint that has not been applied yet. Such a checkpoint
    /// has a positive TTL, and no second one is issued until it is applied. If a clearing checkpoint (TTL 0) is applied
    /// first, the pending checkpoint therefore still follows in the log and sets the remaining TTL again.
    checkpointing: bool,
    /// Total seconds by which the lease was extended since its last renewal to compensate for pauses of this member.
    /// Each pause is rounded up.
    pause_credit_secs: u16,
    keys: Chain,
}

/// All leases of one member.
#[derive(Debug)]
pub struct Lessor {
    options: Options,
    leases: HashMap<i64, Lease>,
    attached: AttachedKeys,
    /// Contains each lease exactly once while this lessor is primary. Otherwise empty.
    expiring: DueQueue,
    /// Empty unless primary and checkpoints are on. Contains no lease whose last checkpoint is not applied yet.
    checkpoints: DueQueue,
    primary: bool,
    /// See [`Self::set_expiry_delay`].
    expiry_delay: u64,
    /// See [`Self::set_expiry_limit`].
    expiry_limit: u64,
    /// The cutoff used by the last call to [`Self::expired`]. It never decreases.
    expiry_cutoff: u64,
    /// The time of the last call of [`Self::record_running`].
    last_running_at: Option<u64>,
}

impl Lessor {
    /// Creates an empty lessor that is not primary.
    pub fn new(options: Options) -> Self {
        Self {
            options,
            leases: HashMap::new(),
            attached: AttachedKeys::default(),
            expiring: DueQueue::default(),
            checkpoints: DueQueue::default(),
            primary: false,
            expiry_delay: 0,
            expiry_limit: FOREVER,
            expiry_cutoff: 0,
            last_running_at: None,
        }
    }

    /// Restores a lessor from its stored rows. The new lessor is not primary.
    ///
    /// The rows do not contain the attached keys. The caller must attach every live key that has a lease.
    ///
    /// # Errors
    /// [`RestoreError`] when a row is not a lease.
    pub fn restore<K, V>(
        options: Options,
        rows: impl IntoIterator<Item = (K, V)>,
    ) -> Result<Self, RestoreError>
    where
        K: AsRef<[u8]>,
        V: AsRef<[u8]>,
    {
        let mut lessor = Self::new(options);
        for (key, value) in rows {
            let stored = row::decode(key.as_ref(), value.as_ref())?;
            let mut lease = Lease::new(stored.ttl.max(options.min_ttl));
            lease.remaining_ttl = stored.remaining_ttl;
            lessor.leases.insert(stored.id, lease);
        }
        Ok(lessor)
    }

    /// Creates lease `id` with `ttl` seconds, raised to the minimum. Only a leader uses `now`.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`] for id 0 (the proposer must choose an id), [`Error::TtlTooLarge`],
    /// [`Error::LeaseExists`].
    pub fn grant(&mut self, id: i64, ttl: i64, now: Duration) -> Result<Granted, Error> {
        if id == NO_LEASE {
            return Err(Error::LeaseNotFound);
        }
        if ttl > TTL_MAX {
            return Err(Error::TtlTooLarge);
        }
        if self.leases.contains_key(&id) {
            return Err(Error::LeaseExists);
        }
        let lease = Lease::new(ttl.max(self.options.min_ttl));
        let ttl = lease.ttl;
        let row = lease.row(id);
        self.leases.insert(id, lease);
        if self.primary {
            let now = nanos(now);
            self.set_expiry(id, after_seconds(now, ttl));
            self.schedule_checkpoint(id, now);
        }
        self.debug_assert_queues();
        Ok(Granted { ttl, row })
    }

    /// Removes lease `id` and detaches its keys.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`].
    pub fn revoke(&mut self, id: i64) -> Result<Revoked, Error> {
        let lease = self.leases.remove(&id).ok_or(Error::LeaseNotFound)?;
        self.expiring.remove(lease.due_at, id);
        self.checkpoints.remove(lease.checkpoint_at, id);
        self.debug_assert_queues();
        Ok(Revoked { keys: self.attached.remove_all(lease.keys), row: Row::delete(id) })
    }

    /// Attaches `key` to lease `id`, and detaches it from any other lease.
    ///
    /// Keeps the given `Bytes`, so they should not be a slice of a large buffer.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`]. Then nothing changes.
    pub fn attach(&mut self, key: &Bytes, id: i64) -> Result<(), Error> {
        if !self.leases.contains_key(&id) {
            return Err(Error::LeaseNotFound);
        }
        match self.lease_of(key) {
            current if current == id => return Ok(()),
            NO_LEASE => {}
            other => self.detach(key, other),
        }
        let lease = self.leases.get_mut(&id).expect("the lease was looked up above");
        self.attached.insert(&mut lease.keys, key.clone(), id);
        Ok(())
    }

    /// Detaches `key` from lease `id`. Does nothing if it is not attached there.
    pub fn detach(&mut self, key: &[u8], id: i64) {
        if self.attached.lease_of(key) == Some(id) {
            let lease = self.leases.get_mut(&id).expect("an attached key's lease exists");
            self.attached.remove(&mut lease.keys, key);
        }
    }

    /// Records that lease `id` has `remaining_ttl` seconds left, or 0 for the full TTL.
    ///
    /// The value is used only at the next promotion. Returns the row to store if `persist` is set (feature gate
    /// LeaseCheckpointPersist, or a cluster version of at least 3.6). An unknown lease is not an error, because the
    /// lease may have been revoked since the proposal.
    pub fn checkpoint(
        &mut self,
        id: i64,
        remaining_ttl: i64,
        persist: bool,
        now: Duration,
    ) -> Option<Row> {
        let lease = self.leases.get_mut(&id)?;
        lease.remaining_ttl = remaining_ttl;
        if remaining_ttl > 0 {
            lease.checkpointing = false;
        }
        let row = persist.then(|| lease.row(id));
        let checkpointing = lease.checkpointing;
        if self.primary && !checkpointing {
            self.schedule_checkpoint(id, nanos(now));
        }
        row
    }

    /// Restarts the TTL of lease `id`.
    ///
    /// The next leader would use a stale checkpoint, so any checkpoint must be cleared before the client receives the
    /// response. This applies even if the feature gate is off. In that case, etcd instead renews the lease only for the
    /// checkpointed TTL.
    ///
    /// # Errors
    /// [`RenewError`]. Each variant says what the caller has to do.
    pub fn renew(&mut self, id: i64, now: Duration) -> Result<Renewed, RenewError> {
        if !self.primary {
            return Err(RenewError::NotPrimary);
        }
        let expiry_cutoff = self.expiry_cutoff(now);
        let now = nanos(now);
        let lease = self.leases.get_mut(&id).ok_or(RenewError::LeaseNotFound)?;
        if lease.expiry <= expiry_cutoff {
            return Err(RenewError::Expired);
        }
        lease.pause_credit_secs = 0;
        let ttl = lease.ttl;
        let clear_checkpoint = lease.remaining_ttl > 0 || lease.checkpointing;
        // Renew immediately, even if the response must wait, so that the lease cannot expire during that wait.
        self.set_expiry(id, after_seconds(now, ttl));
        self.debug_assert_queues();
        Ok(Renewed { ttl, clear_checkpoint })
    }

    /// Called when this member becomes leader. Every lease restarts with its full or checkpointed TTL.
    ///
    /// Each lease is also extended by `extend` (one election timeout), because clients could not renew during the
    /// election. If there are many leases, their expiry times are spread over several seconds.
    pub fn promote(&mut self, now: Duration, extend: Duration) {
        self.demote();
        self.primary = true;
        let now = nanos(now);
        let start = now.saturating_add(nanos(extend));
        let expiry = |lease: &Lease| after_seconds(start, lease.ttl_at_promotion());
        let mut expiries: Vec<(u64, i64)> =
            self.leases.iter().map(|(id, lease)| (expiry(lease), *id)).collect();
        expiries.sort_unstable();
        if expiries.len() >= SPREAD_THRESHOLD {
            spread(&mut expiries);
        }
        for (expiry, id) in expiries {
            self.set_expiry(id, expiry);
            self.schedule_checkpoint(id, now);
        }
        self.debug_assert_queues();
    }

    /// Called when this member loses leadership. A demoted lessor expires no leases.
    pub fn demote(&mut self) {
        self.primary = false;
        self.expiring.clear();
        self.checkpoints.clear();
        for lease in self.leases.values_mut() {
            lease.expiry = FOREVER;
            lease.pause_credit_secs = 0;
            lease.due_at = FOREVER;
            lease.checkpoint_at = FOREVER;
            lease.checkpointing = false;
        }
    }

    /// Sets how long renewals may have been delayed. All leases expire later by this amount.
    pub fn set_expiry_delay(&mut self, delay: Duration) {
        self.expiry_delay = nanos(delay);
    }

    /// Sets the time up to which incoming renewals have been read. A lease whose expiry time is later than this limit
    /// does not expire yet. `None` removes the limit.
    pub fn set_expiry_limit(&mut self, limit: Option<Duration>) {
        self.expiry_limit = limit.map_or(FOREVER, nanos);
    }

    /// Records that this member is processing requests. Must be called at least twice a second.
    ///
    /// A gap of a second or more between calls counts as a pause, during which no client could renew. The clients may
    /// have been paused too. A lease with less than half of its TTL left is extended by the length of the pause. Leases
    /// with more time left will be renewed in time anyway. No lease is extended beyond its TTL, and a lease that
    /// expired before the pause stays expired.
    ///
    /// The extensions since a lease's last renewal are capped at its TTL. A dead client's lease therefore still expires
    /// on a machine that pauses repeatedly.
    pub fn record_running(&mut self, now: Duration) {
        let now = nanos(now);
        let pause =
            self.last_running_at.replace(now).map_or(0, |before| now.saturating_sub(before));
        if pause < PAUSE_MIN || !self.primary {
            return;
        }
        let seconds = u16::try_from(pause.div_ceil(NANOS_PER_SECOND)).unwrap_or(u16::MAX);
        let extended = self.leases.iter_mut().filter_map(|(id, lease)| {
            let full_expiry = after_seconds(now, lease.ttl);
            let needs_time =
                lease.expiry > self.expiry_cutoff && lease.expiry < now.midpoint(full_expiry);
            let has_credit = lease.pause_credit_secs < u16::try_from(lease.ttl).unwrap_or(u16::MAX);
            (needs_time && has_credit).then(|| {
                lease.pause_credit_secs = lease.pause_credit_secs.saturating_add(seconds);
                (*id, lease.expiry.saturating_add(pause).min(full_expiry))
            })
        });
        for (id, expiry) in extended.collect::<Vec<_>>() {
            debug_assert!(expiry >= self.leases[&id].expiry, "a pause would shorten lease {id:x}");
            self.set_expiry(id, expiry);
        }
    }

    /// Returns the time up to which leases count as expired, taking the expiry delay and limit into account. The cutoff
    /// never decreases, so a lease returned by [`Self::expired`] stays expired.
    fn expiry_cutoff(&self, now: Duration) -> u64 {
        nanos(now).saturating_sub(self.expiry_delay).min(self.expiry_limit).max(self.expiry_cutoff)
    }

    /// Returns up to `max` expired leases, earliest first, for the leader to revoke. Returns fewer if the leases have
    /// many keys.
    ///
    /// A lease is returned again only if it still exists after [`EXPIRED_RETRY_INTERVAL`]. The leader calls this every
    /// [`crate::EXPIRY_PASS_INTERVAL`], passing [`crate::EXPIRED_PER_PASS`] as `max`. If expired leases remain, the
    /// leader calls again after [`crate::FULL_PASS_INTERVAL`]. The cost is O(log n) per returned lease. The result is
    /// empty unless this lessor is primary.
    pub fn expired(&mut self, now: Duration, max: usize) -> Vec<i64> {
        let expiry_cutoff = self.expiry_cutoff(now);
        self.expiry_cutoff = expiry_cutoff;
        let now = nanos(now);
        let retry_at = now.saturating_add(nanos(EXPIRED_RETRY_INTERVAL));
        let mut ids = Vec::new();
        let mut keys = 0;
        while ids.len() < max && keys < KEYS_PER_LATE_PASS {
            let deferral = if keys < KEYS_PER_PASS { 0 } else { DEFERRAL_MAX };
            let Some(id) = self.expiring.pop_due(expiry_cutoff.saturating_sub(deferral)) else {
                break;
            };
            let lease = self.leases.get_mut(&id).expect("a queued lease exists");
            debug_assert!(lease.expiry <= expiry_cutoff, "lease {id:x} would end early");
            keys += lease.keys.len();
            lease.due_at = retry_at;
            self.expiring.insert(retry_at, id);
            ids.push(id);
        }
        ids
    }

    /// Returns whether this lessor is primary, and the lease had expired at the last call to [`Self::expired`].
    pub fn is_expired(&self, id: i64) -> bool {
        self.primary && self.leases.get(&id).is_some_and(|lease| lease.expiry <= self.expiry_cutoff)
    }

    /// Returns whether expired leases remain that the last call to [`Self::expired`] did not return.
    pub fn has_more_expired(&self) -> bool {
        self.expiring.next_due().is_some_and(|at| at <= self.expiry_cutoff)
    }

    /// The earliest time at which [`Self::expired`] or [`Self::due_checkpoints`] will return something.
    pub fn next_due(&self) -> Option<Duration> {
        let next = [self.expiring.next_due(), self.checkpoints.next_due()];
        next.into_iter().flatten().min().map(Duration::from_nanos)
    }

    /// Returns up to `max` lease checkpoints that are due, for the leader to propose.
    ///
    /// A lease whose TTL exceeds the interval is checkpointed once per interval, but not again until its previous
    /// checkpoint is applied. The caller must therefore propose each checkpoint, or call [`Self::skip_checkpoint`] or
    /// [`Self::demote`]. A lease that was just renewed is skipped until the next interval, whereas etcd never
    /// checkpoints it again.
    pub fn due_checkpoints(&mut self, now: Duration, max: usize) -> Vec<Checkpoint> {
        let now = nanos(now);
        let mut due = Vec::new();
        while due.len() < max {
            let Some(id) = self.checkpoints.pop_due(now) else { break };
            let lease = self.leases.get_mut(&id).expect("a queued lease exists");
            lease.checkpoint_at = FOREVER;
            let remaining = lease.expiry.saturating_sub(now);
            let remaining_ttl = to_seconds(remaining.div_ceil(NANOS_PER_SECOND));
            if remaining_ttl >= lease.ttl {
                self.schedule_checkpoint(id, now);
            } else if remaining > 0 {
                lease.checkpointing = true;
                due.push(Checkpoint { id, remaining_ttl });
            }
        }
        due
    }

    /// Called when a due checkpoint is not proposed. The next checkpoint of lease `id` is due one interval later.
    pub fn skip_checkpoint(&mut self, id: i64, now: Duration) {
        let Some(lease) = self.leases.get_mut(&id).filter(|lease| lease.checkpointing) else {
            return;
        };
        lease.checkpointing = false;
        self.schedule_checkpoint(id, nanos(now));
    }

    /// Whether lease `id` exists. It may have expired and wait for its revoke.
    pub fn exists(&self, id: i64) -> bool {
        self.leases.contains_key(&id)
    }

    /// The lease that `key` is attached to, or [`NO_LEASE`].
    pub fn lease_of(&self, key: &[u8]) -> i64 {
        self.attached.lease_of(key).unwrap_or(NO_LEASE)
    }

    /// Returns the TTL information for lease `id`, or `None` if it does not exist.
    pub fn time_to_live(&self, id: i64, now: Duration, with_keys: bool) -> Option<TimeToLive> {
        let lease = self.leases.get(&id)?;
        let remaining = self
            .primary
            .then(|| to_seconds(lease.expiry.saturating_sub(nanos(now)) / NANOS_PER_SECOND));
        let keys = if with_keys { self.attached.keys(lease.keys) } else { Vec::new() };
        Some(TimeToLive { granted: lease.ttl, remaining, keys })
    }

    /// The keys that are attached to lease `id`, in any order; empty if there is no such lease.
    pub fn keys_of(&self, id: i64) -> impl Iterator<Item = &Bytes> {
        let chain = self.leases.get(&id).map_or(Chain::EMPTY, |lease| lease.keys);
        self.attached.iter_chain(chain)
    }

    /// The number of keys that are attached to lease `id`.
    pub fn key_count(&self, id: i64) -> usize {
        self.leases.get(&id).map_or(0, |lease| lease.keys.len())
    }

    /// Returns the keys after `key` in the order of [`Self::keys_of`], for reading in batches. A key that is attached
    /// between batches is inserted at the front and may be missed, but no other key is missed. Returns `None` if `key`
    /// has been detached, because its position is then unknown.
    pub fn keys_after(&self, id: i64, key: &[u8]) -> Option<impl Iterator<Item = &Bytes>> {
        self.attached.iter_chain_after(key, id)
    }

    /// The ids of all leases, as [`Listing::ids`] orders them.
    pub fn leases(&self) -> Vec<i64> {
        self.listing().ids()
    }

    /// All leases at this moment, unsorted. The caller sorts them after it has released the lock on this lessor.
    pub fn listing(&self) -> Listing {
        Listing::new(self.leases.iter().map(|(id, lease)| (lease.expiry, *id)))
    }

    /// The number of leases.
    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// The number of attached keys.
    pub fn attached_count(&self) -> usize {
        self.attached.len()
    }

    /// Bytes of all attached keys.
    pub fn attached_bytes(&self) -> usize {
        self.attached.key_bytes()
    }

    /// Whether this member is the leader.
    pub fn is_primary(&self) -> bool {
        self.primary
    }

    /// Checks the invariants of `expiring` and `checkpoints`.
    fn debug_assert_queues(&self) {
        let expected_len = if self.primary { self.leases.len() } else { 0 };
        debug_assert_eq!(
            self.expiring.len(),
            expected_len,
            "a primary queues each lease exactly once"
        );
        debug_assert!(
            self.checkpoints.len() <= expected_len,
            "a lease has at most one checkpoint due"
        );
    }

    fn set_expiry(&mut self, id: i64, expiry: u64) {
        debug_assert!(self.primary, "only the leader expires leases");
        let lease = self.leases.get_mut(&id).expect("the caller checked that the lease exists");
        self.expiring.remove(lease.due_at, id);
        lease.expiry = expiry;
        lease.due_at = expiry;
        self.expiring.insert(expiry, id);
    }

    fn schedule_checkpoint(&mut self, id: i64, now: u64) {
        debug_assert!(self.primary, "only the leader proposes checkpoints");
        let Some(interval) = self.options.checkpoints else { return };
        let lease = self.leases.get_mut(&id).expect("the caller checked that the lease exists");
        debug_assert!(!lease.checkpointing, "lease {id:x} has a checkpoint in flight");
        self.checkpoints.remove(lease.checkpoint_at, id);
        lease.checkpoint_at = FOREVER;
        if after_seconds(0, lease.ttl_at_promotion()) > nanos(interval) {
            lease.checkpoint_at = now.saturating_add(nanos(interval));
            self.checkpoints.insert(lease.checkpoint_at, id);
        }
    }
}

impl Lease {
    fn new(ttl: i64) -> Self {
        Self {
            ttl,
            remaining_ttl: 0,
            expiry: FOREVER,
            due_at: FOREVER,
            checkpoint_at: FOREVER,
            checkpointing: false,
            pause_credit_secs: 0,
            keys: Chain::EMPTY,
        }
    }

    /// The TTL in seconds after a promotion.
    fn ttl_at_promotion(&self) -> i64 {
        if self.remaining_ttl > 0 { self.remaining_ttl } else { self.ttl }
    }

    fn row(&self, id: i64) -> Row {
        Row::put(&leasepb::Lease { id, ttl: self.ttl, remaining_ttl: self.remaining_ttl })
    }
}

/// Pushes sorted expiries apart until no second holds more than `SPREAD_PER_SECOND` of them.
fn spread(expiries: &mut [(u64, i64)]) {
    for index in SPREAD_PER_SECOND..expiries.len() {
        let earliest = expiries[index - SPREAD_PER_SECOND].0.saturating_add(NANOS_PER_SECOND);
        expiries[index].0 = expiries[index].0.max(earliest);
    }
}

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Converts a time to nanoseconds. A `u64` holds 584 years, and the maximum TTL is 285 years.
fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(FOREVER)
}

fn after_seconds(start: u64, seconds: i64) -> u64 {
    let seconds = u64::try_from(seconds).unwrap_or(0);
    // Cap the result below `FOREVER`, because every lease of a primary lessor must have an expiry time.
    start.saturating_add(seconds.saturating_mul(NANOS_PER_SECOND)).min(FOREVER - 1)
}

fn to_seconds(seconds: u64) -> i64 {
    i64::try_from(seconds).unwrap_or(i64::MAX)
}
