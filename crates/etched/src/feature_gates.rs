//! The feature gates, and the parser of `--feature-gates`.

use std::fmt;

use crate::flags::FlagSupport;
use etched_cli::go_values::{NumberError, ValueError, parse_bool};

/// One feature that can be switched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gate {
    /// Name as written in the flag.
    pub name: &'static str,
    /// Whether etcd counts it as beta, and not as alpha.
    pub beta: bool,
    /// Whether it is on by default. In etcd beta gates are, and no others.
    pub default: bool,
    /// What it switches.
    pub help: &'static str,
    /// What becomes of a switch away from its default.
    pub scope: FlagSupport,
}

impl Gate {
    /// A gate that etcd does not have.
    const fn own(name: &'static str, default: bool, help: &'static str) -> Self {
        Self { name, beta: default, default, help, scope: FlagSupport::Effective }
    }
}

/// So many gates at the beginning of [`GATES`] are etcd's. `AllAlpha` and `AllBeta` switch only these.
const OF_ETCD: usize = 9;

/// All gates of etcd 3.7 by name, and then those that only etched has.
pub const GATES: &[Gate] = &[
    Gate {
        name: "CompactHashCheck",
        beta: false,
        default: true,
        help: "compare hashes with the other members at every compaction",
        scope: FlagSupport::Effective,
    },
    Gate {
        name: "FastLeaseKeepAlive",
        beta: true,
        default: true,
        help: "answer a keepalive of a known lease without waiting for apply",
        scope: FlagSupport::NoEffect("what is committed is applied already when a keepalive comes"),
    },
    Gate {
        name: "InitialCorruptCheck",
        beta: false,
        default: false,
        help: "compare hashes with the other members before serving",
        scope: FlagSupport::Effective,
    },
    Gate {
        name: "LeaseCheckpoint",
        beta: false,
        default: false,
        help: "keep the remaining time of leases over a change of leader",
        scope: FlagSupport::Effective,
    },
    Gate {
        name: "LeaseCheckpointPersist",
        beta: false,
        default: false,
        help: "keep it over a restart too; needs LeaseCheckpoint",
        scope: FlagSupport::Effective,
    },
    Gate {
        name: "PriorityRequest",
        beta: false,
        default: false,
        help: "let lease revokes pass when requests pile up; changes nothing here",
        scope: FlagSupport::NoEffect(
            "requests do not pile up between commit and apply here, and ended leases are revoked ahead of all",
        ),
    },
    Gate {
        name: "SetMemberLocalAddr",
        beta: false,
        default: false,
        help: "dial peers from the address in initial-advertise-peer-urls",
        scope: FlagSupport::Effective,
    },
    Gate {
        name: "StopGRPCServiceOnDefrag",
        beta: false,
        default: false,
        help: "report NOT_SERVING while a defragmentation runs",
        scope: FlagSupport::Effective,
    },
    Gate {
        name: "TxnModeWriteWithSharedBuffer",
        beta: true,
        default: true,
        help: "share one read buffer inside a transaction; changes nothing here",
        scope: FlagSupport::NoEffect("it concerns buffers of bbolt"),
    },
    Gate::own("FastFailover", true, "replace a dead leader at once, and repeat the writes it lost"),
    Gate::own("AvoidLeadership", false, "lead only while no other member can"),
    Gate::own(
        "SelfRepair",
        true,
        "compare data with the other members, and replace a damaged store by theirs",
    ),
    Gate::own(
        "AutoJoin",
        false,
        "join as a learner without a command, also after the loss of the log or the volume",
    ),
    Gate::own("AutoDisarm", true, "disarm NOSPACE when there is space again"),
    Gate::own("AutoDefrag", true, "defragment when much of the store's file is unused"),
    Gate::own("CompactNearQuota", false, "compact the oldest revisions near the quota"),
    Gate::own("KeepLogForAbsentMembers", true, "keep up to 256 MiB of log in memory for them"),
];

/// Which gates are on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FeatureGates {
    on: [bool; GATES.len()],
    /// Whether a list has named each gate.
    named: [bool; GATES.len()],
    /// Whether `AllAlpha` and `AllBeta` are set.
    stages: [bool; 2],
}

impl Default for FeatureGates {
    fn default() -> Self {
        Self {
            on: std::array::from_fn(|at| GATES[at].default),
            named: [false; GATES.len()],
            stages: [false; 2],
        }
    }
}

impl FeatureGates {
    /// Whether the gate `name` is on.
    ///
    /// # Panics
    /// When there is no gate of that name.
    pub fn is_on(&self, name: &str) -> bool {
        let at = GATES.iter().position(|gate| gate.name == name);
        self.on[at.expect("a gate of the table")]
    }

    /// Switches what a list such as `LeaseCheckpoint=true,AllBeta=false` says.
    ///
    /// `AllAlpha` and `AllBeta` come first, wherever they stand: a gate named by itself wins.
    ///
    /// # Errors
    /// [`ValueError`] in etcd's words: unknown gate, no value, no boolean.
    pub fn with(mut self, list: &str) -> Result<Self, ValueError> {
        let mut single = Vec::new();
        for item in list.split(',').map(str::trim).filter(|item| !item.is_empty()) {
            let (name, value) = item
                .split_once('=')
                .ok_or_else(|| ValueError(format!("missing bool value for {item}")))?;
            let (name, value) = (name.trim(), value.trim());
            let on = parse_bool(value).map_err(|error| invalid_switch(name, value, error))?;
            match name {
                "AllAlpha" => self.switch_all(false, on),
                "AllBeta" => self.switch_all(true, on),
                _ => {
                    let at = GATES.iter().position(|gate| gate.name == name);
                    let unknown = || ValueError(format!("unrecognized feature gate: {name}"));
                    single.push((at.ok_or_else(unknown)?, on));
                }
            }
        }
        for (at, on) in single {
            (self.on[at], self.named[at]) = (on, true);
        }
        Ok(self)
    }

    /// The list of the gates that `base` names and this one does not.
    pub fn missing_of(&self, base: &Self) -> String {
        let missing = (0..GATES.len()).filter(|at| base.named[*at] && !self.named[*at]);
        missing
            .map(|at| format!("{}={}", GATES[at].name, base.on[at]))
            .collect::<Vec<_>>()
            .join(",")
    }

    /// Gates away from their default.
    pub fn changed(&self) -> impl Iterator<Item = (&'static Gate, bool)> {
        let on = self.on;
        GATES.iter().zip(on).filter(|(gate, on)| gate.default != *on)
    }

    /// Every gate and the two that stand for a stage, by name: name, whether it is a beta gate, whether it is on.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, bool, bool)> {
        let stages = [("AllAlpha", false, self.stages[0]), ("AllBeta", true, self.stages[1])];
        let gates = GATES.iter().zip(self.on).map(|(gate, on)| (gate.name, gate.beta, on));
        stages.into_iter().chain(gates)
    }

    fn switch_all(&mut self, beta: bool, on: bool) {
        self.stages[usize::from(beta)] = on;
        for (gate, state) in GATES.iter().zip(&mut self.on).take(OF_ETCD) {
            if gate.beta == beta {
                *state = on;
            }
        }
    }
}

impl fmt::Display for FeatureGates {
    /// The gates away from their default, as a list that [`FeatureGates::with`] reads.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list: Vec<_> = self.changed().map(|(gate, on)| format!("{}={on}", gate.name)).collect();
        formatter.write_str(&list.join(","))
    }
}

fn invalid_switch(name: &str, value: &str, error: NumberError) -> ValueError {
    let error = error.in_strconv("ParseBool", value);
    ValueError(format!("invalid value of {name}={value}, err: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beta_gates_are_on_and_alpha_gates_off_but_for_the_check_of_compactions() {
        let gates = FeatureGates::default();
        for gate in GATES {
            let on = gate.beta || gate.name == "CompactHashCheck";
            assert_eq!(gates.is_on(gate.name), on, "{}", gate.name);
        }
        assert_eq!(gates.to_string(), "");
    }

    #[test]
    fn a_gate_named_by_itself_wins_over_its_stage() {
        let gates = FeatureGates::default().with("PriorityRequest=false, AllAlpha=true").unwrap();
        assert!(gates.is_on("LeaseCheckpoint"));
        assert!(!gates.is_on("PriorityRequest"));
    }

    #[test]
    fn a_stage_switches_no_gate_that_etcd_lacks() {
        let gates = FeatureGates::default().with("AllAlpha=true,AllBeta=false").unwrap();
        assert!(gates.is_on("FastFailover") && !gates.is_on("AvoidLeadership"));
    }

    #[test]
    fn a_bad_list_is_told_in_the_words_of_etcd() {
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
