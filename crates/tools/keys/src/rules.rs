//! Decides which differences may be written to a cluster. The default rules only create keys.

use crate::compare::{Action, Difference};
use crate::locks::{is_named_like_lock, may_be_lock};

/// What may be written, besides the creation of keys that are no locks and whose lease, if any, still exists.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rules {
    pub overwrites: bool,
    pub deletes: bool,
    /// Whether keys that look like locks may be written.
    pub writes_locks: bool,
    /// Whether a key is no lock if only its value looks like one. A service's key can have an empty value too.
    pub trusts_names: bool,
    /// Whether a key of a running client may be deleted, or taken from its lease.
    pub removes_leased: bool,
    /// Whether a lease that has ended is granted again for its keys.
    pub grants_leases: bool,
}

/// Why a difference is left as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Skip {
    /// The key exists with another value or lease.
    Exists,
    /// The key exists only in the cluster.
    Extra,
    Lock,
    /// The key has a lease in the cluster, and another one or none in the source.
    Leased,
    /// The key's lease in the source has ended.
    EndedLease,
}

impl Rules {
    /// Returns the reason not to write a difference whose old state is the cluster's. `has_lease_ended` is about the
    /// lease of the new state.
    pub fn skip(self, difference: &Difference, has_lease_ended: bool) -> Option<Skip> {
        let Difference { old, new } = difference;
        let looks_like_lock = if self.trusts_names { is_named_like_lock } else { may_be_lock };
        let is_lock = old.iter().chain(new).any(looks_like_lock);
        let [held, wanted] = [old, new].map(|kv| kv.as_ref().map_or(0, |kv| kv.lease));
        match difference.action() {
            _ if is_lock && !self.writes_locks => Some(Skip::Lock),
            _ if held != 0 && held != wanted && !self.removes_leased => Some(Skip::Leased),
            _ if has_lease_ended && !self.grants_leases => Some(Skip::EndedLease),
            Action::Overwrite if !self.overwrites => Some(Skip::Exists),
            Action::Delete if !self.deletes => Some(Skip::Extra),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use etched_proto::mvccpb::KeyValue;

    use super::*;

    /// Checks a key that has these leases in the cluster and in the source. Lease 9 has ended.
    fn skip(rules: Rules, key: &'static str, old: Option<i64>, new: Option<i64>) -> Option<Skip> {
        let kv =
            |lease| KeyValue { key: key.into(), value: "1".into(), lease, ..Default::default() };
        rules.skip(&Difference { old: old.map(kv), new: new.map(kv) }, new == Some(9))
    }

    #[test]
    fn default_rules_only_create_keys() {
        let rules = Rules::default();
        assert_eq!(skip(rules, "/a", None, Some(0)), None);
        assert_eq!(skip(rules, "/a", None, Some(7)), None);
        assert_eq!(skip(rules, "/a", Some(0), Some(0)), Some(Skip::Exists));
        assert_eq!(skip(rules, "/a", Some(0), None), Some(Skip::Extra));
    }

    #[test]
    fn overwriting_and_deleting_spare_locks_and_leases() {
        let rules = Rules { overwrites: true, deletes: true, ..Rules::default() };
        for (old, new) in [(None, Some(7)), (Some(7), None), (Some(7), Some(0)), (Some(0), Some(7))]
        {
            assert_eq!(skip(rules, "/job/7", old, new), Some(Skip::Lock));
            let if_held = (old == Some(7)).then_some(Skip::Leased);
            assert_eq!(skip(Rules { writes_locks: true, ..rules }, "/job/7", old, new), if_held);
        }
        assert_eq!(skip(rules, "/locks/setting", Some(0), None), None);
        assert_eq!(skip(rules, "/a", Some(7), None), Some(Skip::Leased));
        assert_eq!(skip(rules, "/a", Some(7), Some(0)), Some(Skip::Leased));
        assert_eq!(skip(rules, "/a", None, Some(9)), Some(Skip::EndedLease));
        assert_eq!(skip(rules, "/registry/leases/a/b", Some(0), Some(0)), Some(Skip::Lock));
    }

    #[test]
    fn running_service_keeps_its_key_when_an_earlier_lease_returns() {
        let rules = Rules { overwrites: true, grants_leases: true, ..Rules::default() };
        for earlier in [8, 9] {
            assert_eq!(skip(rules, "/a", Some(7), Some(earlier)), Some(Skip::Leased));
            let allowed = Rules { removes_leased: true, ..rules };
            assert_eq!(skip(allowed, "/a", Some(7), Some(earlier)), None);
        }
        assert_eq!(skip(rules, "/a", Some(7), Some(7)), None);
    }
}
