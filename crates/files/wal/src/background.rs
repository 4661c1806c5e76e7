//! Creates the next segment of the log and removes old ones, on background threads.
//!
//! Both operations can take a long time on a busy file system, and would otherwise block the writer.
//! [`Options::background_threads`](crate::Options::background_threads) controls whether these threads are used.
//!
//! Invariant: at most one thread creates segments, and at most one thread removes them. The oldest segments are
//! therefore removed first, and the log never has a gap.

use std::io::ErrorKind;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::thread::JoinHandle;

use crate::Error;
use crate::create::{self, ReservedSegment};
use crate::disk::{Disk, DiskFile as _, OpenMode};
use crate::options::Options;
use crate::segment::Segment;

/// A background thread and its result. Dropping this value joins the thread, because another process may open the WAL
/// directory right afterwards.
#[derive(Debug)]
pub(crate) struct BackgroundTask<T>(Option<JoinHandle<Result<T, Error>>>);

impl<T: Send + 'static> BackgroundTask<T> {
    /// Runs `work` on a new thread. Returns `None` if the thread cannot be spawned.
    fn spawn(name: &str, work: impl FnOnce() -> Result<T, Error> + Send + 'static) -> Option<Self> {
        let thread = std::thread::Builder::new().name(name.to_owned());
        thread.spawn(work).ok().map(|thread| Self(Some(thread)))
    }

    fn is_finished(&self) -> bool {
        self.0.as_ref().is_none_or(JoinHandle::is_finished)
    }

    fn join(mut self) -> Result<T, Error> {
        let thread = self.0.take().expect("the thread has not been joined yet");
        thread.join().unwrap_or_else(|panic| resume_unwind(panic))
    }
}

impl<T> Drop for BackgroundTask<T> {
    fn drop(&mut self) {
        if let Some(thread) = self.0.take() {
            // There is no caller left to report an error to.
            let _ = thread.join();
        }
    }
}

/// The segment that follows the one that is being written.
#[derive(Debug, Default)]
pub(crate) enum NextSegment<F> {
    /// The segment does not exist: it was never preallocated, or preallocation failed.
    #[default]
    Missing,
    /// A background thread is preallocating the segment.
    Reserving(BackgroundTask<ReservedSegment<F>>),
    /// The segment is preallocated.
    Ready(ReservedSegment<F>),
}

impl<F: Send + 'static> NextSegment<F> {
    /// Starts preallocating the segment at `path`, unless that has already started.
    pub(crate) fn start_reserving<D: Disk<File = F>>(
        &mut self,
        disk: &D,
        path: PathBuf,
        options: &Options,
    ) {
        if !matches!(self, Self::Missing) {
            return;
        }
        if !options.background_threads {
            // Ignore an error here. The next attempt reports it, either when the segment is needed or when the caller
            // requests the preallocation.
            let _ = self.reserve(disk, path, options);
            return;
        }
        let disk = disk.clone();
        let options = *options;
        if let Some(task) =
            BackgroundTask::spawn("log-reserve", move || reserve_or_remove(&disk, path, &options))
        {
            *self = Self::Reserving(task);
        }
    }

    /// Collects the background thread's result if it has finished. If the segment is missing, preallocates it on the
    /// calling thread.
    pub(crate) fn reserve<D: Disk<File = F>>(
        &mut self,
        disk: &D,
        path: PathBuf,
        options: &Options,
    ) -> Result<(), Error> {
        match self {
            Self::Reserving(task) if !task.is_finished() => Ok(()),
            Self::Reserving(_) => self.wait(),
            Self::Ready(_) => Ok(()),
            Self::Missing => {
                *self = Self::Ready(reserve_or_remove(disk, path, options)?);
                Ok(())
            }
        }
    }

    /// Waits for the preallocating thread, if there is one.
    pub(crate) fn wait(&mut self) -> Result<(), Error> {
        match std::mem::take(self) {
            Self::Reserving(task) => *self = Self::Ready(task.join()?),
            other => *self = other,
        }
        Ok(())
    }

    /// Takes the preallocated segment, if it is ready.
    pub(crate) fn take(&mut self) -> Option<ReservedSegment<F>> {
        match std::mem::take(self) {
            Self::Ready(file) => Some(file),
            other => {
                *self = other;
                None
            }
        }
    }

    pub(crate) const fn is_ready(&self) -> bool {
        matches!(self, Self::Ready(_))
    }

    pub(crate) const fn is_missing(&self) -> bool {
        matches!(self, Self::Missing)
    }
}

fn reserve_or_remove<D: Disk>(
    disk: &D,
    path: PathBuf,
    options: &Options,
) -> Result<ReservedSegment<D::File>, Error> {
    let reserved = create::reserve(disk, &path, OpenMode::Create, options);
    if reserved.is_err() {
        // Free the space reserved so far. Ignore a failure, since the original error is more informative.
        let _ = disk.remove(&path);
    }
    reserved
}

/// The thread that removes segments.
#[derive(Debug, Default)]
pub(crate) struct SegmentRemover(Option<BackgroundTask<()>>);

impl SegmentRemover {
    /// Returns whether the remover is ready for more segments.
    ///
    /// # Errors
    /// The previous removal failed. The error is returned only once.
    pub(crate) fn check_idle(&mut self) -> Result<bool, Error> {
        if self.0.as_ref().is_some_and(|task| !task.is_finished()) {
            return Ok(false);
        }
        self.wait().map(|()| true)
    }

    /// Removes `segments`, the oldest first.
    pub(crate) fn start<D: Disk>(
        &mut self,
        disk: &D,
        dir: PathBuf,
        segments: Vec<Segment<D::File>>,
        options: &Options,
    ) -> Result<(), Error> {
        if !options.background_threads {
            return remove(disk, dir, segments, options);
        }
        let disk = disk.clone();
        let options = *options;
        // If no thread can be spawned, the segments stay until the WAL is reopened. This only wastes space.
        self.0 =
            BackgroundTask::spawn("log-remove", move || remove(&disk, dir, segments, &options));
        Ok(())
    }

    pub(crate) fn wait(&mut self) -> Result<(), Error> {
        self.0.take().map_or(Ok(()), BackgroundTask::join)
    }
}

fn remove<D: Disk>(
    disk: &D,
    dir: PathBuf,
    segments: Vec<Segment<D::File>>,
    options: &Options,
) -> Result<(), Error> {
    for Segment { path, .. } in &segments {
        match disk.remove(path) {
            // An operator may remove old files by hand when the disk is full.
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(Error::io("remove", path, error));
            }
            _ => {}
        }
    }
    if options.sync {
        // Sync the directory before `free_in_steps` truncates the files, so that a truncated segment cannot reappear
        // after a crash.
        disk.sync_dir(&dir).map_err(|error| Error::io("sync", &dir, error))?;
        for file in segments.into_iter().filter_map(|segment| segment.file) {
            // If this fails, the operating system frees the remaining space in one step when the file is closed.
            let _ = file.free_in_steps();
        }
    }
    Ok(())
}
