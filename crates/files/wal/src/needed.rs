//! Tells other threads which segments the next start needs, so that they can check the files without the writer's lock.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use etched_system::PinnedPaths;

/// The segments from the newest snapshot mark onwards. Clones share the list, which the writer keeps current.
///
/// Invariant: the writer removes a segment from this list before it removes the file.
#[derive(Debug, Clone, Default)]
pub struct NeededSegments(Arc<Mutex<Vec<PathBuf>>>);

impl NeededSegments {
    /// Returns the oldest segment that is absent from the real file system. An I/O error is no proof of absence.
    #[must_use]
    pub fn find_missing(&self) -> Option<PathBuf> {
        let paths = self.paths().clone();
        // The writer may have released the segment in the meantime.
        paths.into_iter().find(|path| PinnedPaths::is_absent(path) && self.paths().contains(path))
    }

    pub(crate) fn set(&self, paths: Vec<PathBuf>) {
        *self.paths() = paths;
    }

    fn paths(&self) -> MutexGuard<'_, Vec<PathBuf>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
