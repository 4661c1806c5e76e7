//! Checks the allowed dependencies between crates.
//!
//! `docs/ARCHITECTURE.md` gives the reasons. Direct dependencies on workspace crates come from `cargo metadata`.
//! Forbidden transitive dependencies are checked with `cargo tree`, which resolves features for that crate alone.

/// The allowed and forbidden dependencies of one crate.
struct CrateRule {
    name: &'static str,
    /// The workspace crates that this crate may depend on.
    may_use: &'static [&'static str],
    /// Packages that must not appear anywhere in this crate's dependency tree.
    must_not_reach: &'static [&'static str],
}

const NET: [&str; 5] = ["tokio", "hyper", "h2", "tonic", "http"];
const NET_AND_RAFT: [&str; 6] = ["tokio", "hyper", "h2", "tonic", "http", "raft"];
const PURE: [&str; 10] =
    ["tokio", "hyper", "h2", "tonic", "http", "raft", "redb", "rand", "getrandom", "rustix"];

const RULES: [CrateRule; 45] = [
    CrateRule { name: "etched-test-features", may_use: &["etched-proto"], must_not_reach: &[] },
    CrateRule { name: "etched-system", may_use: &[], must_not_reach: &NET_AND_RAFT },
    CrateRule { name: "etched-proto", may_use: &[], must_not_reach: &NET_AND_RAFT },
    CrateRule { name: "etched-failpoints", may_use: &[], must_not_reach: &NET_AND_RAFT },
    CrateRule { name: "etched-bolt", may_use: &["etched-proto"], must_not_reach: &NET_AND_RAFT },
    CrateRule { name: "etched-mvcc", may_use: &["etched-proto"], must_not_reach: &PURE },
    CrateRule {
        name: "etched-watch",
        may_use: &["etched-proto", "etched-mvcc"],
        must_not_reach: &PURE,
    },
    CrateRule { name: "etched-lease", may_use: &["etched-proto"], must_not_reach: &PURE },
    CrateRule { name: "etched-permissions", may_use: &["etched-proto"], must_not_reach: &PURE },
    CrateRule {
        name: "etched-wal",
        may_use: &["etched-system", "etched-failpoints", "etched-proto"],
        must_not_reach: &NET_AND_RAFT,
    },
    CrateRule {
        name: "etched-storage",
        may_use: &["etched-system", "etched-failpoints", "etched-proto", "etched-mvcc"],
        must_not_reach: &NET_AND_RAFT,
    },
    CrateRule {
        name: "etched-consensus",
        may_use: &["etched-failpoints", "etched-proto", "etched-wal"],
        must_not_reach: &NET,
    },
    CrateRule { name: "etched-dns", may_use: &[], must_not_reach: &["raft", "redb"] },
    CrateRule { name: "etched-tls", may_use: &["etched-system"], must_not_reach: &NET_AND_RAFT },
    CrateRule {
        name: "etched-transport",
        may_use: &["etched-proto", "etched-system"],
        must_not_reach: &["raft", "redb", "h2", "tonic"],
    },
    CrateRule {
        name: "etched-cluster",
        may_use: &["etched-proto", "etched-storage", "etched-consensus"],
        must_not_reach: &NET,
    },
    CrateRule {
        name: "etched-apply",
        may_use: &[
            "etched-proto",
            "etched-mvcc",
            "etched-watch",
            "etched-lease",
            "etched-permissions",
            "etched-consensus",
            "etched-cluster",
            "etched-storage",
        ],
        must_not_reach: &NET,
    },
    CrateRule {
        name: "etched-audit",
        may_use: &["etched-proto", "etched-apply"],
        must_not_reach: &NET,
    },
    CrateRule {
        name: "etched-authentication",
        may_use: &["etched-permissions", "etched-system", "etched-tls", "etched-apply"],
        must_not_reach: &["hyper", "h2", "tonic"],
    },
    CrateRule {
        name: "etched-member-metrics",
        may_use: &[
            "etched-proto",
            "etched-transport",
            "etched-cluster",
            "etched-apply",
            "etched-prometheus",
        ],
        must_not_reach: &["h2", "tonic"],
    },
    CrateRule {
        name: "etched-datadir",
        may_use: &[
            "etched-system",
            "etched-bolt",
            "etched-proto",
            "etched-mvcc",
            "etched-lease",
            "etched-permissions",
            "etched-wal",
            "etched-storage",
            "etched-consensus",
            "etched-tls",
            "etched-cluster",
            "etched-apply",
        ],
        must_not_reach: &NET,
    },
    CrateRule {
        name: "etched-client",
        may_use: &["etched-dns", "etched-proto", "etched-tls", "etched-transport"],
        must_not_reach: &["raft", "redb"],
    },
    CrateRule {
        name: "etched-discovery",
        may_use: &[
            "etched-proto",
            "etched-tls",
            "etched-cluster",
            "etched-datadir",
            "etched-client",
            "etched-transport",
        ],
        must_not_reach: &[],
    },
    CrateRule {
        name: "etched-keys",
        may_use: &["etched-client", "etched-proto"],
        must_not_reach: &["raft", "redb"],
    },
    CrateRule {
        name: "etched-backup",
        may_use: &[
            "etched-keys",
            "etched-cluster",
            "etched-system",
            "etched-bolt",
            "etched-proto",
            "etched-mvcc",
            "etched-wal",
            "etched-storage",
            "etched-tls",
            "etched-datadir",
            "etched-client",
            "etched-prometheus",
        ],
        must_not_reach: &[],
    },
    CrateRule {
        name: "etched-status",
        may_use: &[
            "etched-system",
            "etched-proto",
            "etched-tls",
            "etched-client",
            "etched-conditions",
        ],
        must_not_reach: &[],
    },
    CrateRule {
        name: "etched-activity",
        may_use: &["etched-proto", "etched-client"],
        must_not_reach: &["raft", "redb"],
    },
    CrateRule {
        name: "etched-console",
        may_use: &[
            "etched-activity",
            "etched-status",
            "etched-proto",
            "etched-tls",
            "etched-client",
            "etched-backup",
            "etched-keys",
        ],
        must_not_reach: &[],
    },
    CrateRule {
        name: "etched-member",
        may_use: &[
            "etched-audit",
            "etched-system",
            "etched-failpoints",
            "etched-bolt",
            "etched-proto",
            "etched-mvcc",
            "etched-watch",
            "etched-lease",
            "etched-permissions",
            "etched-wal",
            "etched-storage",
            "etched-consensus",
            "etched-tls",
            "etched-transport",
            "etched-cluster",
            "etched-apply",
            "etched-authentication",
            "etched-member-metrics",
            "etched-datadir",
            "etched-conditions",
            "etched-prometheus",
            "etched-settings",
        ],
        must_not_reach: &["h2", "tonic"],
    },
    CrateRule {
        name: "etched-api",
        may_use: &[
            "etched-tls",
            "etched-audit",
            "etched-system",
            "etched-failpoints",
            "etched-proto",
            "etched-mvcc",
            "etched-watch",
            "etched-lease",
            "etched-permissions",
            "etched-storage",
            "etched-transport",
            "etched-cluster",
            "etched-apply",
            "etched-authentication",
            "etched-member-metrics",
            "etched-datadir",
            "etched-member",
            "etched-conditions",
            "etched-prometheus",
            "etched-net",
            "etched-settings",
        ],
        must_not_reach: &[],
    },
    CrateRule {
        name: "etched-server",
        may_use: &[
            "etched-audit",
            "etched-system",
            "etched-bolt",
            "etched-proto",
            "etched-mvcc",
            "etched-permissions",
            "etched-wal",
            "etched-storage",
            "etched-tls",
            "etched-transport",
            "etched-cluster",
            "etched-apply",
            "etched-authentication",
            "etched-datadir",
            "etched-discovery",
            "etched-member",
            "etched-api",
            "etched-net",
            "etched-settings",
        ],
        must_not_reach: &[],
    },
    CrateRule {
        name: "etched-proxy",
        may_use: &[
            "etched-proto",
            "etched-tls",
            "etched-client",
            "etched-prometheus",
            "etched-net",
        ],
        must_not_reach: &["raft", "redb"],
    },
    CrateRule {
        name: "etched-recover",
        may_use: &[
            "etched-system",
            "etched-bolt",
            "etched-proto",
            "etched-mvcc",
            "etched-watch",
            "etched-lease",
            "etched-wal",
            "etched-storage",
            "etched-consensus",
            "etched-cluster",
            "etched-apply",
            "etched-datadir",
        ],
        must_not_reach: &NET,
    },
    CrateRule {
        name: "etched",
        may_use: &[
            "etched-system",
            "etched-failpoints",
            "etched-server",
            "etched-proxy",
            "etched-command-line",
            "etched-server-flags",
            "etched-logging",
            "etchedutl",
            "etched-datadir",
            "etched-member",
            "etched-net",
            "etched-tls",
        ],
        must_not_reach: &[],
    },
    CrateRule {
        name: "etched-server-flags",
        may_use: &[
            "etched-command-line",
            "etched-logging",
            "etched-authentication",
            "etched-client",
            "etched-cluster",
            "etched-datadir",
            "etched-settings",
            "etched-tls",
        ],
        must_not_reach: &[],
    },
    CrateRule {
        name: "etched-settings",
        may_use: &[
            "etched-authentication",
            "etched-cluster",
            "etched-datadir",
            "etched-lease",
            "etched-tls",
            "etched-transport",
            "etched-wal",
        ],
        must_not_reach: &[],
    },
    CrateRule { name: "etched-logging", may_use: &["etched-command-line"], must_not_reach: &[] },
    CrateRule {
        name: "etchedutl",
        may_use: &[
            "etched-activity",
            "etched-proto",
            "etched-bolt",
            "etched-client",
            "etched-datadir",
            "etched-backup",
            "etched-keys",
            "etched-recover",
            "etched-console",
            "etched-status",
            "etched-command-line",
            "etched-server-flags",
            "etched-system",
            "etched-tls",
            "etched-cluster",
            "etched-datadir",
            "etched-member",
            "etched-mvcc",
        ],
        must_not_reach: &[],
    },
    CrateRule {
        name: "etched-sim",
        may_use: &[
            "etched-fuzz",
            "etched-proto",
            "etched-wal",
            "etched-storage",
            "etched-consensus",
        ],
        must_not_reach: &[],
    },
    CrateRule { name: "etched-conditions", may_use: &[], must_not_reach: &NET_AND_RAFT },
    CrateRule { name: "etched-prometheus", may_use: &[], must_not_reach: &NET_AND_RAFT },
    CrateRule {
        name: "etched-net",
        may_use: &[
            "etched-dns",
            "etched-prometheus",
            "etched-proto",
            "etched-system",
            "etched-tls",
        ],
        must_not_reach: &["raft", "redb"],
    },
    CrateRule { name: "etched-command-line", may_use: &["etched-proto"], must_not_reach: &NET },
    CrateRule { name: "etched-fuzz", may_use: &[], must_not_reach: &PURE },
    CrateRule { name: "xtask", may_use: &[], must_not_reach: &["etched-proto"] },
];

/// Packages that only the listed crates may depend on directly, even as a dev-dependency.
const OWNED: [(&str, &[&str]); 5] = [
    ("raft", &["etched-consensus"]),
    ("redb", &["etched-storage", "etched-sim"]),
    (
        "hyper",
        &[
            "etched-api",
            "etched-client",
            "etched-discovery",
            "etched-proxy",
            "etched-server",
            "etched-transport",
        ],
    ),
    ("h2", &["etched-net", "etched-proxy", "etched-server", "etched-sim"]),
    ("prometheus", &["etched-member-metrics", "etched-transport"]),
];

/// Test support crates. Any crate may use them in tests, but not as a regular dependency.
const TEST_SUPPORT: [&str; 3] = ["etched-sim", "etched-fuzz", "etched-test-features"];

/// Each entry lists the workspace crates that a crate may use only in its tests. Those tests start a whole server, or a
/// member without its listeners.
const ONLY_IN_TESTS: [(&str, &[&str]); 2] = [
    ("etched-backup", &["etched-server"]),
    (
        "etched-sim",
        &[
            "etched-api",
            "etched-proxy",
            "etched-system",
            "etched-mvcc",
            "etched-permissions",
            "etched-bolt",
            "etched-cluster",
            "etched-apply",
            "etched-authentication",
            "etched-datadir",
            "etched-lease",
            "etched-member",
            "etched-settings",
            "etched-transport",
            "etched-watch",
        ],
    ),
];

/// Crates that tests list as a dependency only to enable the same features as all other tests.
const FEATURE_ONLY: [&str; 2] = ["etched-apply", "etched-member"];

/// A direct dependency of a crate.
struct Edge {
    from: String,
    to: String,
    only_in_tests: bool,
}

/// Reports forbidden dependencies.
pub(super) fn check() -> Result<Vec<String>, String> {
    let metadata = super::metadata(&["--no-deps"])?;
    let packages = super::array_field(&metadata, "packages");
    let names: Vec<&str> =
        packages.iter().map(|package| super::string_field(package, "name")).collect();
    let mut failures = unmatched_rules(&names);
    failures.extend(packages.iter().flat_map(edges).filter_map(|edge| check_edge(&edge)));
    for rule in &RULES {
        failures.extend(banned_dependencies(rule, &tree(rule.name)?));
    }
    Ok(failures)
}

fn edges(package: &serde_json::Value) -> Vec<Edge> {
    let dependencies = super::array_field(package, "dependencies").iter();
    dependencies
        .map(|dependency| Edge {
            from: super::string_field(package, "name").to_owned(),
            to: super::string_field(dependency, "name").to_owned(),
            only_in_tests: super::string_field(dependency, "kind") == "dev",
        })
        .collect()
}

fn unmatched_rules(names: &[&str]) -> Vec<String> {
    let known = |name: &str| RULES.iter().any(|rule| rule.name == name);
    let new = names.iter().filter(|name| !known(name));
    let removed = RULES.iter().filter(|rule| !names.contains(&rule.name));
    new.map(|name| format!("crate {name} has no rule in xtask/src/tidy/crates.rs"))
        .chain(removed.map(|rule| {
            format!("xtask/src/tidy/crates.rs lists {}, which does not exist", rule.name)
        }))
        .collect()
}

fn check_edge(edge: &Edge) -> Option<String> {
    let Edge { from, to, only_in_tests } = edge;
    // This crate lists libraries only to enable their features.
    if from == "etched-test-features" && !to.starts_with("etched") {
        return None;
    }
    let owners = OWNED.iter().find(|(package, _)| package == to).map(|(_, owners)| owners);
    if let Some(owners) = owners.filter(|owners| !owners.contains(&from.as_str())) {
        return Some(format!(
            "{from} depends on {to}, which only {} may use",
            owners.join(" and ")
        ));
    }
    let is_workspace_crate = RULES.iter().any(|rule| rule.name == to);
    let rule = RULES.iter().find(|rule| rule.name == from)?;
    let allowed = rule.may_use.contains(&to.as_str()) || (*only_in_tests && is_for_tests(from, to));
    (is_workspace_crate && !allowed)
        .then(|| format!("{from} depends on {to}, which its rule does not allow"))
}

fn is_for_tests(from: &str, to: &str) -> bool {
    TEST_SUPPORT.contains(&to)
        || FEATURE_ONLY.contains(&to)
        || ONLY_IN_TESTS.iter().any(|(tested, used)| *tested == from && used.contains(&to))
}

/// Returns the names of all packages in a crate's dependency tree, excluding dev-dependencies.
fn tree(name: &str) -> Result<Vec<String>, String> {
    let arguments = ["tree", "-p", name, "-e", "normal", "--prefix", "none", "--format", "{p}"];
    let listing = crate::tools::output("cargo", &arguments)?;
    Ok(listing.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect())
}

fn banned_dependencies(rule: &CrateRule, tree: &[String]) -> Vec<String> {
    let banned =
        rule.must_not_reach.iter().filter(|name| tree.iter().any(|package| package == *name));
    banned.map(|name| format!("{} must not depend on {name}, even indirectly", rule.name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::assert_no_failures;

    fn edge(from: &str, to: &str, only_in_tests: bool) -> Edge {
        Edge { from: from.to_owned(), to: to.to_owned(), only_in_tests }
    }

    #[test]
    fn crate_dependencies_follow_layering() {
        assert_no_failures(&check().unwrap());
    }

    #[test]
    fn dependency_on_higher_layer_is_rejected() {
        assert!(check_edge(&edge("etched-mvcc", "etched-storage", false)).is_some());
        assert!(check_edge(&edge("etched-server", "etched", true)).is_some());
        assert!(check_edge(&edge("etched-storage", "etched-mvcc", false)).is_none());
    }

    #[test]
    fn fake_crates_are_allowed_only_as_dev_dependencies() {
        for support in TEST_SUPPORT {
            assert!(check_edge(&edge("etched-wal", support, false)).is_some());
            assert!(check_edge(&edge("etched-wal", support, true)).is_none());
        }
    }

    #[test]
    fn sim_may_use_member_only_as_dev_dependency() {
        assert!(check_edge(&edge("etched-sim", "etched-member", false)).is_some());
        assert!(check_edge(&edge("etched-sim", "etched-member", true)).is_none());
    }

    #[test]
    fn raft_and_redb_are_allowed_only_in_their_wrapper_crates() {
        assert!(check_edge(&edge("etched-server", "raft", false)).is_some());
        assert!(check_edge(&edge("etched-mvcc", "redb", true)).is_some());
        assert!(check_edge(&edge("etched-consensus", "raft", false)).is_none());
    }

    #[test]
    fn crate_without_rule_and_rule_without_crate_are_reported() {
        let mut names: Vec<&str> = RULES.iter().map(|rule| rule.name).collect();
        assert!(unmatched_rules(&names).is_empty());
        names[0] = "etched-new";
        assert_eq!(unmatched_rules(&names).len(), 2);
    }

    #[test]
    fn banned_transitive_dependency_is_reported() {
        let tree = ["etched-mvcc", "bytes", "tokio"].map(str::to_owned);
        let rule = RULES.iter().find(|rule| rule.name == "etched-mvcc").unwrap();
        assert_eq!(banned_dependencies(rule, &tree).len(), 1);
    }
}
