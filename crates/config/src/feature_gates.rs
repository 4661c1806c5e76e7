//! The parser of `--feature-gates`.

use std::fmt;

use etched_cli::go_values::{NumberError, ValueError, parse_bool};
use etched_server::Gate;

const GATES: &[Gate] = Gate::ALL;

/// Which gates are on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FeatureGates {
    enabled: [bool; GATES.len()],
    /// Whether each gate was set explicitly.
    is_explicit: [bool; GATES.len()],
    /// Whether `AllAlpha` and `AllBeta` are set.
    stages: [bool; 2],
}

impl Default for FeatureGates {
    fn default() -> Self {
        Self {
            enabled: std::array::from_fn(|at| GATES[at].is_on_by_default()),
            is_explicit: [false; GATES.len()],
            stages: [false; 2],
        }
    }
}

impl FeatureGates {
    /// Whether a gate is on.
    pub const fn is_on(&self, gate: Gate) -> bool {
        self.enabled[gate as usize]
    }

    /// Applies a list such as `LeaseCheckpoint=true,AllBeta=false`.
    ///
    /// `AllAlpha` and `AllBeta` are applied first, regardless of their position, so an individual gate overrides them.
    ///
    /// # Errors
    /// [`ValueError`] with etcd's message for an unknown gate, a missing value or an invalid boolean.
    pub fn with(mut self, list: &str) -> Result<Self, ValueError> {
        let mut explicit = Vec::new();
        for item in list.split(',').map(str::trim).filter(|item| !item.is_empty()) {
            let (name, value) = item
                .split_once('=')
                .ok_or_else(|| ValueError(format!("missing bool value for {item}")))?;
            let name = name.trim();
            let value = value.trim();
            let enabled = parse_bool(value).map_err(|error| invalid_switch(name, value, error))?;
            match name {
                "AllAlpha" => self.set_stage(false, enabled),
                "AllBeta" => self.set_stage(true, enabled),
                _ => {
                    let at = GATES.iter().position(|gate| gate.name() == name);
                    let unknown = || ValueError(format!("unrecognized feature gate: {name}"));
                    explicit.push((at.ok_or_else(unknown)?, enabled));
                }
            }
        }
        for (at, enabled) in explicit {
            self.enabled[at] = enabled;
            self.is_explicit[at] = true;
        }
        Ok(self)
    }

    /// Returns the list of gates that are set explicitly in `base` but not in `self`.
    pub fn inherited_from(&self, base: &Self) -> String {
        let missing = (0..GATES.len()).filter(|at| base.is_explicit[*at] && !self.is_explicit[*at]);
        missing
            .map(|at| format!("{}={}", GATES[at].name(), base.enabled[at]))
            .collect::<Vec<_>>()
            .join(",")
    }

    /// Returns the gates that differ from their defaults.
    pub fn changed(&self) -> impl Iterator<Item = (Gate, bool)> {
        let enabled = self.enabled;
        GATES
            .iter()
            .copied()
            .zip(enabled)
            .filter(|(gate, enabled)| gate.is_on_by_default() != *enabled)
    }

    /// Returns `(name, is_beta, is_on)` for `AllAlpha`, `AllBeta` and every gate.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, bool, bool)> {
        let stages = [("AllAlpha", false, self.stages[0]), ("AllBeta", true, self.stages[1])];
        let gates = GATES
            .iter()
            .zip(self.enabled)
            .map(|(gate, enabled)| (gate.name(), gate.is_beta(), enabled));
        stages.into_iter().chain(gates)
    }

    fn set_stage(&mut self, beta: bool, enabled: bool) {
        self.stages[usize::from(beta)] = enabled;
        for (gate, state) in GATES.iter().zip(&mut self.enabled) {
            if gate.is_of_etcd() && gate.is_beta() == beta {
                *state = enabled;
            }
        }
    }
}

impl fmt::Display for FeatureGates {
    /// Formats the non-default gates as a list that [`FeatureGates::with`] accepts.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list: Vec<_> =
            self.changed().map(|(gate, enabled)| format!("{}={enabled}", gate.name())).collect();
        formatter.write_str(&list.join(","))
    }
}

fn invalid_switch(name: &str, value: &str, error: NumberError) -> ValueError {
    let error = error.strconv_error("ParseBool", value);
    ValueError(format!("invalid value of {name}={value}, err: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_beta_gates_and_compact_hash_check_are_on_by_default() {
        let gates = FeatureGates::default();
        for gate in GATES {
            let enabled = gate.is_beta() || gate.name() == "CompactHashCheck";
            assert_eq!(gates.is_on(*gate), enabled, "{}", gate.name());
        }
        assert_eq!(gates.to_string(), "");
    }

    #[test]
    fn explicit_gate_overrides_all_alpha() {
        let gates = FeatureGates::default().with("PriorityRequest=false, AllAlpha=true").unwrap();
        assert!(gates.is_on(Gate::LeaseCheckpoint));
        assert!(!gates.is_on(Gate::PriorityRequest));
    }

    #[test]
    fn all_alpha_and_all_beta_do_not_affect_etched_only_gates() {
        let gates = FeatureGates::default().with("AllAlpha=true,AllBeta=false").unwrap();
        assert!(gates.is_on(Gate::FastFailover) && !gates.is_on(Gate::AvoidLeadership));
    }

    #[test]
    fn invalid_gate_list_is_rejected_with_etcd_messages() {
        for (list, words) in [
            ("Foo=true", "unrecognized feature gate: Foo"),
            ("LeaseCheckpoint", "missing bool value for LeaseCheckpoint"),
            (
                "LeaseCheckpoint=x",
                "invalid value of LeaseCheckpoint=x, err: strconv.ParseBool: parsing \"x\": \
                 invalid syntax",
            ),
        ] {
            assert_eq!(FeatureGates::default().with(list).unwrap_err().to_string(), words);
        }
    }
}
