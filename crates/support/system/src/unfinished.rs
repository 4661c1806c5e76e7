//! Removes a tool's unfinished files when a signal ends the tool.
//!
//! ```text
//! work:    Unfinished::new ──write──> finish ──rename into place──> drop
//! signal:  wait for every finish ──> remove the registered paths ──> end the process
//! ```
//! Invariants:
//! - Once a signal is being handled, work blocks at its next use of an [`Unfinished`]. It therefore neither publishes
//!   half-removed files, nor exits before the removal is complete.
//! - Nothing is removed if the parent directory was replaced in the meantime.
//! - Signals keep their previous effect until a program has called [`remove_unfinished_on_signals`], so the server and
//!   programs that embed it are not affected.
//!
//! A killed process removes nothing. Each user of this module removes its own leftovers at its next run.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use parking_lot::{Mutex, RecursiveRwLock, RecursiveRwLockReadGuard};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use signal_hook::iterator::{Handle, Signals};
use signal_hook::low_level;

/// Maximum number of attempts to remove a path, in which the work may still create files. What remains is left to the
/// next run.
const ATTEMPTS_MAX: usize = 10;

static STATE: Mutex<State> = Mutex::new(State {
    is_enabled: false,
    listener: None,
    interrupted: None,
    next_id: 0,
    entries: BTreeMap::new(),
});
/// Work holds a read lock during steps that must not be interrupted. A signal takes the write lock and keeps it.
static GATE: RecursiveRwLock<()> = RecursiveRwLock::new(());

struct State {
    is_enabled: bool,
    /// Started at the first need, so that commands without unfinished files can handle signals themselves.
    listener: Option<Handle>,
    /// If present, the next SIGINT only sets this flag.
    interrupted: Option<Arc<AtomicBool>>,
    next_id: u64,
    entries: BTreeMap<u64, Entry>,
}

/// What a signal removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    /// The file, or the directory with its contents.
    Whole,
    /// The contents of the directory. The empty directory remains as a sign that the work did not finish.
    Contents,
}

struct Entry {
    path: PathBuf,
    removal: Removal,
    /// The device and inode number of the parent directory.
    parent: (u64, u64),
}

/// A path that a signal removes, for as long as this value exists. Dropping the value removes nothing.
#[derive(Debug)]
#[must_use = "the path is only registered until this value is dropped"]
pub struct Unfinished(u64);

/// Delays signals until it is dropped.
#[derive(Debug)]
#[must_use = "signals are only delayed until this value is dropped"]
pub struct Uninterrupted {
    _gate: RecursiveRwLockReadGuard<'static, ()>,
}

impl Unfinished {
    /// Registers `path`, which need not exist yet. The caller must be the only one who may create it.
    ///
    /// # Errors
    /// The parent directory does not exist, or signals cannot be handled.
    pub fn new(path: &Path, removal: Removal) -> io::Result<Self> {
        let _gate = GATE.read();
        let mut state = STATE.lock();
        let id = state.next_id;
        state.next_id += 1;
        // Otherwise, `path` may be on a simulated disk.
        if state.is_enabled {
            let path = std::path::absolute(path)?;
            state.listen()?;
            state.entries.insert(id, Entry { parent: parent_id(&path)?, path, removal });
        }
        Ok(Self(id))
    }

    /// Ends the registration. Hold the result while publishing or removing the files.
    pub fn finish(self) -> Uninterrupted {
        Uninterrupted { _gate: GATE.read() }
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        let _gate = GATE.read();
        STATE.lock().entries.remove(&self.0);
    }
}

/// Makes SIGHUP, SIGINT, SIGQUIT and SIGTERM remove the [`Unfinished`] paths before they end the process.
pub fn remove_unfinished_on_signals() {
    STATE.lock().is_enabled = true;
}

/// Returns a flag that the next SIGINT sets instead of ending the process.
///
/// # Errors
/// Signals cannot be handled.
pub fn catch_interrupt() -> io::Result<Arc<AtomicBool>> {
    let mut state = STATE.lock();
    state.listen()?.add_signal(SIGINT)?;
    Ok(Arc::clone(state.interrupted.insert(Arc::default())))
}

impl State {
    fn listen(&mut self) -> io::Result<Handle> {
        if let Some(listener) = &self.listener {
            return Ok(listener.clone());
        }
        let wanted = [SIGHUP, SIGINT, SIGQUIT, SIGTERM].into_iter();
        let mut signals =
            Signals::new(wanted.filter(|signal| self.is_enabled && !is_ignored(*signal)))?;
        let listener = signals.handle();
        let thread = std::thread::Builder::new().name("signals".to_owned());
        thread.spawn(move || signals.forever().for_each(handle))?;
        Ok(self.listener.insert(listener).clone())
    }
}

/// Whether the process ignores `signal`, as it does with SIGHUP under `nohup`.
#[allow(unsafe_code, reason = "no library has a safe call that reads a signal's action")]
fn is_ignored(signal: c_int) -> bool {
    // SAFETY: All zeros are a valid `sigaction`. Without a new action, the call only writes to `action`.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &raw mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}

fn handle(signal: c_int) {
    let interrupted = STATE.lock().interrupted.take_if(|_| signal == SIGINT);
    if let Some(interrupted) = interrupted {
        return interrupted.store(true, Ordering::Relaxed);
    }
    let _gate = GATE.write();
    for entry in STATE.lock().entries.values() {
        let _ = (0..ATTEMPTS_MAX).any(|_| entry.remove().is_ok());
    }
    // SIGQUIT would write the data to a core file, and the first process of a container cannot signal itself.
    if signal != SIGQUIT && std::process::id() != 1 {
        let _ = low_level::emulate_default_handler(signal);
    }
    low_level::exit(128 + signal);
}

impl Entry {
    fn remove(&self) -> io::Result<()> {
        if parent_id(&self.path)? != self.parent {
            return Ok(());
        }
        match self.removal {
            Removal::Contents if self.path.symlink_metadata()?.is_dir() => {
                fs::read_dir(&self.path)?.try_for_each(|child| remove(&child?.path()))
            }
            _ => remove(&self.path),
        }
    }
}

fn remove(path: &Path) -> io::Result<()> {
    if path.symlink_metadata()?.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
}

fn parent_id(path: &Path) -> io::Result<(u64, u64)> {
    let parent = path.parent().unwrap_or(path).metadata()?;
    Ok((parent.dev(), parent.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_removed_from_a_directory_that_replaced_the_parent() {
        let root = tempfile::tempdir().unwrap();
        let parent = root.path().join("data");
        let path = parent.join("unfinished");
        fs::create_dir_all(&path).unwrap();
        let entry = Entry { parent: parent_id(&path).unwrap(), path, removal: Removal::Whole };
        fs::rename(&parent, root.path().join("before")).unwrap();
        fs::create_dir_all(&entry.path).unwrap();
        entry.remove().unwrap();
        assert!(entry.path.exists());
    }
}
