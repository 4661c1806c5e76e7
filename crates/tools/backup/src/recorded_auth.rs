//! Finds out which users a revision had, and whether it had authentication.
//!
//! Changes of users have no revision, and only bases contain passwords. State objects record when the backup noticed
//! such a change, which can be long after it. The pieces therefore mark each change that may have followed
//! `auth enable`, so that no restore opens those keys to every client.

use etched_bolt::etcd;
use etched_keys::KeyRange;
use etched_proto::authpb::User;
use prost::Message as _;

use crate::backup::Backup;
use crate::error::Error;
use crate::format::{Auth, BaseContent};
use crate::names::Base;
use crate::snapshot::base_name;
use crate::timeline::Timeline;
use crate::view::View;

/// What a backup records about authentication at one revision.
pub(crate) struct RecordedAuth {
    revision: i64,
    state: Option<Auth>,
    is_state_damaged: bool,
    /// Whether the revision's piece says that authentication may have been enabled, although `state` does not.
    is_protected: bool,
}

impl RecordedAuth {
    pub(crate) async fn read(
        backup: &Backup,
        timeline: &Timeline,
        revision: i64,
    ) -> Result<Self, Error> {
        let (state, is_state_damaged) = match auth_at(backup, timeline, revision).await {
            Err(error) if error.is_damage() => (None, true),
            state => (state?, false),
        };
        let is_protected = !state.is_some_and(|auth| auth.enabled)
            && match is_protected(backup, timeline, revision).await {
                // Without the piece, only a base that contains the revision can restore it.
                Err(error) if error.is_damage() || matches!(error, Error::NoRevision(_)) => false,
                is_protected => is_protected?,
            };
        Ok(Self { revision, state, is_state_damaged, is_protected })
    }

    /// Returns the bases from which the revision can be restored, starting with those whose users match best.
    pub(crate) async fn bases(
        &self,
        backup: &Backup,
        timeline: &Timeline,
    ) -> Result<Vec<Base>, Error> {
        let mut bases: Vec<Base> = timeline.bases_for(self.revision).collect();
        if let Some(at) = find_base_with_auth(backup, timeline, &bases, self.state).await? {
            bases[..=at].rotate_right(1);
        }
        if self.is_protected {
            bases.sort_by_key(|base| base.revision < self.revision);
        }
        Ok(bases)
    }

    /// Whether the view's base has the recorded users.
    pub(crate) fn matches(&self, view: &View) -> bool {
        !self.is_state_damaged && self.state.is_none_or(|auth| auth == view.auth)
    }

    /// Whether the view's base lacks the authentication that the revision had. A base that contains the revision
    /// overrules the piece, which only suspects it.
    pub(crate) fn is_enabled_after(&self, view: &View) -> bool {
        let is_protected = self.is_protected && view.base().revision < self.revision;
        !view.auth.enabled && (is_protected || self.state.is_some_and(|auth| auth.enabled))
    }
}

async fn is_protected(backup: &Backup, timeline: &Timeline, revision: i64) -> Result<bool, Error> {
    let mut reader = backup.changes(timeline, revision..=revision, KeyRange::all())?;
    let piece = reader.next().await?.unwrap_or_default();
    Ok(piece.protected.iter().any(|range| (range.first..=range.last).contains(&revision)))
}

/// Returns the auth state at a revision. It comes from a base if the base is newer than the last state object, which
/// can happen because state objects can be delayed or lost.
async fn auth_at(
    backup: &Backup,
    timeline: &Timeline,
    revision: i64,
) -> Result<Option<Auth>, Error> {
    let Some(state) = backup.state(timeline, revision).await? else { return Ok(None) };
    let is_newer = |base: &&Base| {
        (state.revision..=revision).contains(&base.revision)
            && base.time > state.time
            && timeline.auth_time.is_none_or(|time| base.time <= time)
    };
    let Some(base) = timeline.bases.iter().rfind(is_newer) else { return Ok(state.auth) };
    let base_auth =
        match backup.repository().read::<BaseContent>(&base_name(timeline.name, *base)).await {
            // The restore reports this corruption when it skips the base.
            Err(error) if error.is_damage() => None,
            content => content?.auth,
        };
    // Compare the auth revisions too, because an old base looks new if the clock was ahead when it was written.
    let is_later = |auth: &Auth| state.auth.is_none_or(|current| auth.revision >= current.revision);
    Ok(base_auth.filter(is_later).or(state.auth))
}

/// Whether the snapshot has the administrator that authentication requires.
pub(crate) fn has_root(view: &View) -> Result<bool, Error> {
    let users = view.database.root().bucket(etcd::AUTH_USERS.as_bytes())?;
    let root = users.map(|users| users.get(b"root")).transpose()?.flatten();
    let root = root.and_then(|root| User::decode(&*root).ok());
    Ok(root.is_some_and(|root| root.roles.iter().any(|role| role == "root")))
}

/// Returns the index of the first base whose auth state is `auth`. Only snapshots contain passwords, so the best match
/// may be an older base, or a base taken after the restored revision, rather than the newest base.
async fn find_base_with_auth(
    backup: &Backup,
    timeline: &Timeline,
    bases: &[Base],
    auth: Option<Auth>,
) -> Result<Option<usize>, Error> {
    for (at, base) in bases.iter().enumerate().filter(|_| auth.is_some()) {
        match backup.repository().read::<BaseContent>(&base_name(timeline.name, *base)).await {
            Ok(content) if content.auth == auth => return Ok(Some(at)),
            Err(error) if !error.is_damage() => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}
