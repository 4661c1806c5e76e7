//! The error for a rehearsal that could not reach a comparison.

use std::fmt::Display;

/// Why a rehearsal has no result.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Inconclusive(pub(super) String);

pub(super) fn context<E: Display>(step: &'static str) -> impl Fn(E) -> Inconclusive {
    move |error| Inconclusive(format!("{step}: {error}"))
}

pub(super) const BAD_SNAPSHOT: &str = "the snapshot cannot be used";
pub(super) const BAD_COPY: &str =
    "the copy is inconsistent or damaged, or etched would refuse the directory";
pub(super) const BAD_WORK: &str = "cannot use the temporary files";
