//! Terms define what a failpoint does each time it is hit. They use gofail's syntax:
//!
//! ```text
//! 3*off->50.0%sleep("1s")->panic
//! ```
//! The first matching term determines the action. `3*` matches three times, and `50.0%` matches with a probability of
//! one half.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

/// What a failpoint does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Off,
    Print,
    Sleep(Duration),
    Panic,
}

#[derive(Debug)]
enum Condition {
    /// The condition is true this many more times.
    Count(u64),
    Percent(f64),
}

#[derive(Debug)]
struct Term {
    conditions: Vec<Condition>,
    action: Action,
}

/// The terms of one failpoint.
#[derive(Debug)]
pub(crate) struct Terms {
    pub(crate) text: String,
    /// The number of hits that have matched a term.
    pub(crate) count: u64,
    terms: Vec<Term>,
}

impl Terms {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let terms = text.split("->").map(Term::parse).collect::<Option<_>>()?;
        Some(Self { text: text.to_owned(), count: 0, terms })
    }

    /// Returns the action for one hit, or `None` if no term matches.
    pub(crate) fn next_action(&mut self) -> Option<Action> {
        let is_triggered = |term: &mut Term| term.conditions.iter_mut().all(Condition::evaluate);
        let action =
            self.terms.iter_mut().find_map(|term| is_triggered(term).then_some(term.action))?;
        self.count += 1;
        Some(action)
    }
}

impl Term {
    fn parse(mut text: &str) -> Option<Self> {
        let mut conditions = Vec::new();
        while text.starts_with(|first: char| first.is_ascii_digit()) {
            let end = text.find(['*', '%'])?;
            conditions.push(match &text[end..=end] {
                "*" => Condition::Count(text[..end].parse().ok()?),
                _ => Condition::Percent(text[..end].parse().ok()?),
            });
            text = &text[end + 1..];
        }
        let (name, argument) = match text.split_once('(') {
            Some((name, rest)) => (name, rest.strip_suffix(')')?),
            None => (text, ""),
        };
        let action = match name {
            // No failpoint of etched uses a returned value.
            "off" | "return" => Action::Off,
            "print" => Action::Print,
            "panic" => Action::Panic,
            "sleep" => Action::Sleep(parse_duration(argument)?),
            _ => return None,
        };
        Some(Self { conditions, action })
    }
}

impl Condition {
    fn evaluate(&mut self) -> bool {
        match self {
            Self::Count(0) => false,
            Self::Count(remaining) => {
                *remaining -= 1;
                true
            }
            // Each `RandomState` has different keys, so the hash is random.
            Self::Percent(percent) => {
                (RandomState::new().hash_one(()) % 1_000_000) as f64 / 10_000.0 < *percent
            }
        }
    }
}

/// Parses a number of milliseconds, or a quoted duration in Go's syntax.
fn parse_duration(text: &str) -> Option<Duration> {
    match text.strip_prefix('"') {
        Some(quoted) => {
            let signed: jiff::SignedDuration = quoted.strip_suffix('"')?.parse().ok()?;
            signed.try_into().ok()
        }
        None => text.parse().ok().map(Duration::from_millis),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn actions(text: &str, hits: usize) -> Vec<Option<Action>> {
        let mut terms = Terms::parse(text).unwrap();
        (0..hits).map(|_| terms.next_action()).collect()
    }

    #[test]
    fn counted_term_is_exhausted_before_next_term() {
        let off = Some(Action::Off);
        let panic = Some(Action::Panic);
        assert_eq!(actions("2*off->1*panic(\"why\")", 4), [off, off, panic, None]);
    }

    #[test]
    fn sleep_accepts_milliseconds_or_go_duration() {
        for (text, millis) in [("250", 250), ("\"1.5s\"", 1500), ("\"1m0s\"", 60_000)] {
            let sleep = Action::Sleep(Duration::from_millis(millis));
            assert_eq!(actions(&format!("sleep({text})"), 1), [Some(sleep)]);
        }
    }

    #[test]
    fn percentage_term_fires_at_about_that_rate() {
        let trigger_count = |text| actions(text, 10_000).into_iter().flatten().count();
        assert_eq!((trigger_count("0.0%off"), trigger_count("100.0%off")), (0, 10_000));
        assert!((2000..3000).contains(&trigger_count("25.0%off")));
    }

    #[test]
    fn invalid_terms_are_rejected() {
        for text in
            ["", "3", "3*", "break", "sleep", "sleep(\"soon\")", "panic(", "off->", "1.5*off"]
        {
            assert!(Terms::parse(text).is_none(), "{text}");
        }
    }
}
