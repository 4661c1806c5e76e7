//! Performance targets: bounds on figures, declared with the scenario that measures them.

/// A figure counts as behind etcd if it exceeds etcd's by more than this factor.
const BEHIND_FACTOR: f64 = 2.0;

/// The bound that a figure must satisfy.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Bound {
    /// An upper bound on the ratio of etched to etcd.
    RatioAtMost(f64),
    /// A lower bound on the ratio of etched to etcd.
    RatioAtLeast(f64),
    /// Like `RatioAtMost`, but checked only with the full number of keys, because the ratio falls as the store grows.
    RatioAtMostWhenFull(f64),
    /// At most [`BEHIND_FACTOR`] times etcd's figure. Values up to the given threshold always pass, because their
    /// ratio is mostly noise.
    NotBehind(f64),
    /// An upper bound on etched's absolute value.
    AtMost(f64),
    /// Like `AtMost`, but checked only with the full number of keys, because the figure grows with the store.
    AtMostWhenFull(f64),
}

/// A bound on one figure of a scenario.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target {
    /// The figure's name.
    pub(super) figure: &'static str,
    pub(super) bound: Bound,
}

impl Target {
    /// Whether the target applies to `figure`, either for the whole scenario or for one of its parts.
    pub(super) fn applies_to(&self, figure: &str) -> bool {
        let rest = figure.strip_prefix(self.figure);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(PART_SEPARATOR))
    }
}

/// Separates a figure's name from the part's name, in a scenario with several parts.
pub(super) const PART_SEPARATOR: &str = " of ";

/// Whether a target is met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetOutcome {
    Met,
    Missed,
    /// The target does not apply at this scale, or one of the servers has no figure.
    Unknown,
}

impl TargetOutcome {
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Met => "met",
            Self::Missed => "MISSED",
            Self::Unknown => "-",
        }
    }
}

impl Bound {
    /// Checks etched's value, or its ratio to etcd's, against this bound.
    pub(super) fn check(self, ours: f64, ratio: f64, full: bool) -> TargetOutcome {
        let (number, met) = match self {
            Self::RatioAtMost(bound) => (ratio, ratio <= bound),
            Self::RatioAtLeast(bound) => (ratio, ratio >= bound),
            Self::AtMostWhenFull(_) | Self::RatioAtMostWhenFull(_) if !full => {
                return TargetOutcome::Unknown;
            }
            Self::RatioAtMostWhenFull(bound) => (ratio, ratio <= bound),
            Self::NotBehind(threshold) => (ours, ours <= threshold || ratio <= BEHIND_FACTOR),
            Self::AtMost(bound) | Self::AtMostWhenFull(bound) => (ours, ours <= bound),
        };
        match (number.is_nan(), met) {
            (true, _) => TargetOutcome::Unknown,
            (false, true) => TargetOutcome::Met,
            (false, false) => TargetOutcome::Missed,
        }
    }

    /// Formats the bound for the results table.
    pub(super) fn text(self) -> String {
        match self {
            Self::RatioAtMost(bound) | Self::RatioAtMostWhenFull(bound) => {
                format!("ratio <= {}", format_bound(bound))
            }
            Self::RatioAtLeast(bound) => format!("ratio >= {}", format_bound(bound)),
            Self::NotBehind(threshold) => format!(
                "ratio <= {}, or <= {}",
                format_bound(BEHIND_FACTOR),
                format_bound(threshold)
            ),
            Self::AtMost(bound) | Self::AtMostWhenFull(bound) => {
                format!("<= {}", format_bound(bound))
            }
        }
    }
}

/// Formats a number with at most three decimals and no trailing zeros.
fn format_bound(number: f64) -> String {
    let text = format!("{number:.3}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_at_bound_meets_target() {
        assert_eq!(Bound::RatioAtMost(0.5).check(9.0, 0.5, true), TargetOutcome::Met);
        assert_eq!(Bound::RatioAtLeast(1.5).check(9.0, 1.5, true), TargetOutcome::Met);
        assert_eq!(Bound::AtMost(9.0).check(9.0, f64::NAN, true), TargetOutcome::Met);
    }

    #[test]
    fn value_beyond_bound_misses_target() {
        assert_eq!(Bound::RatioAtMost(0.5).check(0.1, 0.51, true), TargetOutcome::Missed);
        assert_eq!(Bound::RatioAtLeast(1.5).check(2.0, 1.4, true), TargetOutcome::Missed);
        assert_eq!(Bound::AtMost(9.0).check(9.1, 0.1, true), TargetOutcome::Missed);
    }

    #[test]
    fn small_values_meet_a_relative_target_at_any_ratio() {
        assert_eq!(Bound::NotBehind(1.0).check(0.9, 30.0, true), TargetOutcome::Met);
        assert_eq!(Bound::NotBehind(1.0).check(1.1, 2.1, true), TargetOutcome::Missed);
        assert_eq!(Bound::NotBehind(1.0).check(50.0, 1.9, true), TargetOutcome::Met);
    }

    #[test]
    fn outcome_is_unknown_without_value_or_at_reduced_scale() {
        assert_eq!(Bound::RatioAtMost(0.5).check(0.1, f64::NAN, true), TargetOutcome::Unknown);
        assert_eq!(Bound::AtMostWhenFull(9.0).check(1.0, 1.0, false), TargetOutcome::Unknown);
        assert_eq!(Bound::AtMostWhenFull(9.0).check(10.0, 1.0, true), TargetOutcome::Missed);
        assert_eq!(Bound::RatioAtMostWhenFull(0.5).check(1.0, 0.9, false), TargetOutcome::Unknown);
        assert_eq!(Bound::RatioAtMostWhenFull(0.5).check(1.0, 0.9, true), TargetOutcome::Missed);
    }

    #[test]
    fn target_text_has_no_trailing_zeros() {
        assert_eq!(Bound::RatioAtMost(1.0 / 3.0).text(), "ratio <= 0.333");
        assert_eq!(Bound::AtMost(250.0).text(), "<= 250");
    }
}
