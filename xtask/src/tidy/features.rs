//! Checks that each crate's tests enable the same library features as the tests of the whole workspace. Otherwise cargo
//! compiles the server's libraries a second time, along with everything that depends on them.

use std::collections::BTreeSet;

use super::{list_of, metadata, text_of};
use crate::tools;

/// These packages have so few dependencies that rebuilding them takes only seconds.
const EXEMPT: [&str; 3] = ["xtask", "etched-fuzz", "etched-test-features"];

/// A package with its version, and the features that it is built with.
type Build = (String, String);

pub(super) fn check() -> Result<Vec<String>, String> {
    let shared = builds(&["--workspace", "--features=xtask/codegen"])?;
    let of_server = builds(&["--package=etched", "--no-default-features"])?;
    let metadata = metadata(&["--no-deps"])?;
    let names = list_of(&metadata, "packages").iter().map(|package| text_of(package, "name"));
    let mut failures = Vec::new();
    for name in names.filter(|name| !EXEMPT.contains(name)) {
        failures.extend(rebuilt(name, &builds(&["--package", name])?, &shared, &of_server));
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

fn rebuilt(
    name: &str,
    own: &BTreeSet<Build>,
    shared: &BTreeSet<Build>,
    of_server: &BTreeSet<Build>,
) -> Vec<String> {
    let counts = |(package, _): &&Build| {
        let is_the_crate = package.split(' ').next() == Some(name);
        !is_the_crate && of_server.iter().any(|(other, _)| other == package)
    };
    let describe = |(package, features): &Build| {
        let usual = shared.iter().filter(|(other, _)| other == package);
        let usual: Vec<_> = usual.map(|(_, features)| features).collect();
        format!(
            "the tests of {name} build {package} with the features {features:?}, and the workspace with {usual:?}: \
             add the missing ones to crates/test-features/Cargo.toml, or for a crate of ours to the dev-dependencies"
        )
    };
    own.difference(shared).filter(counts).map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::nothing_in;

    #[test]
    fn the_tests_of_all_crates_share_one_build_of_the_servers_libraries() {
        nothing_in(&check().unwrap());
    }

    #[test]
    fn only_a_library_of_the_server_with_other_features_is_named() {
        let set = |builds: &[(&str, &str)]| -> BTreeSet<Build> {
            builds.iter().map(|(name, features)| (name.to_string(), features.to_string())).collect()
        };
        let shared = set(&[("own v1", "testing"), ("tokio v1", "fs,net"), ("age v1", "armor")]);
        let of_server = set(&[("own v1", "testing"), ("tokio v1", "fs,net")]);
        let own = set(&[("own v1", ""), ("tokio v1", "net"), ("age v1", "")]);
        let found = rebuilt("own", &own, &shared, &of_server);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].contains("tokio v1"));
    }
}
