//! Checks that only the `etched` package has binaries. Otherwise `cargo install --git URL` would fail and ask for a
//! package name. Cargo does not count examples as binaries, so project tools can be examples.

use serde_json::Value;

use super::{list_of, metadata, text_of};

const PACKAGE: &str = "etched";

pub(super) fn check() -> Result<Vec<String>, String> {
    Ok(in_other_packages(&metadata(&["--no-deps"])?))
}

fn in_other_packages(metadata: &Value) -> Vec<String> {
    let is_program = |target: &&Value| list_of(target, "kind").iter().any(|kind| kind == "bin");
    let mut found = Vec::new();
    for package in list_of(metadata, "packages") {
        let name = text_of(package, "name");
        for program in list_of(package, "targets").iter().filter(is_program) {
            if name != PACKAGE {
                let program = text_of(program, "name");
                found.push(format!(
                    "package {name} has the program {program}: `cargo install --git` then fails; make it an example"
                ));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::files::nothing_in;

    #[test]
    fn only_one_package_has_programs() {
        nothing_in(&check().expect("cargo knows the workspace"));
    }

    #[test]
    fn a_program_in_another_package_is_named() {
        let package =
            |name, kind| json!({"name": name, "targets": [{"name": "tool", "kind": [kind]}]});
        let packages =
            [package("etched", "bin"), package("xtask", "example"), package("sim", "bin")];
        let found = in_other_packages(&json!({"packages": packages}));
        assert_eq!(found.len(), 1);
        assert!(found[0].starts_with("package sim has the program tool"), "{found:?}");
    }
}
