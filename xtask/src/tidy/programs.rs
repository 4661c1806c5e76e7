//! Checks that only the `etched` package has binaries. Otherwise `cargo install --git URL` would fail and ask for a
//! package name. Cargo does not count examples as binaries, so project tools can be examples.

use serde_json::Value;

use super::{array_field, metadata, string_field};

const PACKAGE: &str = "etched";

pub(super) fn check() -> Result<Vec<String>, String> {
    Ok(in_other_packages(&metadata(&["--no-deps"])?))
}

fn in_other_packages(metadata: &Value) -> Vec<String> {
    let is_binary = |target: &&Value| array_field(target, "kind").iter().any(|kind| kind == "bin");
    let mut found = Vec::new();
    for package in array_field(metadata, "packages") {
        let name = string_field(package, "name");
        for binary in array_field(package, "targets").iter().filter(is_binary) {
            if name != PACKAGE {
                let binary = string_field(binary, "name");
                found.push(format!(
                    "package {name} has the binary {binary}, which breaks `cargo install --git`: make it an example"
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
    use crate::files::assert_no_failures;

    #[test]
    fn only_one_package_has_binaries() {
        assert_no_failures(&check().expect("cargo metadata succeeds"));
    }

    #[test]
    fn binary_in_another_package_is_reported() {
        let package =
            |name, kind| json!({"name": name, "targets": [{"name": "tool", "kind": [kind]}]});
        let packages =
            [package("etched", "bin"), package("xtask", "example"), package("sim", "bin")];
        let found = in_other_packages(&json!({"packages": packages}));
        assert_eq!(found.len(), 1);
        assert!(found[0].starts_with("package sim has the binary tool"), "{found:?}");
    }
}
