//! The parser of `--feature-gates`.

use std::fmt;

use etched_command_line::go_values::{NumberError, ValueError, parse_bool};
use etched_settings::{Gate, Gates};

/// The gates that `--feature-gates` selects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FeatureGates {
    /// The state of each gate.
    pub states: Gates,
    /// Whether each gate was set explicitly.
    is_explicit: [bool; Gate::ALL.len()],
}

impl FeatureGates {
    /// Whether a gate is on.
    pub const fn is_on(&self, gate: Gate) -> bool {
        self.states.is_on(gate)
    }

    /// Whether a list has named this gate.
    pub const fn is_explicit(&self, gate: Gate) -> bool {
        self.is_explicit[gate as usize]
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
                "AllAlpha" => self.states.set_all_alpha(enabled),
                "AllBeta" => self.states.set_all_beta(enabled),
                _ => {
                    let unknown = || ValueError(format!("unrecognized feature gate: {name}"));
                    explicit.push((Gate::named(name).ok_or_else(unknown)?, enabled));
                }
            }
        }
        for (gate, enabled) in explicit {
            self.states.set(gate, enabled);
            self.is_explicit[gate as usize] = true;
        }
        Ok(self)
    }

    /// Returns the list of gates that are set explicitly in `base` but not in `self`.
    pub fn inherited_from(&self, base: &Self) -> String {
        let gates = Gate::ALL.iter().copied();
        let missing = gates.filter(|gate| base.is_explicit(*gate) && !self.is_explicit(*gate));
        list(missing.map(|gate| (gate, base.is_on(gate))))
    }
}

impl fmt::Display for FeatureGates {
    /// Formats the non-default gates as a list that [`FeatureGates::with`] accepts.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&list(self.states.changed()))
    }
}

fn list(states: impl Iterator<Item = (Gate, bool)>) -> String {
    let items: Vec<_> =
        states.map(|(gate, enabled)| format!("{}={enabled}", gate.name())).collect();
    items.join(",")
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
        for gate in Gate::ALL {
            let enabled = gate.is_beta() || *gate == Gate::CompactHashCheck;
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
