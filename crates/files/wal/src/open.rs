//! Opens a WAL: finds, locks and reads its segments, and determines the offset of the next write.
//!
//! ```text
//! list ──> newest segment with index <= mark ──> lock it and all later ones ─> read, chained by checksum
//!                                                                                 │
//!       sync, Wal  <── zero all bytes after the end  <── truncate a torn write <──┘
//! ```
//! Invariant: on success, everything that was read is durable. This needs a sync, because a killed process can leave
//! unsynced writes in the page cache, and the member relies on them from now on.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::create;
use crate::disk::{self, Disk, DiskFile, OpenMode, open_to_read};
use crate::options::Options;
use crate::segment::{self, Record, Segment, SegmentName, SegmentReader, Step};
use crate::tail::{self, Tail};
use crate::{Contents, Damage, Entry, EntryId, EntryKind, Error, HardState, Repair, SnapshotMark};

/// Maximum number of attempts to list the segments. A segment may be removed right after it is listed.
const LISTINGS_MAX: u32 = 8;

/// The buffer size for copying a torn segment.
const COPY_BYTES: usize = 1 << 20;

/// A WAL that has been read, with its segments locked.
pub(crate) struct OpenedLog<F> {
    pub(crate) contents: Contents,
    /// Number of leading entries whose data was dropped.
    stripped: usize,
    /// All segments, oldest first. Those before the one containing the snapshot mark are neither open nor locked.
    pub(crate) segments: Vec<Segment<F>>,
    /// The append position in the last segment.
    pub(crate) end: SegmentEnd,
    /// Bytes of log that were read.
    pub(crate) bytes: u64,
    pub(crate) last_index: u64,
    /// The preallocated length of the last segment.
    pub(crate) space: u64,
    /// The first corruption found. `contents` holds everything before it.
    damage: Option<Error>,
}

/// The end of the valid records in a segment.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SegmentEnd {
    pub(crate) offset: u64,
    /// The running checksum of the WAL at `offset`.
    pub(crate) crc: u32,
    /// Whether the segment contains nonzero bytes after `offset`.
    dirty: bool,
}

pub(crate) fn open<D: Disk>(
    disk: &D,
    dir: &Path,
    at: &SnapshotMark,
    options: &Options,
) -> Result<OpenedLog<D::File>, Error> {
    let segments = lock_segments(disk, dir, at.index, options.wait_for_lock, |path| {
        disk.open(path, OpenMode::Write)
    })?;
    let applied_limit = (options.applied_index, options.applied_bytes_max);
    let mut opened =
        read_segments(disk, dir, segments, Replay::new(at, TornTailPolicy::Repair, applied_limit))?;
    if let Some(damage) = opened.damage.take() {
        return Err(damage);
    }
    // Drop the entries whose data was stripped. A follower would mistake such an entry for a real entry with empty
    // data.
    let contents = &mut opened.contents;
    if let Some(last) = contents.entries.drain(..opened.stripped).next_back() {
        contents.prev_entry = EntryId { index: last.index, term: last.term };
    }
    debug_assert!(
        contents.entries.windows(2).all(|pair| pair[0].index + 1 == pair[1].index),
        "the entries that were read have no gap"
    );
    debug_assert!(
        contents.entries.last().is_none_or(|last| last.index <= opened.last_index),
        "no entry that was read is beyond the last index"
    );
    let tail = opened.segments.last().expect("a log has a segment");
    let file = tail.file.as_ref().expect("the last segment is always opened");
    opened.space = prepare_tail(disk, dir, file, opened.end, options)
        .map_err(|error| Error::io("prepare", &tail.path, error))?;
    if options.sync {
        // Also sync the parent, because a process may have been killed after creating the WAL directory but before
        // syncing the parent.
        for dir in [dir, disk::parent(dir)] {
            disk.sync_dir(dir).map_err(|error| Error::io("sync", dir, error))?;
        }
    }
    Ok(opened)
}

/// Reads the same contents as [`Wal::open`](crate::Wal::open), but does not modify the WAL: a torn write at the end is
/// ignored instead of truncated. The WAL is locked during the read. To save memory, normal entries up to index
/// `applied_index` are returned without their data.
///
/// # Errors
/// As [`Wal::open`](crate::Wal::open).
pub fn read<D: Disk>(
    disk: &D,
    dir: &Path,
    at: &SnapshotMark,
    applied_index: u64,
) -> Result<Contents, Error> {
    let (contents, damage) = read_until_damage(disk, dir, at, applied_index)?;
    damage.map_or(Ok(contents), Err)
}

/// Like [`read`], but on corruption returns the contents before it together with the error.
///
/// # Errors
/// Same as [`read`]. Corruption is an error only if the WAL cannot be read up to `at`.
pub fn read_until_damage<D: Disk>(
    disk: &D,
    dir: &Path,
    at: &SnapshotMark,
    applied_index: u64,
) -> Result<(Contents, Option<Error>), Error> {
    let segments = lock_segments(disk, dir, at.index, false, |path| open_to_read(disk, path))?;
    let replay = Replay::new(at, TornTailPolicy::Ignore, (applied_index, 0));
    let OpenedLog { contents, damage, .. } = read_segments(disk, dir, segments, replay)?;
    Ok((contents, damage))
}

/// What to do with a torn write at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TornTailPolicy {
    Repair,
    Ignore,
}

fn read_segments<D: Disk>(
    disk: &D,
    dir: &Path,
    segments: Vec<Segment<D::File>>,
    mut replay: Replay<'_>,
) -> Result<OpenedLog<D::File>, Error> {
    let mut end = None;
    let mut bytes = 0;
    let mut damage = None;
    let last = segments.len() - 1;
    for (position, segment) in segments.iter().enumerate() {
        let Some(file) = &segment.file else { continue };
        let crc = end.map(|end: SegmentEnd| end.crc);
        match replay.replay_segment(disk, segment, file, crc, position == last) {
            Ok(segment_end) => {
                bytes += segment_end.offset;
                end = Some(segment_end);
            }
            Err(error @ Error::Damaged { .. }) => {
                damage = Some(error);
                break;
            }
            Err(error) => return Err(error),
        }
    }
    if !replay.matched {
        let missing = || Error::SnapshotNotFound { dir: dir.into(), index: replay.at.index };
        return Err(damage.unwrap_or_else(missing));
    }
    let tail = &segments[last];
    // `end` is `None` if the first segment is corrupt.
    let end = end.unwrap_or_default();
    let stripped = replay.stripped;
    let (contents, last_index) = replay.finish().map_err(|damage| Error::Damaged {
        path: tail.path.clone(),
        offset: end.offset,
        damage,
    })?;
    Ok(OpenedLog { contents, stripped, segments, end, bytes, last_index, space: 0, damage })
}

/// Truncates everything after the last record, preallocates the segment, and fsyncs what was read.
fn prepare_tail<D: Disk>(
    disk: &D,
    dir: &Path,
    file: &D::File,
    end: SegmentEnd,
    options: &Options,
) -> io::Result<u64> {
    if end.dirty {
        file.set_len(end.offset)?;
    }
    let space = create::allocate(disk, dir, file, options)?;
    if options.sync {
        file.sync_data()?;
    }
    Ok(space)
}

/// Returns the snapshot marks at which the WAL in `dir` can be opened, in write order. A mark is valid if its index is
/// committed, and if no entry at or below that index was written after the mark. A snapshot from the leader replaces
/// the log, so marks before the last such snapshot are omitted. This function takes no lock and modifies nothing.
///
/// # Errors
/// [`Error::Io`], [`Error::NotFound`], or [`Error::Damaged`] for any corruption other than a torn final write.
pub fn valid_snapshots<D: Disk>(disk: &D, dir: &Path) -> Result<Vec<SnapshotMark>, Error> {
    let (marks, damage) = valid_snapshots_until_damage(disk, dir)?;
    damage.map_or(Ok(marks), Err)
}

/// Like [`valid_snapshots`], but on corruption returns the marks before it together with the error.
///
/// # Errors
/// [`Error::Io`], [`Error::NotFound`].
pub fn valid_snapshots_until_damage<D: Disk>(
    disk: &D,
    dir: &Path,
) -> Result<(Vec<SnapshotMark>, Option<Error>), Error> {
    let names = list_nonempty(disk, dir)?;
    // Segments before a gap in the sequence numbers are leftovers of a removal that a crash interrupted.
    let first = (1..names.len()).rev().find(|&i| names[i].seq != names[i - 1].seq + 1);
    let names = &names[first.unwrap_or(0)..];
    let mut marks = Vec::new();
    let mut state = HardState::default();
    let mut crc = None;
    let mut terms = TermHistory::default();
    let mut damaged = None;
    'segments: for (position, name) in names.iter().enumerate() {
        let path = name.path(dir);
        let io_error = |error| Error::io("read", &path, error);
        let file = disk.open(&path, OpenMode::Read).map_err(io_error)?;
        let mut reader = SegmentReader::new(&file, crc).map_err(io_error)?;
        loop {
            match reader.next().map_err(io_error)? {
                Step::Record { record: Record::Snapshot(mark), .. } => {
                    let replaces = mark.index > 0 && !terms.contains(mark.index, mark.term);
                    marks.push((mark, replaces));
                }
                // Committed entries are never rewritten. If a mark is followed by an entry at or below the mark's
                // index, the member must have crashed before it saved the commit index for that snapshot, and then
                // continued without the snapshot.
                Step::Record { record: Record::Entry(entry), .. } => {
                    marks.retain(|(mark, _): &(SnapshotMark, bool)| mark.index < entry.index);
                    terms.add(entry.index, entry.term);
                }
                Step::Record { record: Record::State(newer), .. } => state = newer,
                Step::Record { .. } => {}
                Step::End => break,
                Step::Bad { torn: true, .. } if position == names.len() - 1 => break,
                Step::Bad { damage, .. } => {
                    damaged = Some(Error::Damaged { path, offset: reader.offset, damage });
                    break 'segments;
                }
            }
        }
        crc = reader.crc;
    }
    marks.retain(|(mark, _)| mark.index <= state.commit);
    let replaced = marks.iter().filter(|(_, replaces)| *replaces).map(|(mark, _)| mark.index);
    let from = replaced.max().unwrap_or_default().max(names[0].index);
    let marks = marks.into_iter().map(|(mark, _)| mark).filter(|mark| mark.index >= from);
    Ok((marks.collect(), damaged))
}

/// Tracks the term of each entry in the raft log.
#[derive(Default)]
pub(crate) struct TermHistory {
    /// The first index of each term, and that term, in ascending order.
    starts: Vec<(u64, u64)>,
    last: u64,
}

impl TermHistory {
    /// Records an entry. It replaces all previously added entries at or above its index.
    pub(crate) fn add(&mut self, index: u64, term: u64) {
        while self.starts.pop_if(|(first, _)| *first >= index).is_some() {}
        if self.starts.last().is_none_or(|(_, before)| *before != term) {
            self.starts.push((index, term));
        }
        self.last = index;
    }

    pub(crate) fn contains(&self, index: u64, term: u64) -> bool {
        let start = self.starts.iter().rev().find(|(first, _)| *first <= index);
        index <= self.last && start.is_some_and(|(_, start_term)| *start_term == term)
    }
}

/// Syncs everything that [`valid_snapshots`] has read, since a killed process may have left it unsynced. Call this
/// before relying on a snapshot mark without opening the log.
///
/// # Errors
/// [`Error::Io`], [`Error::NotFound`].
pub fn make_durable<D: Disk>(disk: &D, dir: &Path) -> Result<(), Error> {
    for name in list_nonempty(disk, dir)? {
        let path = name.path(dir);
        let file =
            disk.open(&path, OpenMode::Write).map_err(|error| Error::io("open", &path, error))?;
        file.sync_data().map_err(|error| Error::io("sync", &path, error))?;
    }
    disk.sync_dir(dir).map_err(|error| Error::io("sync", dir, error))
}

pub(crate) fn list_nonempty<D: Disk>(disk: &D, dir: &Path) -> Result<Vec<SegmentName>, Error> {
    let names = segment::list(disk, dir)?;
    if names.is_empty() { Err(Error::NotFound { dir: dir.into() }) } else { Ok(names) }
}

/// Opens and locks every segment that may contain entries after `index`, using `open`.
fn lock_segments<D: Disk>(
    disk: &D,
    dir: &Path,
    index: u64,
    wait: bool,
    open: impl Fn(&Path) -> io::Result<D::File>,
) -> Result<Vec<Segment<D::File>>, Error> {
    let mut listings = 0;
    'listing: loop {
        listings += 1;
        let mut segments = select_segments(&list_nonempty(disk, dir)?, dir, index)?;
        for (segment, needed) in &mut segments {
            if !*needed {
                continue;
            }
            let file = match open(&segment.path) {
                Ok(file) => file,
                // The process that has the log open may remove old segments at any time.
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound && listings < LISTINGS_MAX =>
                {
                    continue 'listing;
                }
                Err(error) => return Err(Error::io("open", &segment.path, error)),
            };
            let io_error = |error| Error::io("lock", &segment.path, error);
            if !file.try_lock_segment().map_err(io_error)? {
                if !wait {
                    return Err(Error::Locked { path: segment.path.clone() });
                }
                file.lock_segment().map_err(io_error)?;
                // The previous lock holder may have changed the WAL in the meantime, so list the segments again.
                listings = 0;
                continue 'listing;
            }
            segment.file = Some(file);
        }
        return Ok(segments.into_iter().map(|(segment, _)| segment).collect());
    }
}

/// Returns all segments, unopened, each with a flag that says whether it must be read.
fn select_segments<F>(
    names: &[SegmentName],
    dir: &Path,
    index: u64,
) -> Result<Vec<(Segment<F>, bool)>, Error> {
    let first = names
        .iter()
        .rposition(|name| name.index <= index)
        .ok_or_else(|| Error::NoSegmentFor { dir: dir.into(), index })?;
    for pair in names[first..].windows(2) {
        let expected = pair[0].seq + 1;
        if pair[1].seq != expected {
            return Err(Error::MissingSegment { path: pair[1].path(dir), missing: expected });
        }
    }
    let segment = |name: &SegmentName| Segment { name: *name, path: name.path(dir), file: None };
    Ok(names.iter().enumerate().map(|(i, name)| (segment(name), i >= first)).collect())
}

/// Collects the contents of the records.
struct Replay<'a> {
    at: &'a SnapshotMark,
    torn_end: TornTailPolicy,
    /// The store's applied index, and the maximum bytes of applied entries' data to keep for followers.
    applied_limit: (u64, usize),
    /// Number of leading entries whose data was dropped.
    stripped: usize,
    /// Total size of the data that is still held for applied entries, which are the entries up to index
    /// `applied_limit.0`.
    applied_bytes: usize,
    matched: bool,
    /// Term of the entry at the mark's index, if it was read.
    term_at_mark: Option<u64>,
    contents: Contents,
    last_index: u64,
}

impl<'a> Replay<'a> {
    fn new(at: &'a SnapshotMark, torn_end: TornTailPolicy, applied_limit: (u64, usize)) -> Self {
        let prev_entry = EntryId { index: at.index, term: at.term };
        let contents = Contents { prev_entry, ..Contents::default() };
        let stripped = 0;
        let applied_bytes = 0;
        let matched = false;
        let term_at_mark = None;
        let last_index = 0;
        Self {
            at,
            torn_end,
            applied_limit,
            stripped,
            applied_bytes,
            matched,
            term_at_mark,
            contents,
            last_index,
        }
    }

    /// Replays one segment. `crc` is the final checksum of the previous segment, if that was read.
    fn replay_segment<D: Disk>(
        &mut self,
        disk: &D,
        segment: &Segment<D::File>,
        file: &D::File,
        crc: Option<u32>,
        last: bool,
    ) -> Result<SegmentEnd, Error> {
        let path = &segment.path;
        let io_error = |error| Error::io("read", path, error);
        let damaged = |offset, damage| Error::Damaged { path: path.clone(), offset, damage };
        let mut reader = SegmentReader::new(file, crc).map_err(io_error)?;
        let stop = loop {
            match reader.next().map_err(io_error)? {
                Step::Record { offset, record } => self.on_record(path, offset, record)?,
                Step::End => break None,
                Step::Bad { damage, torn } if torn && last => break Some(damage),
                Step::Bad { damage, .. } => return Err(damaged(reader.offset, damage)),
            }
        };
        let mut end =
            SegmentEnd { offset: reader.offset, crc: reader.crc.unwrap_or_default(), dirty: false };
        if !last {
            return Ok(end);
        }
        match tail::classify(file, end.offset).map_err(io_error)? {
            Tail::Synced { later } => {
                let first = Box::new(stop.unwrap_or(Damage::Zeros));
                return Err(damaged(end.offset, Damage::BeforeSynced { first, later }));
            }
            Tail::Zeros => {}
            Tail::Unsynced => end.dirty = true,
        }
        if stop.is_some() && self.torn_end == TornTailPolicy::Repair {
            self.contents.repair = Some(repair(disk, path, file, end.offset)?);
            end.dirty = false;
        }
        Ok(end)
    }

    fn on_record(&mut self, path: &Path, offset: u64, record: Record) -> Result<(), Error> {
        match record {
            Record::Entry(entry) => {
                return self.on_entry(entry).map_err(|damage| Error::Damaged {
                    path: path.into(),
                    offset,
                    damage,
                });
            }
            Record::State(state) => self.contents.hard_state = state,
            Record::Snapshot(mark) => {
                if mark.index == self.at.index {
                    if mark.term != self.at.term {
                        return Err(Error::SnapshotMismatch {
                            path: path.into(),
                            offset,
                            index: mark.index,
                            expected: self.at.term,
                            found: mark.term,
                        });
                    }
                    self.on_start_mark();
                }
                self.last_index = self.last_index.max(mark.index);
                self.contents.snapshots.push(mark);
            }
            Record::Metadata(metadata) => {
                let stored = &mut self.contents.metadata;
                if !stored.is_empty() && *stored != metadata {
                    let damage = Damage::MetadataConflict;
                    return Err(Error::Damaged { path: path.into(), offset, damage });
                }
                // Copied, because a slice would keep the whole read buffer alive for as long as the log is open.
                *stored = Bytes::copy_from_slice(&metadata);
            }
        }
        Ok(())
    }

    /// Adds an entry, replacing any previously read entries at or above its index.
    fn on_entry(&mut self, entry: Entry) -> Result<(), Damage> {
        self.last_index = entry.index;
        let entries = &self.contents.entries;
        let Some(position) = entry.index.checked_sub(self.at.index + 1) else {
            self.truncate(0);
            self.term_at_mark = (entry.index == self.at.index).then_some(entry.term);
            return Ok(());
        };
        if position > entries.len() as u64 {
            let last = self.at.index + entries.len() as u64;
            return Err(Damage::EntryGap { last, found: entry.index });
        }
        self.truncate(position as usize);
        let entries = &mut self.contents.entries;
        // Do not compare the entry's term with the snapshot mark's term yet, because a later record may still overwrite
        // this entry.
        if let Some(before) = entries.last().filter(|before| before.term > entry.term) {
            let index = entry.index;
            let before = before.term;
            return Err(Damage::TermDecreased { index, found: entry.term, before });
        }
        let index = entry.index;
        let bytes = entry.data.len();
        entries.push(entry);
        if index <= self.applied_limit.0 {
            self.applied_bytes += bytes;
            self.strip_oldest();
        }
        Ok(())
    }

    /// Drops the entries at and after `position` in `contents.entries`.
    fn truncate(&mut self, position: usize) {
        let entries = &mut self.contents.entries;
        let truncated = entries.iter().skip(position.max(self.stripped));
        let applied = truncated.take_while(|entry| entry.index <= self.applied_limit.0);
        self.applied_bytes -= applied.map(|entry| entry.data.len()).sum::<usize>();
        self.stripped = self.stripped.min(position);
        entries.truncate(position);
    }

    /// Drops the data of applied entries, oldest first, until the remainder fits the byte budget.
    fn strip_oldest(&mut self) {
        while self.applied_bytes > self.applied_limit.1 {
            let oldest = &mut self.contents.entries[self.stripped];
            self.applied_bytes -= oldest.data.len();
            // Do not keep a slice, which would keep the whole read buffer alive.
            oldest.data = match oldest.kind {
                EntryKind::Normal => Bytes::new(),
                EntryKind::ConfChange | EntryKind::ConfChangeV2 => {
                    Bytes::copy_from_slice(&oldest.data)
                }
            };
            self.stripped += 1;
        }
    }

    /// Handles the snapshot record at which the WAL is being opened.
    fn on_start_mark(&mut self) {
        self.matched = true;
        // If the log has no entry with the mark's index and term, the snapshot came from a leader and replaced the
        // whole log.
        if self.at.index > 0 && self.term_at_mark != Some(self.at.term) {
            self.truncate(0);
        }
        self.term_at_mark = Some(self.at.term);
    }

    fn finish(self) -> Result<(Contents, u64), Damage> {
        if let Some(first) = self.contents.entries.first()
            && first.term < self.at.term
        {
            let index = first.index;
            let found = first.term;
            let before = self.at.term;
            return Err(Damage::TermDecreased { index, found, before });
        }
        Ok((self.contents, self.last_index))
    }
}

/// Saves a copy of the segment as `<name>.broken` and truncates the segment at `offset`.
fn repair<D: Disk>(disk: &D, path: &Path, file: &D::File, offset: u64) -> Result<Repair, Error> {
    let mut backup_path = path.as_os_str().to_owned();
    backup_path.push(".broken");
    let backup_path = PathBuf::from(backup_path);
    let copied = disk.open(&backup_path, OpenMode::Create).and_then(|copy| copy_file(file, &copy));
    copied.map_err(|error| Error::io("write", &backup_path, error))?;
    if let Some(dir) = path.parent() {
        disk.sync_dir(dir).map_err(|error| Error::io("sync", dir, error))?;
    }
    let truncated = file.set_len(offset).and_then(|()| file.sync_data());
    truncated.map_err(|error| Error::io("cut", path, error))?;
    Ok(Repair { path: path.into(), broken: backup_path, offset })
}

fn copy_file(from: &impl DiskFile, to: &impl DiskFile) -> io::Result<()> {
    let mut chunk = vec![0; COPY_BYTES];
    let mut offset = 0;
    loop {
        let read = from.read_at(offset, &mut chunk)?;
        if read == 0 {
            return to.sync_data();
        }
        to.write_at(offset, &chunk[..read])?;
        offset += read as u64;
    }
}
