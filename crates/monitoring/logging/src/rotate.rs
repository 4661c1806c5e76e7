//! Size-based rotation of log files.
//!
//! As in etcd, `etcd.log` is renamed to `etcd-2026-11-23T04-38-24.748.log` in the same directory. Rotated files are
//! deleted when they exceed the age or count limit. If compression is enabled, a background thread compresses them to
//! `.gz` files, so that logging does not block.
//!
//! flexi_logger can produce the same names, but it would add a second logger to save about 200 lines.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use serde::Deserialize;
use serde_json::{Map, Value};

/// The timestamp format in the names of rotated files.
const BACKUP_TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S.%3f";

/// The mode of a new file. Logs contain key names, so they are as private as the database.
const MODE: u32 = 0o600;

/// When the log file is rotated, and which old files are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rotation {
    /// The file size at which the log is rotated. Defaults to 100 MiB.
    pub max_bytes: u64,
    /// Rotated files older than this are deleted. `None` means no age limit.
    pub max_age: Option<Duration>,
    /// The number of old files to keep; None keeps all.
    pub max_backups: Option<usize>,
    /// Whether file names use local time instead of UTC.
    pub local_time: bool,
    /// Whether rotated files are compressed.
    pub compress: bool,
}

#[derive(Deserialize)]
#[serde(default)]
struct Json {
    maxsize: i64,
    maxage: i64,
    maxbackups: i64,
    localtime: bool,
    compress: bool,
}

impl Default for Json {
    fn default() -> Self {
        Self { maxsize: 100, maxage: 0, maxbackups: 0, localtime: false, compress: false }
    }
}

impl Rotation {
    /// The keys that [`Self::parse`] ignores.
    pub fn unknown_keys(json: &str) -> impl Iterator<Item = String> {
        const KEYS: [&str; 5] = ["maxsize", "maxage", "maxbackups", "localtime", "compress"];
        let fields: Map<String, Value> = serde_json::from_str(json).unwrap_or_default();
        fields
            .into_iter()
            .map(|(key, _)| key)
            .filter(|key| !KEYS.contains(&&*key.to_ascii_lowercase()))
    }

    /// Parses `--log-rotation-config-json`.
    ///
    /// # Errors
    /// A message if the JSON is malformed or a value has the wrong type.
    pub fn parse(json: &str) -> Result<Self, String> {
        let fields: Option<Map<String, Value>> =
            serde_json::from_str(json).map_err(|error| match error.classify() {
                serde_json::error::Category::Data => invalid(&error),
                _ => format!("improperly formatted log rotation config: {error}"),
            })?;
        // Go's decoder matches keys case-insensitively, and ignores nulls.
        let fields = fields.unwrap_or_default().into_iter().filter(|(_, value)| !value.is_null());
        let fields = fields.map(|(key, value)| (key.to_ascii_lowercase(), value));
        let json = Value::Object(fields.collect());
        let json: Json = serde_json::from_value(json).map_err(|error| invalid(&error))?;
        let positive = |number: i64| u64::try_from(number).ok().filter(|number| *number > 0);
        Ok(Self {
            max_bytes: positive(json.maxsize).unwrap_or(100) << 20,
            max_age: positive(json.maxage).map(|days| Duration::from_secs(days * 24 * 3600)),
            max_backups: positive(json.maxbackups).and_then(|count| usize::try_from(count).ok()),
            local_time: json.localtime,
            compress: json.compress,
        })
    }
}

fn invalid(error: &serde_json::Error) -> String {
    format!("invalid log rotation config: {error}")
}

pub(super) struct RotatingFile {
    backups: RotatedFiles,
    file: File,
    size: u64,
    /// The thread that compresses rotated files.
    compressing: Option<JoinHandle<()>>,
}

impl RotatingFile {
    pub(super) fn open(path: &Path, rotation: Rotation) -> io::Result<Self> {
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        let file = append_to(path)?;
        let size = file.metadata()?.len();
        let backups = RotatedFiles { path: path.to_owned(), rotation };
        Ok(Self { backups, file, size, compressing: None })
    }

    pub(super) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if self.size > 0 && self.size + line.len() as u64 > self.backups.rotation.max_bytes {
            self.rotate(SystemTime::now())?;
        }
        self.size += line.len() as u64;
        self.file.write_all(line)
    }

    fn rotate(&mut self, now: SystemTime) -> io::Result<()> {
        let path = &self.backups.path;
        let old = fs::metadata(path).or_else(|_| self.file.metadata());
        match fs::rename(path, self.backups.name_at(now)) {
            // The file was moved or deleted externally. Create a new one anyway, or logging would stop.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
        let recreated = old.and_then(|old| create_like(path, &old));
        self.file = recreated.or_else(|_| append_to(path))?;
        self.size = 0;
        self.backups.remove_old(now)?;
        // If the previous compression is still running, the new file is compressed after the next rotation.
        let is_compressor_idle = self.compressing.as_ref().is_none_or(JoinHandle::is_finished);
        if self.backups.rotation.compress && is_compressor_idle {
            let backups = self.backups.clone();
            let work = move || {
                // A file that fails to compress is left in place and retried later.
                let _ = backups.compress();
            };
            let thread = std::thread::Builder::new().name("log-compress".to_owned());
            self.compressing = thread.spawn(work).ok();
        }
        Ok(())
    }
}

impl Drop for RotatingFile {
    fn drop(&mut self) {
        if let Some(thread) = self.compressing.take() {
            let _ = thread.join();
        }
    }
}

/// Opens a file for appending. If it does not exist, creates it with [`MODE`].
pub(super) fn append_to(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(MODE).open(path)
}

/// Creates a file with the mode, owner and group of `old`. If this fails, the caller creates a file with default
/// permissions instead, because the old mode combined with a different owner or group would lock out the log's readers.
fn create_like(path: &Path, old: &Metadata) -> io::Result<File> {
    if !old.is_file() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // Keep the file private until its final mode is set.
    let file = OpenOptions::new().append(true).create_new(true).mode(MODE).open(path)?;
    if let Err(error) = copy_access(old, &file) {
        fs::remove_file(path)?;
        return Err(error);
    }
    Ok(file)
}

/// Copies the owner, group and mode of `old` to `file`. Fails if the owner or the group cannot be copied. That is
/// ignored if the old owner is root, or if the old group had no read permission.
fn copy_access(old: &Metadata, file: &File) -> io::Result<()> {
    let new = file.metadata()?;
    if new.gid() != old.gid()
        && let Err(error) = fchown(file, None, Some(old.gid()))
        && old.mode() & 0o040 != 0
    {
        return Err(error);
    }
    // Access for everyone was the default of earlier releases, so only a narrower mode is an operator's choice.
    if old.mode() & 0o007 == 0 {
        file.set_permissions(Permissions::from_mode(old.mode() & 0o777))?;
    }
    if new.uid() != old.uid()
        && let Err(error) = fchown(file, Some(old.uid()), None)
        && old.uid() != 0
    {
        return Err(error);
    }
    Ok(())
}

/// The set of rotated log files.
#[derive(Clone)]
struct RotatedFiles {
    path: PathBuf,
    rotation: Rotation,
}

impl RotatedFiles {
    fn name_at(&self, now: SystemTime) -> PathBuf {
        let (prefix, extension) = self.name_parts();
        let zone = if self.rotation.local_time { TimeZone::system() } else { TimeZone::UTC };
        let time = Timestamp::try_from(now).unwrap_or_default().to_zoned_datetime(zone);
        let time = time.strftime(BACKUP_TIME_FORMAT);
        self.path.with_file_name(format!("{prefix}{time}{extension}"))
    }

    /// Returns the rotated files by timestamp, oldest first. A timestamp has two files while compression is in
    /// progress.
    fn files(&self) -> io::Result<BTreeMap<String, Vec<PathBuf>>> {
        let (prefix, extension) = self.name_parts();
        let directory = match self.path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        let mut files: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let plain = name.strip_suffix(".gz").unwrap_or(&name);
            let time = plain.strip_prefix(&prefix).and_then(|rest| rest.strip_suffix(&extension));
            if let Some(time) = time.filter(|time| is_backup_time(time)) {
                files.entry(time.to_owned()).or_default().push(path);
            }
        }
        Ok(files)
    }

    fn remove_old(&self, now: SystemTime) -> io::Result<()> {
        let Rotation { max_backups, max_age, .. } = self.rotation;
        for (number, paths) in self.files()?.into_values().rev().enumerate() {
            let too_many = max_backups.is_some_and(|max| number >= max);
            let age = |path: &Path| {
                now.duration_since(fs::metadata(path)?.modified()?).map_err(io::Error::other)
            };
            for path in paths {
                if too_many || max_age.is_some_and(|max| age(&path).is_ok_and(|age| age > max)) {
                    fs::remove_file(path)?;
                }
            }
        }
        Ok(())
    }

    fn compress(&self) -> io::Result<()> {
        for path in self.files()?.into_values().flatten() {
            if path.extension().is_some_and(|extension| extension == "gz") {
                continue;
            }
            let target = path.with_added_extension("gz");
            // An interrupted compression may have left this file.
            let _ = fs::remove_file(&target);
            let compressed =
                create_like(&target, &fs::metadata(&path)?).or_else(|_| append_to(&target))?;
            let mut encoder = GzEncoder::new(compressed, Compression::default());
            io::copy(&mut File::open(&path)?, &mut encoder)?;
            encoder.finish()?.sync_all()?;
            fs::remove_file(path)?;
        }
        Ok(())
    }

    /// Returns the parts of a rotated file's name before and after the timestamp.
    fn name_parts(&self) -> (String, String) {
        let stem = self.path.file_stem().unwrap_or_default().to_string_lossy();
        let extension = self.path.extension().map(|text| format!(".{}", text.to_string_lossy()));
        (format!("{stem}-"), extension.unwrap_or_default())
    }
}

/// Returns whether `text` has exactly the form of [`BACKUP_TIME_FORMAT`]. Parsing alone is not enough, because the
/// parser also accepts shorter forms.
fn is_backup_time(text: &str) -> bool {
    DateTime::strptime(BACKUP_TIME_FORMAT, text)
        .is_ok_and(|time| time.strftime(BACKUP_TIME_FORMAT).to_string() == text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: Rotation = Rotation {
        max_bytes: 10,
        max_age: None,
        max_backups: None,
        local_time: false,
        compress: false,
    };

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn rotation_deletes_the_oldest_backup_beyond_max_backups() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("etched.log");
        let rotation = Rotation { max_backups: Some(2), ..SMALL };
        let mut file = RotatingFile::open(&path, rotation).unwrap();
        file.write(b"12345678\n").unwrap();
        for second in [1, 2, 3] {
            file.rotate(SystemTime::UNIX_EPOCH + Duration::from_secs(second)).unwrap();
            file.write(b"x\n").unwrap();
        }
        assert_eq!(
            names(directory.path()),
            [
                "etched-1970-01-01T00-00-02.000.log",
                "etched-1970-01-01T00-00-03.000.log",
                "etched.log"
            ]
        );
    }

    #[test]
    fn line_that_would_exceed_the_size_limit_starts_a_new_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let mut file = RotatingFile::open(&path, SMALL).unwrap();
        for _ in 0..3 {
            file.write(b"1234\n").unwrap();
        }
        assert_eq!(fs::read(&path).unwrap(), b"1234\n");
        assert_eq!(names(directory.path()).len(), 2);
    }

    #[test]
    fn rotation_config_is_parsed_as_in_etcd() {
        let default = Rotation { max_bytes: 100 << 20, ..SMALL };
        assert_eq!(Rotation::parse("{}"), Ok(default));
        let week = Some(Duration::from_secs(7 * 24 * 3600));
        assert_eq!(
            Rotation::parse(r#"{"maxsize": 1, "maxage": 7, "maxbackups": 3}"#),
            Ok(Rotation { max_bytes: 1 << 20, max_age: week, max_backups: Some(3), ..SMALL })
        );
        let error_for = |json| Rotation::parse(json).unwrap_err();
        assert!(error_for("{x").starts_with("improperly formatted log rotation config: "));
        assert!(error_for(r#"{"maxsize":"x"}"#).starts_with("invalid log rotation config: "));
        let both = Ok(Rotation { local_time: true, compress: true, ..default });
        assert_eq!(Rotation::parse(r#"{"compress":true,"LocalTime":true,"maxage":null}"#), both);
    }

    #[test]
    fn compressed_backup_counts_once_toward_max_backups() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("etched.log");
        let rotation = Rotation { max_backups: Some(2), compress: true, ..SMALL };
        let mut file = RotatingFile::open(&path, rotation).unwrap();
        for second in [1, 2, 3] {
            file.write(format!("{second}\n").as_bytes()).unwrap();
            file.rotate(SystemTime::UNIX_EPOCH + Duration::from_secs(second)).unwrap();
            file.compressing.take().map(JoinHandle::join);
        }
        let backups =
            ["etched-1970-01-01T00-00-02.000.log.gz", "etched-1970-01-01T00-00-03.000.log.gz"];
        assert_eq!(names(directory.path()), [&backups[..], &["etched.log"]].concat());
        let mut text = String::new();
        let compressed = File::open(directory.path().join(backups[0])).unwrap();
        io::Read::read_to_string(&mut flate2::read::GzDecoder::new(compressed), &mut text).unwrap();
        assert_eq!(text, "2\n");
    }

    #[test]
    fn new_and_compressed_files_keep_owner_and_mode_unless_everyone_has_access() {
        for (mode, expected) in [(0o600, 0o600), (0o640, 0o640), (0o644, 0o600)] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("log");
            let mut file = RotatingFile::open(&path, Rotation { compress: true, ..SMALL }).unwrap();
            assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
            fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            // Only root can change the owner of a file.
            let _ = fchown(&file.file, Some(54321), Some(54322));
            let access = |name: &str| {
                let metadata = fs::metadata(directory.path().join(name)).unwrap();
                (metadata.mode() & 0o777, metadata.uid(), metadata.gid())
            };
            let (_, owner, group) = access("log");
            file.rotate(SystemTime::UNIX_EPOCH).unwrap();
            drop(file);
            assert_eq!(
                ["log", "log-1970-01-01T00-00-00.000.gz"].map(access),
                [(expected, owner, group); 2]
            );
        }
    }

    #[test]
    fn only_valid_timestamps_identify_backup_files() {
        assert!(is_backup_time("1970-01-01T00-00-00.000"));
        for other in
            ["notes", "1970-01-01T00:00:00.000", "1970-01-01T00-00-00", "1970-13-01T00-00-00.000"]
        {
            assert!(!is_backup_time(other), "{other}");
        }
    }
}
