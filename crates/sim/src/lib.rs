//! A simulated disk and network for tests. The disk keeps files in memory, and loses whatever a power cut may lose.
//! This crate's tests run real members on both.
//!
//! ```text
//! code under test ──> etched_wal::disk::{Disk, DiskFile} ──> SimDisk ──> crash_after, restart(Loss)
//! ```
//! A seed determines a run completely: this crate uses no clock and no other source of randomness.
//!
//! The disk model, which is harsher than a real disk in some ways and milder in others:
//! - A 512-byte sector is written atomically. Each unsynced sector survives a power cut independently of the others. A
//!   surviving sector has its newest contents, never an intermediate version.
//! - Directory changes survive in order up to some point, as with a journal. They are independent of file contents, so
//!   a file may exist but be empty. Renames stay within one directory.
//! - A failed sync loses the data permanently, as on Linux. A later successful sync does not restore them.

mod disk;
mod file;
mod medium;
pub mod network;
mod tree;

pub use disk::{Loss, SimDisk, SimFile};
pub use etched_fuzz::Rng;
pub use medium::SimMedium;
