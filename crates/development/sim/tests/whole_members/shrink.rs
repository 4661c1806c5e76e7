//! Runs a seed, and finds the fewest actions that lead to the same failure.

use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

use crate::checks::Outcome;
use crate::plan::Action;
use crate::profile::Profile;

/// Maximum number of runs spent on shrinking a failure.
const RUNS_MAX: usize = 2000;

thread_local! {
    /// The message of the last panic on this thread, while [`attempt`] runs.
    static CAUGHT: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs a cluster. Returns the failure message if a check fails.
pub(crate) fn attempt(profile: Profile, seed: u64, actions: &[Action]) -> Result<Outcome, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let default_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let is_caught = CAUGHT.with_borrow_mut(|caught| {
                let is_caught = caught.is_some();
                if is_caught {
                    *caught = Some(info.to_string());
                }
                is_caught
            });
            if !is_caught {
                default_hook(info);
            }
        }));
    });
    CAUGHT.set(Some(String::new()));
    let result = panic::catch_unwind(AssertUnwindSafe(|| profile.run(seed, actions)));
    let message = CAUGHT.take().unwrap_or_default();
    result.map_err(|_| message)
}

/// Identifies the failed check by its location and first words, ignoring all numbers.
fn kind_of(message: &str) -> String {
    let text: String = message.chars().filter(|character| !character.is_ascii_digit()).collect();
    let end = text.match_indices(": ").next().map_or(text.len(), |(position, _)| position);
    text[..end].to_owned()
}

/// Shrinks the list of actions that made a cluster run fail.
pub(crate) fn shrink(
    profile: Profile,
    seed: u64,
    actions: Vec<Action>,
    failure: &str,
) -> (Vec<Action>, String) {
    minimize(actions, failure, RUNS_MAX, |subset| attempt(profile, seed, subset).err())
}

/// Removes actions for as long as the run still fails in the same way. The result is a local minimum. `fails` runs the
/// given actions, and returns the failure message, if any.
pub(crate) fn minimize<A: Clone>(
    mut actions: Vec<A>,
    failure: &str,
    runs_max: usize,
    fails: impl Fn(&[A]) -> Option<String>,
) -> (Vec<A>, String) {
    let kind = kind_of(failure);
    let mut last = failure.to_owned();
    let mut chunk_len = actions.len().div_ceil(2);
    let mut runs = 0;
    while chunk_len > 0 && runs < runs_max {
        let mut position = 0;
        let before = actions.len();
        while position < actions.len() && runs < runs_max {
            let mut subset = actions.clone();
            subset.drain(position..(position + chunk_len).min(actions.len()));
            runs += 1;
            match fails(&subset) {
                Some(message) if kind_of(&message) == kind => (actions, last) = (subset, message),
                _ => position += chunk_len,
            }
        }
        // Keep removing single actions for as long as that succeeds.
        chunk_len = if chunk_len == 1 && actions.len() < before { 1 } else { chunk_len / 2 };
    }
    (actions, last)
}
