//! Records why members were removed, and uses that to decide whether a process may join automatically.
//!
//! etcd's state contains only the ids of removed members, so each member records the details when it applies a removal.
//! The raft entry for a replacement carries a [`Replaced`] as its context, which etcd ignores.

use serde::{Deserialize, Serialize};

use crate::repair::protocol::refusal::{REPAIRS_MAX, REPAIRS_WINDOW, Refusal};

/// Maximum number of removals to remember. The oldest are dropped.
const REMOVALS_MAX: usize = 64;

/// Marks a removal that was made so that the process at the member's URLs could rejoin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replaced {
    /// Seconds since 1970.
    pub time: u64,
    /// Whether the member's WAL was missing. A wrong mount or flag looks the same.
    pub without_log: bool,
}

/// The removal of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    pub index: u64,
    pub member_id: u64,
    pub peer_urls: Vec<String>,
    /// `None` if an operator removed the member.
    pub replaced: Option<Replaced>,
}

/// The last removals, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removals(Vec<Removal>);

impl Removals {
    pub(crate) fn add(&mut self, removal: Removal) {
        if let Err(at) = self.0.binary_search_by_key(&removal.index, |existing| existing.index) {
            self.0.insert(at, removal);
        }
        self.0.drain(..self.0.len().saturating_sub(REMOVALS_MAX));
    }

    /// Adds the removals known to a peer. The local member may have received a snapshot instead of those entries.
    pub(crate) fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|removal| self.add(removal.clone()));
    }

    /// Drops the removals after `index`.
    pub(crate) fn truncate(&mut self, index: u64) {
        self.0.retain(|removal| removal.index <= index);
    }

    pub(crate) fn has_replaced(&self, member_id: u64) -> bool {
        self.0.iter().any(|removal| removal.member_id == member_id && removal.replaced.is_some())
    }

    /// Returns whether the last member at these URLs was removed automatically, so that it could rejoin.
    pub(crate) fn expects_rejoin(&self, urls: &[String]) -> bool {
        self.0
            .iter()
            .rfind(|removal| removal.has_any_url(urls))
            .is_some_and(|removal| removal.replaced.is_some())
    }

    /// Rejects a joining non-member if an operator removed the last member at its URLs.
    pub(crate) fn check_rejoin(&self, urls: &[String]) -> Result<(), Refusal> {
        match self.0.iter().rfind(|removal| removal.has_any_url(urls)) {
            Some(Removal { replaced: None, .. }) => Err(Refusal::RemovedByOperator(urls.join(","))),
            _ => Ok(()),
        }
    }

    /// Rejects the replacement of member `id` if the member at `urls` has been replaced too often recently.
    pub(crate) fn check_replacement_limit(
        &self,
        id: u64,
        urls: &[String],
        now: u64,
    ) -> Result<(), Refusal> {
        let count = self.recent(now).filter(|(removal, _)| removal.has_any_url(urls)).count();
        if count < REPAIRS_MAX { Ok(()) } else { Err(Refusal::ReplacedTooOften(id)) }
    }

    /// Rejects the replacement of voter `id`, whose WAL is missing, unless the voters that have not recently lost their
    /// WAL form a quorum. `others` holds the URLs of the other voters.
    pub(crate) fn check_quorum(
        &self,
        id: u64,
        others: &[&[String]],
        now: u64,
    ) -> Result<(), Refusal> {
        let has_lost_log = |urls: &[String]| {
            self.recent(now)
                .any(|(removal, replacement)| replacement.without_log && removal.has_any_url(urls))
        };
        let with_log = others.iter().filter(|urls| !has_lost_log(urls)).count();
        let voters = others.len() + 1;
        if with_log > voters / 2 { Ok(()) } else { Err(Refusal::TooManyWithoutLog(id)) }
    }

    fn recent(&self, now: u64) -> impl Iterator<Item = (&Removal, Replaced)> {
        let replaced = self.0.iter().filter_map(|removal| Some((removal, removal.replaced?)));
        replaced.filter(move |(_, replacement)| {
            now.saturating_sub(replacement.time) < REPAIRS_WINDOW.as_secs()
        })
    }
}

impl Removal {
    fn has_any_url(&self, urls: &[String]) -> bool {
        self.peer_urls.iter().any(|url| urls.contains(url))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = REPAIRS_WINDOW.as_secs();

    /// Builds removals at time 0. Each item is a peer URL and, for a replacement, whether the WAL was missing.
    fn removals_with(specs: &[(&str, Option<bool>)]) -> Removals {
        let mut removals = Removals::default();
        for ((url, without_log), index) in specs.iter().zip(1..) {
            let replaced = without_log.map(|without_log| Replaced { time: 0, without_log });
            removals.add(Removal {
                index,
                member_id: index,
                peer_urls: vec![url.to_string()],
                replaced,
            });
        }
        removals.merge(&removals.clone());
        removals
    }

    #[test]
    fn removed_url_may_rejoin_only_if_its_latest_removal_allows_it() {
        let removals =
            removals_with(&[("a", None), ("a", Some(true)), ("b", Some(true)), ("b", None)]);
        let is_allowed =
            ["a", "b", "c"].map(|url| removals.check_rejoin(&[url.to_owned()]).is_ok());
        assert_eq!(is_allowed, [true, false, true]);
    }

    #[test]
    fn replacement_is_rejected_if_too_many_voters_lost_their_log_within_a_day() {
        let urls = ["b", "c", "d", "e"].map(|url| vec![url.to_owned()]);
        let others: Vec<&[String]> = urls.iter().map(Vec::as_slice).collect();
        let lost = Some(true);
        let damaged = Some(false);
        for (earlier, voters, now, is_allowed) in [
            (&[("a", lost)][..], 3, 1, true),
            (&[("b", lost)], 3, DAY - 1, false),
            (&[("b", lost)], 3, DAY, true),
            (&[("b", damaged), ("c", None)], 3, 1, true),
            (&[("b", lost)], 4, 1, false),
            (&[("b", lost), ("b", lost)], 5, 1, true),
            (&[("b", lost), ("c", lost)], 5, 1, false),
        ] {
            let checked = removals_with(earlier).check_quorum(1, &others[..voters - 1], now);
            assert_eq!(checked.is_ok(), is_allowed, "{earlier:?} of {voters} at {now}");
        }
    }

    #[test]
    fn member_is_replaced_at_most_five_times_a_day() {
        let is_allowed = |count, now| {
            removals_with(&vec![("a", Some(false)); count])
                .check_replacement_limit(1, &["a".to_owned()], now)
                .is_ok()
        };
        assert_eq!([is_allowed(4, 1), is_allowed(5, 1), is_allowed(5, DAY)], [true, false, true]);
    }
}
