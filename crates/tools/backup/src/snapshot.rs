//! Stores and reads an etcd snapshot as a series of objects of bounded size, called parts.
//!
//! A snapshot contains data that a watch cannot report: the history since the last compaction, and the passwords of
//! users.

use std::io::{self, Write};

use bytes::Bytes;
use etched_bolt::snapshot::{HASH_BYTES, HashingWriter, has_hash};
use prost::Message as _;

use crate::error::Error;
use crate::format::{Auth, BaseContent, Fingerprint};
use crate::names::{Base, Millis, TimelineName, with_checksum};
use crate::notes::Note;
use crate::repository::Repository;
use crate::snapshot_info::{PageCache, SnapshotInfo};
use crate::timeline::parse_names;

/// The size of a part before compression, in bytes.
const PART_BYTES: usize = if cfg!(test) { 20_000 } else { 4 << 20 };

/// Stores a snapshot as it streams in, and creates the base object once all parts are stored.
pub struct BaseWriter {
    repository: Repository,
    timeline: TimelineName,
    id: u32,
    part: Vec<u8>,
    parts: Parts,
    content: BaseContent,
    /// The total size of the stored parts, in bytes.
    stored: u64,
    hash: TrailingHash,
    /// Set before the base is stored, because the object may exist even if the request fails.
    base: Option<Base>,
}

impl BaseWriter {
    pub fn new(repository: Repository, timeline: TimelineName) -> io::Result<Self> {
        Ok(Self {
            repository,
            timeline,
            id: getrandom::u32().map_err(|error| io::Error::other(error.to_string()))?,
            part: Vec::with_capacity(PART_BYTES),
            parts: Parts::default(),
            content: BaseContent { is_checked: true, ..BaseContent::default() },
            stored: 0,
            hash: TrailingHash::new(),
            base: None,
        })
    }

    /// Adds the next bytes of the snapshot.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        if !self.part.is_empty() && self.part.len() + bytes.len() > PART_BYTES {
            self.store_part().await?;
        }
        self.part.extend_from_slice(bytes);
        Ok(self.hash.add(bytes)?)
    }

    async fn store_part(&mut self) -> Result<(), Error> {
        let name = part_name(self.timeline, self.id, self.content.parts);
        let stored = self.repository.put(&name, &self.part, None).await?;
        self.stored += stored.bytes;
        self.content.parts += 1;
        self.content.checksums.extend(stored.checksum);
        self.parts.push(with_checksum(&name, stored.checksum), self.part.len());
        self.part.clear();
        Ok(())
    }

    /// Removes the stored parts of a base that cannot be completed. If this is not called, `prune` removes them later.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub async fn discard(self) -> Result<(), Error> {
        if let Some(base) = self.base
            && self.repository.exists(&base_name(self.timeline, base)).await?
        {
            return Ok(());
        }
        for part in self.repository.objects(&parts_directory(self.timeline, self.id)).await? {
            self.repository.delete(&part.name).await?;
        }
        Ok(())
    }

    /// Returns the total compressed size of the stored parts, in bytes.
    pub fn stored_bytes(&self) -> u64 {
        self.stored
    }

    /// Returns the snapshot's auth state. Available after [`finish`](Self::finish).
    pub(crate) fn auth(&self) -> Option<Auth> {
        self.content.auth
    }

    pub(crate) fn set_fingerprint(&mut self, fingerprint: Option<Fingerprint>) {
        self.content.fingerprint = fingerprint;
    }

    /// Verifies that the snapshot contains `revision`, the cluster's revision at `time`, and writes the base object.
    ///
    /// # Errors
    /// [`Error::Snapshot`] if the snapshot is incomplete, [`Error::OldSnapshot`], [`Error::Storage`].
    pub async fn finish(&mut self, revision: i64, time: Millis) -> Result<Base, Error> {
        if !std::mem::replace(&mut self.hash, TrailingHash::new()).ends_with_hash() {
            return Err(Error::Snapshot);
        }
        self.store_part().await?;
        self.part = Vec::new();
        let info = self.parts.inspect(&self.repository, revision).await?;
        // The snapshot's revision can also be higher, if the member was compacted beyond `revision` in the meantime.
        if info.revision != revision {
            return Err(Error::OldSnapshot {
                snapshot_revision: info.revision,
                cluster_revision: revision,
            });
        }
        let base = Base { revision, floor: info.floor, time, id: self.id };
        let others = self.repository.objects(&format!("{}/bases", self.timeline)).await?;
        let floors = parse_names::<Base>(&others).into_iter().map(|other| other.floor);
        self.content.oldest = floors.fold(base.floor, i64::min).max(1);
        self.content.bytes = self.parts.length();
        self.content.auth = Some(info.auth);
        self.base = Some(base);
        self.repository
            .put_plain(&base_name(self.timeline, base), &self.content.encode_to_vec())
            .await?;
        // Ignore errors: the base is complete without its note, and an error would make the caller discard the parts.
        let _ = Note::Base(base).store(&self.repository, self.timeline).await;
        Ok(base)
    }
}

pub(crate) fn base_name(timeline: TimelineName, base: Base) -> String {
    format!("{timeline}/bases/{base}")
}

pub(crate) fn parts_directory(timeline: TimelineName, id: u32) -> String {
    format!("{timeline}/snapshots/{id:08x}")
}

fn part_name(timeline: TimelineName, id: u32, part: u32) -> String {
    format!("{}/{part:06}.zst", parts_directory(timeline, id))
}

/// Extracts the snapshot ID from the name of a part.
pub(crate) fn snapshot_id(name: &str) -> Option<u32> {
    u32::from_str_radix(name.split_once("/snapshots/")?.1.split('/').next()?, 16).ok()
}

/// Whether the unencrypted parts with this ID form a complete snapshot. Needs neither the base object nor a listing.
pub(crate) async fn is_complete_snapshot(
    repository: &Repository,
    timeline: TimelineName,
    id: u32,
) -> Result<bool, Error> {
    let mut hash = TrailingHash::new();
    for part in 0..u32::MAX {
        match repository.get(&part_name(timeline, id, part)).await {
            Err(error) if error.is_damage() => break,
            part => hash.add(&part?)?,
        }
    }
    Ok(hash.ends_with_hash())
}

/// Returns the object names of the parts of a base's snapshot, in order.
pub(crate) fn part_names(
    timeline: TimelineName,
    base: Base,
    content: &BaseContent,
) -> impl Iterator<Item = String> {
    (0..content.parts).map(move |part| {
        let checksum = content.checksums.get(part as usize).copied();
        with_checksum(&part_name(timeline, base.id, part), checksum)
    })
}

/// Writes the parts of a snapshot to `out`, and verifies its trailing hash.
pub(crate) async fn fetch_snapshot(
    repository: &Repository,
    timeline: TimelineName,
    base: Base,
    mut out: impl Write,
) -> Result<Parts, Error> {
    let name = base_name(timeline, base);
    let content: BaseContent = repository.read(&name).await?;
    let mut parts = Parts::default();
    let mut hash = TrailingHash::new();
    for name in part_names(timeline, base, &content) {
        let part = repository.get(&name).await?;
        out.write_all(&part)?;
        hash.add(&part)?;
        parts.push(name, part.len());
    }
    if parts.length() != content.bytes || !hash.ends_with_hash() {
        return Err(Error::damaged(&name, "its parts do not match its snapshot"));
    }
    Ok(parts)
}

/// The names of the stored parts of a snapshot, with the offset at which each one ends.
#[derive(Default)]
pub(crate) struct Parts(Vec<(String, u64)>);

impl Parts {
    fn push(&mut self, name: String, bytes: usize) {
        self.0.push((name, self.length() + bytes as u64));
    }

    fn length(&self) -> u64 {
        self.0.last().map_or(0, |(_, end)| *end)
    }

    /// Reads the stored snapshot's metadata. Fetches only a few parts, one at a time, and uses no temporary file.
    pub(crate) async fn inspect(
        &self,
        repository: &Repository,
        revision: i64,
    ) -> Result<SnapshotInfo, Error> {
        let mut pages = PageCache { length: self.length(), ..PageCache::default() };
        let mut last: Option<(usize, Bytes)> = None;
        loop {
            let info = SnapshotInfo::read(&pages, revision);
            let Some((offset, length)) = pages.missing.take() else { return Ok(info?) };
            let mut bytes = Vec::with_capacity(length);
            while bytes.len() < length {
                let next = offset + bytes.len() as u64;
                let at = self.0.partition_point(|(_, end)| *end <= next);
                let (name, end) = &self.0[at];
                let part = match last.take() {
                    Some((number, part)) if number == at => part,
                    _ => repository.get(name).await?,
                };
                let start =
                    usize::try_from(end - next).ok().and_then(|rest| part.len().checked_sub(rest));
                let rest = &part[start.ok_or_else(|| {
                    Error::damaged(name, "its size has changed since it was first read")
                })?..];
                bytes.extend_from_slice(&rest[..rest.len().min(length - bytes.len())]);
                last = Some((at, part));
            }
            pages.fetched.get_mut().insert((offset, length), bytes);
        }
    }
}

/// Verifies a streamed snapshot against its trailing hash.
struct TrailingHash {
    hash: HashingWriter<io::Sink>,
    /// The most recent bytes of the stream, which may turn out to be the trailing hash.
    tail: Vec<u8>,
    bytes: u64,
}

impl TrailingHash {
    fn new() -> Self {
        Self { hash: HashingWriter::new(io::sink()), tail: Vec::new(), bytes: 0 }
    }

    fn add(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.bytes += bytes.len() as u64;
        // Only the last bytes can be the hash, so the others need no copy.
        let (body, end) = bytes.split_at(bytes.len().saturating_sub(HASH_BYTES));
        if !body.is_empty() {
            self.hash.write_all(&self.tail)?;
            self.hash.write_all(body)?;
            self.tail.clear();
        }
        self.tail.extend_from_slice(end);
        let hashed = self.tail.len().saturating_sub(HASH_BYTES);
        self.hash.write_all(&self.tail[..hashed])?;
        self.tail.drain(..hashed);
        Ok(())
    }

    fn ends_with_hash(self) -> bool {
        has_hash(self.bytes) && self.hash.finish().1 == *self.tail
    }
}
