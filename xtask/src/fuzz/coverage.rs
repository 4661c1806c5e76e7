//! Measures how much code a fuzz target's inputs have covered.
//!
//! Coverage is measured over every function that the target has entered, excluding test code. The compiler divides each
//! function into regions, and a region always runs as a whole.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::output;

/// The region coverage of one target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Coverage {
    pub(super) regions: usize,
    pub(super) reached: usize,
}

/// Reads the coverage counters that a test binary wrote to `directory`, and lists the uncovered regions in the file
/// `not-reached` in that directory.
pub(super) fn measure(program: &Path, directory: &Path, llvm: &Path) -> Result<Coverage, String> {
    let profile = directory.join("profile");
    let mut merge = Command::new(llvm.join("bin/llvm-profdata"));
    output(merge.arg("merge").arg(directory.join("counters")).arg("--output").arg(&profile))?;
    let mut export = Command::new(llvm.join("bin/llvm-cov"));
    export.args(["export", "--skip-expansions", "--instr-profile"]).arg(profile).arg(program);
    let export = serde_json::from_str(&output(&mut export)?).map_err(|error| error.to_string())?;
    let regions = regions(&export);
    let missed = regions.iter().filter(|(_, is_reached)| !**is_reached);
    let missed: Vec<_> =
        missed.map(|((file, line, column), _)| format!("{file}:{line}:{column}\n")).collect();
    let written = std::fs::write(directory.join("not-reached"), missed.concat());
    written.map_err(|error| format!("{}: {error}", directory.display()))?;
    Ok(Coverage { regions: regions.len(), reached: regions.len() - missed.len() })
}

/// Maps each region, identified by file, line and column, to whether it was reached. The export lists a generic
/// function once per instantiation.
fn regions(export: &Value) -> BTreeMap<(&str, u64, u64), bool> {
    fn list(value: &Value) -> &[Value] {
        value.as_array().map_or(&[], Vec::as_slice)
    }
    let number = |value: &Value| value.as_u64().unwrap_or_default();
    let mut regions = BTreeMap::new();
    for function in list(&export["data"][0]["functions"]) {
        let name = function["name"].as_str().unwrap_or_default();
        let file = function["filenames"][0].as_str().unwrap_or_default();
        let file = file.rfind("crates/").map_or("", |at| &file[at..]);
        let is_test = [name, file].iter().any(|text| text.contains("tests"));
        if number(&function["count"]) > 0 && !file.is_empty() && !is_test {
            for region in list(&function["regions"]) {
                let location = (file, number(&region[0]), number(&region[1]));
                *regions.entry(location).or_default() |= number(&region[4]) > 0;
            }
        }
    }
    regions
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn coverage_counts_regions_of_entered_functions_once_and_skips_tests() {
        let function = |name: &str, file: &str, counts: [u64; 3]| {
            let regions: Vec<_> = (1..).zip(counts).map(|(line, n)| [line, 5, 9, 9, n]).collect();
            json!({"name": name, "filenames": [file], "count": counts[0], "regions": regions})
        };
        let functions = [
            function("decode<u8>", "/x/crates/a/src/a.rs", [3, 0, 0]),
            function("decode<u16>", "/x/crates/a/src/a.rs", [1, 1, 0]),
            function("encode", "/x/crates/a/src/b.rs", [0, 0, 0]),
            function("5tests6fuzzed", "/x/crates/a/src/c.rs", [1, 1, 1]),
        ];
        let export = json!({"data": [{"functions": functions}]});
        let at = |line| ("crates/a/src/a.rs", line, 5);
        assert_eq!(regions(&export), [(at(1), true), (at(2), true), (at(3), false)].into());
    }
}
