//! A simulated disk and network for tests. The disk holds files in memory, and can simulate the data loss of a power
//! cut. This crate's tests run real members on the simulated disk and network.
//!
//! ```text
//! code under test ──> etched_wal::disk::{Disk, DiskFile} ──> SimDisk ──> crash_after, restart(Loss)
//! ```
//! A seed determines a run completely: this crate uses no clock and no other source of randomness.
//!
//! The disk model, which is harsher than a real disk in some ways and milder in others:
//! - A 512-byte sector is written atomically. Each unsynced sector survives a power cut independently of the others. A
//!   surviving sector has its newest contents, never an intermediate version.
//! - Directory changes are persisted in order, as with a journal, so a prefix of them survives a power cut. They are
//!   independent of file contents, so a file may exist but be empty. A rename cannot move a file to another directory.
//! - A failed sync loses the data permanently, as on Linux. A later successful sync does not restore them.

mod disk;
mod file;
mod medium;
pub mod network;
mod tree;

pub use disk::{Loss, SimDisk, SimFile};
pub use etched_fuzz::Rng;
pub use medium::SimMedium;
