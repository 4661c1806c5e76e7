//! Checks that each crate's tests enable the same library features as the tests of the whole workspace. Otherwise cargo
//! compiles the server's libraries a second time, along with everything that depends on them.

use std::collections::BTreeSet;

use super::{array_field, metadata, string_field};
use crate::tools;

/// These packages have so few dependencies that rebuilding them takes only seconds.
const EXEMPT: [&str; 3] = ["xtask", "etched-fuzz", "etched-test-features"];

/// A package with its version, and the features that it is built with.
type Build = (String, String);

pub(super) fn check() -> Result<Vec<String>, String> {
    let shared = builds(&["--workspace", "--features=xtask/codegen"])?;
    let server_builds = builds(&["--package=etched", "--no-default-features"])?;
    let metadata = metadata(&["--no-deps"])?;
    let names =
        array_field(&metadata, "packages").iter().map(|package| string_field(package, "name"));
    let mut failures = Vec::new();
    for name in names.filter(|name| !EXEMPT.contains(name)) {
        failures.extend(rebuilt_dependencies(
            name,
            &builds(&["--package", name])?,
            &shared,
            &server_builds,
        ));
    }
    Ok(failures)
}

/// The packages that the tests of the selected crates are built with.
fn builds(selection: &[&str]) -> Result<BTreeSet<Build>, String> {
    let arguments = [&["tree", "--prefix=none", "--format={p}|{f}|"], selection].concat();
    let build = |line: &str| {
        let mut columns = line.split('|').map(str::to_owned);
        Some((columns.next()?, columns.next()?))
    };
    Ok(tools::output("cargo", &arguments)?.lines().filter_map(build).collect())
}

fn rebuilt_dependencies(
    name: &str,
    crate_builds: &BTreeSet<Build>,
    shared: &BTreeSet<Build>,
    server_builds: &BTreeSet<Build>,
) -> Vec<String> {
    let is_server_dependency = |(package, _): &&Build| {
        let is_the_crate = package.split(' ').next() == Some(name);
        !is_the_crate && server_builds.iter().any(|(other, _)| other == package)
    };
    let describe = |(package, features): &Build| {
        let workspace_features = shared.iter().filter(|(other, _)| other == package);
        let workspace_features: Vec<_> = workspace_features.map(|(_, features)| features).collect();
        format!(
            "the tests of {name} build {package} with the features {features:?}, but the workspace uses {workspace_features:?}: \
             add the missing features to crates/development/test-features/Cargo.toml, or to the dev-dependencies if it is a workspace crate"
        )
    };
    crate_builds.difference(shared).filter(is_server_dependency).map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::assert_no_failures;

    #[test]
    fn all_crate_tests_share_one_build_of_server_dependencies() {
        assert_no_failures(&check().unwrap());
    }

    #[test]
    fn only_server_dependencies_with_different_features_are_reported() {
        let set = |builds: &[(&str, &str)]| -> BTreeSet<Build> {
            builds.iter().map(|(name, features)| (name.to_string(), features.to_string())).collect()
        };
        let shared = set(&[("own v1", "testing"), ("tokio v1", "fs,net"), ("age v1", "armor")]);
        let server_builds = set(&[("own v1", "testing"), ("tokio v1", "fs,net")]);
        let crate_builds = set(&[("own v1", ""), ("tokio v1", "net"), ("age v1", "")]);
        let found = rebuilt_dependencies("own", &crate_builds, &shared, &server_builds);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].contains("tokio v1"));
    }
}
