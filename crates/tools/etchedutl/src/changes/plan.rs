//! Prints what a restore or an import would write, and then writes it.

use etched_backup::{UNKNOWN_TTL, View};
use etched_keys::plan::{Decision, Options, Plan, Stopped};
use etched_keys::rules::Skip;
use etched_keys::{Action, Connection, Counts, Difference, Error, KeyRange, Rows};

use super::{Report, show};

/// With more differences than this, the summary repeats the first deletions, which the long list would hide.
const SHORT_LIST_KEYS_MAX: u64 = 20;
const REPEATED_DELETIONS_MAX: usize = 10;

/// How a command words its plan.
pub(crate) struct Wording {
    /// The verb for replacing a value.
    pub(crate) overwrite: &'static str,
    pub(crate) print_skipped: fn(&Report, &[u8], Skip),
}

/// A plan whose keys were printed.
pub(crate) struct Preview<'a> {
    pub(crate) plan: Plan,
    report: &'a Report,
    cluster: &'a Connection,
    overwrite: &'static str,
    first_deletions: Vec<String>,
}

impl<'a> Preview<'a> {
    /// Compares the cluster with `source`, and prints each difference.
    pub(crate) async fn print(
        report: &'a Report,
        cluster: &'a Connection,
        (keys, source): (&KeyRange, Rows<'_>),
        options: Options,
        Wording { overwrite, print_skipped }: Wording,
    ) -> Result<Self, Error> {
        let mut first_deletions = Vec::new();
        let mut print = |difference: &Difference, decision| {
            let key = &difference.kv().key;
            let word = match (decision, difference.action()) {
                (Decision::Done, _) => return,
                (Decision::Skip(reason), _) => return print_skipped(report, key, reason),
                (Decision::Conflict, _) => "conflict",
                (Decision::Write, Action::Create) => "create",
                (Decision::Write, Action::Overwrite) => overwrite,
                (Decision::Write, Action::Delete) => {
                    if first_deletions.len() < REPEATED_DELETIONS_MAX {
                        first_deletions.push(show::key(key));
                    }
                    "delete"
                }
            };
            report.print_difference(difference, word, None);
        };
        let plan = Plan::new(cluster, keys, source, options, &mut print).await?;
        Ok(Self { plan, report, cluster, overwrite, first_deletions })
    }

    /// Prints the number of writes of each kind, and warns if they are not atomic.
    pub(crate) fn print_counts(&self) {
        let Self { plan, report, overwrite, first_deletions, .. } = self;
        let Counts { creations, overwrites, deletions } = plan.counts;
        report.summary(&format!(
            "{creations} to create, {overwrites} to {overwrite}, {deletions} to delete"
        ));
        let listed = plan.counts.total() + plan.skipped.values().sum::<u64>();
        if deletions > 0 && listed > SHORT_LIST_KEYS_MAX {
            let more = match deletions - first_deletions.len() as u64 {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            report.summary(&format!("to delete: {}{more}", first_deletions.join(", ")));
        }
        if plan.transactions > 1 {
            report.summary(&format!(
                "This takes {} transactions, so it is not atomic. After an interruption, repeat the same command.",
                plan.transactions
            ));
        }
    }

    /// Returns the TTL for each lease that is granted again, and says how many of them `source` does not know.
    pub(crate) fn ttls(&self, source: Option<&View>) -> Result<Vec<i64>, etched_backup::Error> {
        let ttl = |id: &i64| source.map_or(Ok(None), |view| view.ttl(*id));
        let ttls: Vec<_> = self.plan.ended_leases.iter().map(ttl).collect::<Result<_, _>>()?;
        match ttls.iter().filter(|ttl| ttl.is_none()).count() {
            0 => {}
            count => self.report.note(&format!(
                "leases that get a TTL of {UNKNOWN_TTL} s, because their original TTL is not known: {count}"
            )),
        }
        Ok(ttls.into_iter().map(|ttl| ttl.unwrap_or(UNKNOWN_TTL)).collect())
    }

    pub(crate) async fn apply(&mut self, ttls: &[i64]) -> Result<(), Stopped> {
        let Self { plan, report, cluster, .. } = self;
        report.flush();
        let total = plan.counts.total();
        report.progress("writing", 0, total);
        plan.apply(cluster, ttls, &mut |done| report.progress("writing", done, total)).await
    }
}
