//! Tracks abandoned timelines: those whose data the cluster lost without a deliberate restore.
//!
//! ```text
//! timeline ──the cluster starts without its data──> abandoned ──a restore, or the operator accepts──> released
//!     └──────the cluster is restored, or had no keys──────────────────────────────────────────────────^
//! ```
//! The writer decides, because only it sees the cluster (see `run::origin`). It records the result as a note, which
//! readers find without a secret key. An abandoned timeline is never pruned, and later timelines are used only by name.
//!
//! Releases before 0.2.0 wrote neither note. Their timelines are judged by their revisions.

use crate::backup::Backup;
use crate::error::{AbandonedTimeline, Error};
use crate::names::TimelineName;
use crate::notes::Note;
use crate::timeline::{Span, Timeline};

impl Backup {
    /// Returns the abandoned timelines, oldest first.
    pub fn abandoned(&self) -> Vec<AbandonedTimeline> {
        let newest = self.last_written();
        let mut found = Vec::new();
        for timeline in &self.timelines {
            let Some(end) = timeline.spans().pop() else { continue };
            let is_unjudged_loss = || {
                !timeline.notes.contains(&Note::Released)
                    && newest.is_some_and(|new| new.name != timeline.name && fell_below(new, end))
            };
            if timeline.notes.contains(&Note::Abandoned) || is_unjudged_loss() {
                found.push(AbandonedTimeline {
                    name: timeline.name,
                    revision: end.last,
                    until: end.until,
                });
            }
        }
        found.sort_by_key(|timeline| timeline.until);
        found
    }

    /// # Errors
    /// [`Error::Abandoned`] if `timeline` lacks the data of an earlier, abandoned timeline.
    pub fn check_abandoned(&self, timeline: &Timeline) -> Result<(), Error> {
        let is_newest = self.last_written().is_some_and(|newest| newest.name == timeline.name);
        let until = timeline.spans().pop().map(|span| span.until);
        let mut abandoned = self.abandoned();
        abandoned
            .retain(|old| old.name != timeline.name && (is_newest || Some(old.until) <= until));
        if abandoned.is_empty() {
            return Ok(());
        }
        let repository = self.repository().name().to_owned();
        Err(Error::Abandoned { repository, abandoned, later: timeline.name })
    }

    /// Releases an abandoned timeline, because the operator no longer needs its data.
    ///
    /// # Errors
    /// [`Error::NotAbandoned`], [`Error::Storage`].
    pub async fn accept_loss(&self, name: &str) -> Result<(), Error> {
        let found = self.abandoned().into_iter().find(|old| old.name.to_string() == name);
        self.release(found.ok_or_else(|| Error::NotAbandoned(name.to_owned()))?.name).await
    }

    pub(crate) async fn release(&self, name: TimelineName) -> Result<(), Error> {
        Note::Released.store(self.repository(), name).await?;
        self.repository().delete(&Note::Abandoned.path(name)).await
    }

    /// Stores the note of an abandoned timeline that was judged by its revisions. Later writes and pruning would
    /// otherwise hide the loss.
    pub(crate) async fn keep_abandoned(&self, timeline: &Timeline) -> Result<(), Error> {
        let repository = self.repository();
        if timeline.notes.contains(&Note::Abandoned)
            || repository.exists(&Note::Released.path(timeline.name)).await?
        {
            return Ok(());
        }
        Note::Abandoned.store(repository, timeline.name).await
    }
}

/// Whether `newest` began with an empty store, or has not reached the `end` of an earlier timeline.
fn fell_below(newest: &Timeline, end: Span) -> bool {
    let began_empty = newest.bases.first().is_some_and(|base| base.revision == 1);
    (began_empty && end.last > 1) || newest.highest_revision() < end.last
}
