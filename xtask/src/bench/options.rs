//! The command line of `cargo xtask bench`.

use std::path::PathBuf;

use super::page;
use super::scenarios::{GROUPS, Group, LONG, Scale, Scenario};
use crate::tools;

/// Selects all many-clients groups.
const MANY_CLIENTS: &str = "clients";
/// Selects every scenario on the performance page.
const PAGE: &str = "page";
/// Selects only the first table of the performance page.
const HEADLINE: &str = "headline";
/// Writes the figures of the selected scenarios to the performance page.
const WRITE: &str = "--write";
/// Measures etched alone, for figures that need no ratio.
pub(super) const WITHOUT_ETCD: &str = "--without-etcd";

/// The parsed command-line options.
pub(super) struct Options {
    pub(super) scale: Scale,
    pub(super) json: PathBuf,
    /// A file with earlier results to display instead of running the benchmarks.
    pub(super) from: Option<PathBuf>,
    /// Whether to run the scenarios of the performance page.
    page: bool,
    /// Whether to write the results to the performance page.
    pub(super) write: bool,
    /// Whether to skip etcd.
    pub(super) without_etcd: bool,
    /// A command to run before each server starts a group.
    pub(super) before: Option<PathBuf>,
    /// The selected scenarios and groups. If empty, everything runs except the long groups and the many-clients groups.
    names: Vec<String>,
    /// Restricts the selection to scenarios whose name contains this text.
    only: String,
}

impl Options {
    pub(super) fn parse(arguments: &[String]) -> Result<Self, String> {
        let has_arg = |arg: &str| arguments.iter().any(|argument| argument == arg);
        let page = has_arg(PAGE);
        let write = page || has_arg(HEADLINE) || has_arg(WRITE);
        let scale = if write { Scale::PAGE } else { Scale::FULL };
        let mut options = Self {
            scale: if has_arg("--short") { Scale::SHORT } else { scale },
            json: tools::target().join("bench.json"),
            from: None,
            page,
            write,
            without_etcd: has_arg(WITHOUT_ETCD),
            before: None,
            names: Vec::new(),
            only: String::new(),
        };
        let mut args = arguments.iter();
        while let Some(arg) = args.next() {
            let mut value = || args.next().ok_or_else(|| format!("{arg} requires a value"));
            let mut number = || {
                let number = value()?.parse::<u64>().ok().filter(|number| *number > 0);
                number.ok_or_else(|| format!("{arg} requires a positive number"))
            };
            match arg.as_str() {
                "--short" | PAGE | WRITE | WITHOUT_ETCD => {}
                HEADLINE => options.names.push(page::HEADLINE.to_owned()),
                "--rounds" => options.scale.rounds = number()?,
                "--requests" => options.scale.requests = number()?,
                "--keys" => {
                    options.scale.keys = number()?;
                    options.scale.moved_keys = options.scale.keys;
                }
                "--clients" => options.scale.clients = number()?,
                "--seconds" => {
                    options.scale.seconds = number()?;
                    options.scale.kubernetes_seconds = options.scale.seconds;
                }
                "--json" => options.json = value()?.into(),
                "--from" => options.from = Some(value()?.into()),
                "--before" => options.before = Some(value()?.into()),
                "--only" => options.only = value()?.to_owned(),
                "--strace" => options.names.push("durability".to_owned()),
                name if is_known(name) => options.names.push(name.to_owned()),
                _ => {
                    return Err(format!(
                        "unknown option or scenario {arg:?}; the scenarios are:\n{}",
                        list()
                    ));
                }
            }
        }
        if options.write && options.without_etcd {
            return Err(format!("the page shows ratios, so {WITHOUT_ETCD} cannot write it"));
        }
        Ok(options)
    }

    /// Returns the scenarios of `group` that run in the given round.
    pub(super) fn chosen(&self, group: &Group, round: u64) -> Vec<&'static Scenario> {
        if self.page {
            let scenarios = group.scenarios.iter();
            return scenarios
                .filter(|scenario| page::is_needed(group.name, scenario, round))
                .collect();
        }
        let named = |name: &str| self.names.iter().any(|chosen| chosen == name);
        let all = if group.many_clients {
            named(MANY_CLIENTS) || named(group.name)
        } else {
            self.names.is_empty() && !LONG.contains(&group.name) || named(group.name)
        };
        let scenarios = group.scenarios.iter().filter(|scenario| all || named(scenario.name));
        let scenarios = scenarios.filter(|scenario| scenario.name.contains(&self.only));
        scenarios.filter(|scenario| round < scenario.rounds).collect()
    }
}

fn is_known(name: &str) -> bool {
    name == MANY_CLIENTS
        || Scenario::named(name).is_some()
        || GROUPS.iter().any(|group| group.name == name)
}

/// Lists all groups and their scenarios, with a description of each scenario.
fn list() -> String {
    let mut lines = Vec::new();
    for group in &GROUPS {
        lines.push(group.name.to_owned());
        let scenarios = group.scenarios.iter();
        lines.extend(
            scenarios.map(|scenario| format!("  {:16} {}", scenario.name, scenario.description)),
        );
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(line: &str) -> Result<Options, String> {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        Options::parse(&args)
    }

    fn chosen(line: &str, round: u64) -> Vec<&'static str> {
        let options = options(line).unwrap();
        let scenarios = GROUPS.iter().flat_map(|group| options.chosen(group, round));
        scenarios.map(|scenario| scenario.name).collect()
    }

    #[test]
    fn arguments_select_scenarios_and_set_scale() {
        let scale = options("keys --keys 5 --rounds 4").unwrap().scale;
        assert_eq!((scale.rounds, scale.keys), (4, 5));
        assert_eq!(chosen("keys put-100 --keys 5", 0), ["put-100", "keys"]);
    }

    #[test]
    fn group_name_selects_its_scenarios_and_no_name_selects_defaults() {
        assert_eq!(chosen("history", 0), ["resume", "compact", "defrag"]);
        let others =
            GROUPS.iter().filter(|group| !group.many_clients && !LONG.contains(&group.name));
        let all: usize = others.map(|group| group.scenarios.len()).sum();
        assert_eq!(chosen("", 0).len(), all);
    }

    #[test]
    fn scenarios_of_the_clients_group_can_be_filtered() {
        assert!(chosen("clients", 0).contains(&"mixed"));
        assert_eq!(chosen("clients --only lock", 0), ["lock", "leader-lock", "followers-lock"]);
        assert_eq!(chosen("clients-alone --only lock", 0), ["lock"]);
    }

    #[test]
    fn flood_scenarios_run_only_on_request() {
        assert_eq!(chosen("floods --only lists", 0).len(), 3);
        for line in ["", "clients"] {
            assert!(chosen(line, 0).iter().all(|name| !name.contains("flood")), "{line}");
        }
    }

    #[test]
    fn page_group_selects_all_documented_scenarios() {
        let first = chosen("page", 0);
        assert!(
            ["put-100", "keys", "hang", "moving", "flood-lists"]
                .iter()
                .all(|name| first.contains(name))
        );
        let second = chosen("page", 1);
        assert!(second.contains(&"put-100") && !second.contains(&"keys"), "{second:?}");
        assert_eq!(options("page").unwrap().scale.keys, Scale::FULL.keys);
        assert_eq!(options("page --short").unwrap().scale.keys, Scale::SHORT.keys);
    }

    #[test]
    fn headline_group_runs_the_kubernetes_scenario_in_every_round() {
        for line in ["headline", "kubernetes"] {
            assert_eq!(chosen(line, 2), ["kubernetes"]);
        }
        assert!(chosen("page", 2).contains(&"kubernetes"));
    }

    #[test]
    fn long_scenarios_run_only_in_first_round() {
        assert_eq!(chosen("churn", 0), ["churn"]);
        assert!(chosen("churn", 1).is_empty());
    }

    #[test]
    fn explicit_options_override_the_short_flag_in_any_position() {
        let scale = options("--keys 7 --short").unwrap().scale;
        assert_eq!((scale.keys, scale.rounds), (7, Scale::SHORT.rounds));
    }

    #[test]
    fn unknown_argument_error_lists_valid_names() {
        assert!(options("--kesy 5").err().unwrap().contains("put-100"));
        assert!(options("--keys none").is_err());
    }
}
