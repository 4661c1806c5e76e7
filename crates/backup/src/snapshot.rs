//! A snapshot of etcd in parts of bounded size.
//!
//! A snapshot has what a watch cannot report: the history since the last compaction, and the passwords of users.

use std::fs::File;
use std::io::{self, Write as _};

use etched_bolt::snapshot::{HASH_BYTES, Hashed, has_hash, verify};
use prost::Message as _;

use crate::error::Error;
use crate::format::{Auth, BaseContent};
use crate::names::{Base, Millis, TimelineName};
use crate::place::Place;

/// Bytes of a part before compression.
const PART_BYTES: usize = if cfg!(test) { 20_000 } else { 4 << 20 };

/// Stores a snapshot while it arrives, and names the base when everything is stored.
pub struct BaseWriter {
    place: Place,
    timeline: TimelineName,
    id: u32,
    part: Vec<u8>,
    parts: u32,
    bytes: u64,
    /// Bytes of the stored parts.
    stored: u64,
    /// The last bytes that have arrived. They may be the hash at the end.
    tail: Vec<u8>,
    hash: Hashed<io::Sink>,
    /// Whether the hash at the end was right.
    whole: bool,
}

impl BaseWriter {
    pub fn new(place: Place, timeline: TimelineName) -> io::Result<Self> {
        Ok(Self {
            place,
            timeline,
            id: getrandom::u32().map_err(|error| io::Error::other(error.to_string()))?,
            part: Vec::with_capacity(PART_BYTES),
            parts: 0,
            bytes: 0,
            stored: 0,
            tail: Vec::new(),
            hash: Hashed::new(io::sink()),
            whole: false,
        })
    }

    /// Adds the next bytes of the snapshot. Call it with the same bytes again after an error.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        if !self.part.is_empty() && self.part.len() + bytes.len() > PART_BYTES {
            self.store_part().await?;
        }
        self.part.extend_from_slice(bytes);
        self.bytes += bytes.len() as u64;
        self.tail.extend_from_slice(bytes);
        let hashed = self.tail.len().saturating_sub(HASH_BYTES);
        self.hash.write_all(&self.tail[..hashed])?;
        self.tail.drain(..hashed);
        Ok(())
    }

    async fn store_part(&mut self) -> Result<(), Error> {
        let name = part_name(self.timeline, self.id, self.parts);
        self.stored += self.place.put(&name, &self.part).await?;
        self.parts += 1;
        self.part.clear();
        Ok(())
    }

    /// Removes the stored parts of a base that cannot be completed. Without it, `prune` removes them later.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub async fn discard(self) -> Result<(), Error> {
        // After an error, nobody knows whether the next part was stored.
        for part in 0..=self.parts {
            self.place.delete(&part_name(self.timeline, self.id, part)).await?;
        }
        Ok(())
    }

    /// Bytes of the stored parts, which are compressed.
    pub fn stored_bytes(&self) -> u64 {
        self.stored
    }

    /// Completes the base. All changes up to `revision` must have been applied when the snapshot began, and `floor`
    /// must be at least the revision of the last compaction in it. `auth` is the state of users and roles at that time.
    /// May be called again after an error of the storage.
    ///
    /// # Errors
    /// [`Error::Snapshot`] if the snapshot is not whole, [`Error::Storage`].
    pub async fn finish(
        &mut self,
        revision: i64,
        floor: i64,
        time: Millis,
        auth: Auth,
    ) -> Result<Base, Error> {
        if !self.whole {
            let (_, hash) = std::mem::replace(&mut self.hash, Hashed::new(io::sink())).finish();
            self.whole = has_hash(self.bytes) && hash == *self.tail;
        }
        if !self.whole {
            return Err(Error::Snapshot);
        }
        if !self.part.is_empty() {
            self.store_part().await?;
        }
        let base = Base { revision, floor, time, id: self.id };
        let content = BaseContent { bytes: self.bytes, parts: self.parts, auth: Some(auth) };
        let content = content.encode_to_vec();
        self.place.put(&format!("{}/bases/{base}", self.timeline), &content).await?;
        Ok(base)
    }
}

fn part_name(timeline: TimelineName, id: u32, part: u32) -> String {
    format!("{timeline}/snapshots/{id:08x}/{part:06}.zst")
}

/// Checks that each part of a snapshot is there and has the right checksum.
pub(crate) async fn check_snapshot(
    place: &Place,
    timeline: TimelineName,
    base: Base,
) -> Result<(), Error> {
    let content: BaseContent = place.read(&format!("{timeline}/bases/{base}")).await?;
    for part in 0..content.parts {
        place.get(&part_name(timeline, base.id, part)).await?;
    }
    Ok(())
}

/// Puts the parts of a snapshot together, and checks the whole.
pub(crate) async fn fetch_snapshot(
    place: &Place,
    timeline: TimelineName,
    base: Base,
    file: &mut File,
) -> Result<(), Error> {
    let name = format!("{timeline}/bases/{base}");
    let content: BaseContent = place.read(&name).await?;
    let mut bytes = 0;
    for part in 0..content.parts {
        let part = place.get(&part_name(timeline, base.id, part)).await?;
        file.write_all(&part)?;
        bytes += part.len() as u64;
    }
    if bytes != content.bytes {
        return Err(Error::damaged(&name, "its parts have another length"));
    }
    verify(&*file).map_err(|error| Error::damaged(&name, error))?;
    Ok(())
}
