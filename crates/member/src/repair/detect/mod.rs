//! The tasks with which a running member finds out that it must stop, because of its data or its disk.
//!
//! ```text
//! hashes differ ──> compare, hash_votes ──> repair, or stop and change no file
//! the peers have another history ──> monitor ──> stop, and change no file
//! a peer knows that this member had data ──> missing_data ──> repair
//! the disk is full ──> full_member ──> wait for space
//! ```
//! A failed startup or a failed read also reveals damage. The member then continues in [`standby`](super::standby).

pub(crate) mod compare;
pub(crate) mod full_member;
mod hash_votes;
pub(crate) mod missing_data;
pub(crate) mod monitor;
mod stray_leases;
